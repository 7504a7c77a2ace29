"""One member's part of a chain: what it holds, what its successor lacks, and what is settled.

A chain keeps numbered changes: those of a slice, or the commands of a run. The primary records them,
and each member passes them on in batches. A change is settled once every member behind holds it: then
clients may be told of it. `docs/replication.md` has the protocol, and what a crash at each step leaves.

Times are seconds of a monotonic clock given by the caller as ``now``.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from enum import Enum
from typing import Generic, NamedTuple, TypeVar

from paramserver.base.identity import PeerId
from paramserver.errors import Moved, NotReady, Rejected

C = TypeVar("C")

CONFIRMED_FOR = 1.0
"""Seconds for which a primary may answer readers after it asked its chain for the chain version."""


class ReplicaRole(Enum):
    """What a member is to its chain. One that is being filled does not belong to it yet."""

    PRIMARY = "primary"
    BACKUP = "backup"
    FILLING = "filling"


class Position(NamedTuple):
    """A member's position in a chain, as the map has it under a chain version.

    ``successor`` is the next member, None for the last one. ``fills`` is True if that is a newcomer
    which this member fills. ``depth`` counts the members before this one.
    """

    chain_version: int
    standing: ReplicaRole
    successor: PeerId | None = None
    fills: bool = False
    depth: int = 0


class Filling(NamedTuple):
    """A newcomer that a member fills under a chain version, and whether it lacks nothing by now.

    The chains are those of a ``table``, or that of the run if it is None.
    """

    newcomer: PeerId
    chain_version: int
    table: str | None
    is_filled: bool


@dataclass(frozen=True, slots=True)
class Batch(Generic[C]):
    """Changes for a successor that has all up to number ``after``, and then has all up to ``number``.

    If ``after`` is None it is an image: it needs nothing before it, and the sender adds all that it
    holds. A batch without changes asks the rest of the chain to confirm the chain version. A member's
    batches are counted by ``turn``.
    """

    chain_version: int
    turn: int
    after: int | None
    number: int
    changes: tuple[C, ...]


class Replica(Generic[C]):
    """One member's copy of what a chain keeps.

    It holds the changes up to ``number``. Those up to ``settled`` are held by every member behind it.

    The caller sends each `next_batch` to the successor, and calls `answered` or `failed` with it. Once
    it has taken a batch it calls `ask`, and answers when `has_answered` is true for the turn returned.
    """

    def __init__(self, position: Position) -> None:
        self.position = position
        self.number = 0
        self.settled = 0
        self._whole = position.standing is not ReplicaRole.FILLING
        self._kept: deque[C] = deque()  # the last changes, which the successor may lack
        self._reached: int | None = None  # by the successor; None: it needs an image
        self._waits = False  # for the successor, before a change is settled
        self._sent = self._asked = self._answered = 0  # turns
        self._under_way: tuple[Batch[C], float] | None = None
        self._confirmed = -math.inf
        self._follow(position)

    def __repr__(self) -> str:
        chain_version, standing, successor, *_ = self.position
        return (
            f"<Replica, {standing.value} before {successor or 'none'} under chain version {chain_version}, "
            f"{self.settled} of {self.number} changes settled>"
        )

    def move(self, position: Position) -> None:
        """Take another position, by a newer map. Changes that are not settled are sent again."""
        if position.chain_version <= self.position.chain_version:
            return
        if position.standing is ReplicaRole.FILLING:
            self._whole = False
            self.number = self.settled = 0
            self._kept.clear()
        elif not self._whole:
            raise Rejected(f"{self!r} is not filled, so it cannot be the {position.standing.value}")
        self._follow(position)

    def _follow(self, position: Position) -> None:
        """Begin with a successor. One that belongs to the chain holds all that is settled."""
        self.position = position
        self._under_way = None
        self._waits = position.successor is not None and not position.fills
        if self._waits:
            self._reached = self.settled
            self._forget(self.number - self.settled)
        else:
            self._reached = None
            self._forget(0)
            self.settled = self.number

    def _forget(self, left: int) -> None:
        """Keep only the last changes, so many."""
        while len(self._kept) > left:
            self._kept.popleft()

    # Changes

    def record(self, change: C) -> int:
        """Add a change as the primary; return its number.

        Raises:
            Moved: this member is not the primary.
        """
        if self.position.standing is not ReplicaRole.PRIMARY:
            raise Moved(f"{self!r} is not the primary", chain_version=self.position.chain_version)
        self._add(self.number + 1, (change,))
        return self.number

    def take(self, batch: Batch[C]) -> tuple[C, ...] | None:
        """Take a batch of the member before; return the changes in it that are new here.

        None if it brings nothing. An image that is taken replaces all that this member holds.

        Raises:
            Moved: the chain has another chain version by now.
            NotReady: the batch is of a newer map than this member knows.
            Refused: changes are missing before it, or this member is the primary.
        """
        chain_version = self.position.chain_version
        if batch.chain_version < chain_version:
            raise Moved(
                f"a batch of chain version {batch.chain_version} came to {self!r}",
                chain_version=chain_version,
            )
        if batch.chain_version > chain_version:
            raise NotReady(f"{self!r} has yet to learn of chain version {batch.chain_version}")
        if self.position.standing is ReplicaRole.PRIMARY:
            raise Rejected(f"a batch came to {self!r}, which takes none")
        if self._whole and batch.number <= self.number:
            return None
        if batch.after is None:
            self._whole = True
            self.number = self.settled = batch.number
            return ()
        if not self._whole or batch.after > self.number:
            raise Rejected(f"{self!r} lacks changes before a batch that begins after {batch.after}")
        new = batch.changes[self.number - batch.after :]
        self._add(batch.number, new)
        return new

    def _add(self, number: int, changes: tuple[C, ...]) -> None:
        self.number = number
        if self._reached is not None or self._under_way is not None:  # else an image will have them
            self._kept.extend(changes)
        if not self._waits:
            self.settled = number

    # The successor

    def next_batch(self, now: float) -> Batch[C] | None:
        """Return the batch to send now, None if there is nothing to send or one is under way."""
        successor, reached = self.position.successor, self._reached
        if successor is None or self._under_way is not None:
            return None
        if reached == self.number and self._asked <= self._answered:
            return None
        changes = tuple(self._kept) if reached is not None else ()
        return self._send(reached, self.number, changes, now)

    def next_question(self, now: float) -> Batch[C] | None:
        """Return a batch without changes if the successor has yet to confirm the chain version."""
        reached = self._reached
        if reached is None or self._under_way is not None or self._asked <= self._answered:
            return None
        return self._send(reached, reached, (), now)

    def _send(self, after: int | None, number: int, changes: tuple[C, ...], now: float) -> Batch[C]:
        self._sent += 1
        batch = Batch(self.position.chain_version, self._sent, after, number, changes)
        self._under_way = batch, now
        return batch

    def answered(self, batch: Batch[C]) -> None:
        """Note that the successor has answered a batch: it and all behind it hold the changes."""
        if self._under_way is None or self._under_way[0] is not batch:
            return  # it was given up, or is of an earlier chain version
        self._confirmed, self._under_way = self._under_way[1], None
        self._answered, self._reached = batch.turn, batch.number
        self._forget(self.number - batch.number)
        if self._waits:
            self.settled = max(self.settled, batch.number)
        self._waits = True  # also for a newcomer, once it has the image

    def failed(self, batch: Batch[C]) -> None:
        """Note that a batch has got no answer: the next one brings its changes again."""
        if self._under_way is not None and self._under_way[0] is batch:
            self._under_way = None

    @property
    def needs_image(self) -> bool:
        """True if the successor has nothing yet that changes could follow."""
        return self._reached is None

    @property
    def has_filled(self) -> bool:
        """True if the newcomer that this member fills lacks nothing that is settled: it may join."""
        reached = self._reached
        return (
            self.position.fills and self._waits and reached is not None and reached >= self.settled
        )

    # Confirmation

    def ask(self) -> int:
        """Ask the members behind for all that is held now; return the turn that will answer it."""
        if self._waits:
            self._asked = self._sent + 1
            return self._asked
        return 0

    def has_answered(self, turn: int) -> bool:
        """Return True if the members behind hold all that was held when `ask` returned the turn."""
        return not self._waits or self._answered >= turn

    def may_show(self, now: float) -> bool:
        """Return True if the primary may show what is settled: no other can have served for long."""
        if self.position.standing is not ReplicaRole.PRIMARY:
            return False
        return not self._waits or now - self._confirmed <= CONFIRMED_FOR

    def grows_old(self, now: float) -> bool:
        """Return True if it is time to `ask` again, so that the primary may go on to answer readers."""
        return self._waits and now - self._confirmed > CONFIRMED_FOR / 2
