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

READ_LEASE_DURATION = 1.0
"""Seconds for which a primary may answer readers after it asked its chain for the chain version."""


class ReplicaRole(Enum):
    """What a member is to its chain. One that is being filled does not belong to it yet."""

    PRIMARY = "primary"
    BACKUP = "backup"
    JOINING = "filling"


class Position(NamedTuple):
    """A member's position in a chain, as the map has it under a chain version.

    ``successor`` is the next member, None for the last one. ``successor_joining`` is True if that is a newcomer
    which this member fills. ``depth`` counts the members before this one.
    """

    chain_version: int
    role: ReplicaRole
    successor: PeerId | None = None
    successor_joining: bool = False
    depth: int = 0


class CatchUpStatus(NamedTuple):
    """A newcomer that a member fills under a chain version, and whether it lacks nothing by now.

    The chains are those of a ``table``, or that of the run if it is None.
    """

    joining: PeerId
    chain_version: int
    table: str | None
    caught_up: bool


@dataclass(frozen=True, slots=True)
class Batch(Generic[C]):
    """Changes for a successor that has all up to number ``prev_index``, and then has all up to ``last_index``.

    If ``prev_index`` is None it is an image: it needs nothing before it, and the sender adds all that it
    holds. A batch without changes asks the rest of the chain to confirm the chain version. A member's
    batches are counted by ``batch_seq``.
    """

    chain_version: int
    batch_seq: int
    prev_index: int | None
    last_index: int
    changes: tuple[C, ...]


class Replica(Generic[C]):
    """One member's copy of what a chain keeps.

    It holds the changes up to ``last_index``. Those up to ``commit_index`` are held by every member behind it.

    The caller sends each `next_batch` to the successor, and calls `on_ack` or `on_failure` with it. Once
    it has taken a batch it calls `request_ack`, and answers when `is_acked` is true for the turn returned.
    """

    def __init__(self, position: Position) -> None:
        self.position = position
        self.last_index = 0
        self.commit_index = 0
        self._has_state = position.role is not ReplicaRole.JOINING
        self._log: deque[C] = deque()  # the last changes, which the successor may lack
        self._match_index: int | None = None  # by the successor; None: it needs an image
        self._needs_acks = False  # for the successor, before a change is settled
        self._sent_seq = self._requested_seq = self._acked_seq = 0  # turns
        self._in_flight: tuple[Batch[C], float] | None = None
        self._lease_start = -math.inf
        self._set_position(position)

    def __repr__(self) -> str:
        chain_version, role, successor, *_ = self.position
        return (
            f"<Replica, {role.value} before {successor or 'none'} under chain version {chain_version}, "
            f"{self.commit_index} of {self.last_index} changes settled>"
        )

    def reconfigure(self, position: Position) -> None:
        """Take another position, by a newer map. Changes that are not settled are sent again."""
        if position.chain_version <= self.position.chain_version:
            return
        if position.role is ReplicaRole.JOINING:
            self._has_state = False
            self.last_index = self.commit_index = 0
            self._log.clear()
        elif not self._has_state:
            raise Rejected(f"{self!r} is not filled, so it cannot be the {position.role.value}")
        self._set_position(position)

    def _set_position(self, position: Position) -> None:
        """Begin with a successor. One that belongs to the chain holds all that is settled."""
        self.position = position
        self._in_flight = None
        self._needs_acks = position.successor is not None and not position.successor_joining
        if self._needs_acks:
            self._match_index = self.commit_index
            self._truncate_log(self.last_index - self.commit_index)
        else:
            self._match_index = None
            self._truncate_log(0)
            self.commit_index = self.last_index

    def _truncate_log(self, keep: int) -> None:
        """Keep only the last changes, so many."""
        while len(self._log) > keep:
            self._log.popleft()

    # Changes

    def append(self, change: C) -> int:
        """Add a change as the primary; return its number.

        Raises:
            Moved: this member is not the primary.
        """
        if self.position.role is not ReplicaRole.PRIMARY:
            raise Moved(f"{self!r} is not the primary", chain_version=self.position.chain_version)
        self._extend(self.last_index + 1, (change,))
        return self.last_index

    def receive(self, batch: Batch[C]) -> tuple[C, ...] | None:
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
        if self.position.role is ReplicaRole.PRIMARY:
            raise Rejected(f"a batch came to {self!r}, which takes none")
        if self._has_state and batch.last_index <= self.last_index:
            return None
        if batch.prev_index is None:
            self._has_state = True
            self.last_index = self.commit_index = batch.last_index
            return ()
        if not self._has_state or batch.prev_index > self.last_index:
            raise Rejected(
                f"{self!r} lacks changes before a batch that begins after {batch.prev_index}"
            )
        new = batch.changes[self.last_index - batch.prev_index :]
        self._extend(batch.last_index, new)
        return new

    def _extend(self, last_index: int, changes: tuple[C, ...]) -> None:
        self.last_index = last_index
        if (
            self._match_index is not None or self._in_flight is not None
        ):  # else an image will have them
            self._log.extend(changes)
        if not self._needs_acks:
            self.commit_index = last_index

    # The successor

    def next_batch(self, now: float) -> Batch[C] | None:
        """Return the batch to send now, None if there is nothing to send or one is under way."""
        successor, match_index = self.position.successor, self._match_index
        if successor is None or self._in_flight is not None:
            return None
        if match_index == self.last_index and self._requested_seq <= self._acked_seq:
            return None
        changes = tuple(self._log) if match_index is not None else ()
        return self._start_batch(match_index, self.last_index, changes, now)

    def next_heartbeat(self, now: float) -> Batch[C] | None:
        """Return a batch without changes if the successor has yet to confirm the chain version."""
        match_index = self._match_index
        if (
            match_index is None
            or self._in_flight is not None
            or self._requested_seq <= self._acked_seq
        ):
            return None
        return self._start_batch(match_index, match_index, (), now)

    def _start_batch(
        self, prev_index: int | None, last_index: int, changes: tuple[C, ...], now: float
    ) -> Batch[C]:
        self._sent_seq += 1
        batch = Batch(self.position.chain_version, self._sent_seq, prev_index, last_index, changes)
        self._in_flight = batch, now
        return batch

    def on_ack(self, batch: Batch[C]) -> None:
        """Note that the successor has answered a batch: it and all behind it hold the changes."""
        if self._in_flight is None or self._in_flight[0] is not batch:
            return  # it was given up, or is of an earlier chain version
        self._lease_start, self._in_flight = self._in_flight[1], None
        self._acked_seq, self._match_index = batch.batch_seq, batch.last_index
        self._truncate_log(self.last_index - batch.last_index)
        if self._needs_acks:
            self.commit_index = max(self.commit_index, batch.last_index)
        self._needs_acks = True  # also for a newcomer, once it has the image

    def on_failure(self, batch: Batch[C]) -> None:
        """Note that a batch has got no answer: the next one brings its changes again."""
        if self._in_flight is not None and self._in_flight[0] is batch:
            self._in_flight = None

    @property
    def needs_snapshot(self) -> bool:
        """True if the successor has nothing yet that changes could follow."""
        return self._match_index is None

    @property
    def successor_caught_up(self) -> bool:
        """True if the newcomer that this member fills lacks nothing that is settled: it may join."""
        match_index = self._match_index
        return (
            self.position.successor_joining
            and self._needs_acks
            and match_index is not None
            and match_index >= self.commit_index
        )

    # Confirmation

    def request_ack(self) -> int:
        """Ask the members behind for all that is held now; return the turn that will answer it."""
        if self._needs_acks:
            self._requested_seq = self._sent_seq + 1
            return self._requested_seq
        return 0

    def is_acked(self, batch_seq: int) -> bool:
        """Return True if the members behind hold all that was held when `request_ack` returned the turn."""
        return not self._needs_acks or self._acked_seq >= batch_seq

    def has_read_lease(self, now: float) -> bool:
        """Return True if the primary may show what is settled: no other can have served for long."""
        if self.position.role is not ReplicaRole.PRIMARY:
            return False
        return not self._needs_acks or now - self._lease_start <= READ_LEASE_DURATION

    def lease_needs_renewal(self, now: float) -> bool:
        """Return True if it is time to `request_ack` again, so that the primary may go on to answer readers."""
        return self._needs_acks and now - self._lease_start > READ_LEASE_DURATION / 2
