"""The ledger of the pushes that a table has seen, by which the retry of a push does no harm.

A push is named by (worker incarnation, sequence number), and each slice applies it once. Each push
says below which number all pushes of its worker are acknowledged, so what is kept of a worker is a
window. A retry of a push in work joins it, a retry of an applied push is answered and changes nothing,
and a push below the window is refused.

The workers that have not pushed for longest are forgotten. A late retry of theirs must not pass for the
first push of a newcomer. An incarnation above all forgotten ones is new, since incarnations grow. From
any other the push is refused; if its worker never sent it before, it says so then, and is believed.
An evicted incarnation is refused for good.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from paramserver.base.identity import PeerId
from paramserver.errors import Evicted, StaleSequence
from paramserver.wire.messages.replication import (
    EVICTED,
    FORGOTTEN,
    FORGOTTEN_EVICTED,
    LedgerEntry,
)

WINDOW = 4096
"""Pushes of one worker at most that are not acknowledged."""
MAX_WORKERS = 1024
"""Workers that are remembered: as many as a peer has connections."""
MAX_EVICTED = 4096
"""Evicted incarnations that are remembered by name."""
NEVER = -1


class Seen(NamedTuple):
    """The slices that a push has reached, as bits: where it is in work, and where it was applied."""

    in_work: int = 0
    applied: int = 0


UNSEEN = Seen()


@dataclass(slots=True)
class _Window:
    acknowledged_below: int = 0
    highest: int = NEVER  # of those applied
    seen: dict[int, Seen] = field(default_factory=dict)

    @property
    def in_work(self) -> list[int]:
        return [sequence for sequence, seen in self.seen.items() if seen.in_work]


class Ledger:
    """The windows of the workers that pushed to one table; a slice is the bit of its index."""

    def __init__(self) -> None:
        self._windows: dict[PeerId, _Window] = {}  # the last to push is the last one
        self._forgotten = NEVER
        self._evicted: dict[PeerId, None] = {}
        self._evicted_forgotten = NEVER

    def __repr__(self) -> str:
        return f"<Ledger of {len(self._windows)} workers, {len(self._evicted)} evicted>"

    def is_evicted(self, worker: PeerId) -> bool:
        """Return True if this incarnation is remembered as dropped."""
        return worker in self._evicted

    def refuse_evicted(self, worker: PeerId) -> None:
        """Raise Evicted if this incarnation is remembered as dropped."""
        if worker in self._evicted:
            raise Evicted(f"{worker} was dropped from the run: its pushes are refused")

    def judge(
        self, worker: PeerId, sequence: int, acknowledged_below: int, *, first: bool = False
    ) -> Seen:
        """Return where a push was seen, and change nothing; `begin` takes a new one.

        ``first`` is True if the worker knows that it never sent the push before.

        Raises:
            Evicted: this incarnation was dropped.
            StaleSequence: the number is below the worker's window, or beyond it; or the worker may be
                a forgotten one, which ``detail`` says.
        """
        self.refuse_evicted(worker)
        window = self._windows.get(worker)
        if window is None:
            if worker.incarnation <= self._evicted_forgotten:
                raise Evicted(f"{worker} may have been dropped from the run: start it again")
            if worker.incarnation <= self._forgotten and not first:
                raise StaleSequence(
                    f"push {sequence} of {worker} may have been applied before: the worker has not "
                    "pushed for long, and was forgotten",
                    forgotten=True,
                )
            window = _Window()
        below = max(window.acknowledged_below, acknowledged_below)
        beyond = sequence - below
        if beyond < 0:
            raise StaleSequence(
                f"push {sequence} of {worker} is repeated too late: all below {below} are acknowledged"
            )
        if beyond >= WINDOW:
            raise StaleSequence(
                f"push {sequence} of {worker} is {beyond} beyond the acknowledged ones: at most "
                f"{WINDOW} may be open"
            )
        return window.seen.get(sequence, UNSEEN)

    def in_work(self, worker: PeerId, sequence: int) -> int:
        """Return the slices at which a push is in work, as bits."""
        window = self._windows.get(worker)
        return window.seen.get(sequence, UNSEEN).in_work if window is not None else 0

    def begin(self, worker: PeerId, sequence: int, acknowledged_below: int, slices: int) -> None:
        """Take a push that is new to ``slices``: there it is in work from now on."""
        window = self._windows.pop(worker, None) or _Window()
        self._windows[worker] = window
        if acknowledged_below > window.acknowledged_below:
            window.acknowledged_below = acknowledged_below
            for old in [old for old in window.seen if old < acknowledged_below]:
                if not window.seen[old].in_work:
                    del window.seen[old]
        seen = window.seen.get(sequence, UNSEEN)
        window.seen[sequence] = Seen(seen.in_work | slices, seen.applied)
        if len(self._windows) > MAX_WORKERS:
            self._forget_one()

    def end(self, worker: PeerId, sequence: int, slices: int, applied: int) -> None:
        """Note that a push is no longer in work at ``slices``, and that some of them ``applied`` it."""
        window = self._windows[worker]
        seen = window.seen.pop(sequence)
        left = Seen(seen.in_work & ~slices, seen.applied | applied)
        if left.in_work or (left.applied and sequence >= window.acknowledged_below):
            window.seen[sequence] = left
        if applied:
            window.highest = max(window.highest, sequence)
        elif window.highest == NEVER and not window.seen:
            del self._windows[worker]  # nothing came of its only push

    # Copies

    def note(self, entry: LedgerEntry, index: int) -> None:
        """Note what another member's ledger has of slice ``index``."""
        name, incarnation, sequence, acknowledged_below = entry
        worker, bit = PeerId(name, incarnation), 1 << index
        if sequence == FORGOTTEN:
            self._forgotten = max(self._forgotten, incarnation)
        elif sequence == FORGOTTEN_EVICTED:
            self._evicted_forgotten = max(self._evicted_forgotten, incarnation)
        elif sequence == EVICTED:
            self.evict(worker)
        else:
            self.begin(worker, sequence, acknowledged_below, bit)
            self.end(worker, sequence, bit, bit)

    def entries(self, index: int) -> list[LedgerEntry]:
        """Return all that a copy of slice ``index`` needs to recognize repeats, for `note`."""
        found = [
            LedgerEntry("", self._forgotten, FORGOTTEN, 0),
            LedgerEntry("", self._evicted_forgotten, FORGOTTEN_EVICTED, 0),
            *(LedgerEntry(*worker, EVICTED, 0) for worker in self._evicted),
        ]
        for worker, window in self._windows.items():
            below = window.acknowledged_below
            if below:  # stands for all pushes before
                found.append(LedgerEntry(*worker, below - 1, below))
            found += [
                LedgerEntry(*worker, sequence, below)
                for sequence, seen in window.seen.items()
                if seen.applied >> index & 1
            ]
        return found

    def _forget_one(self) -> None:
        """Forget the worker that has not pushed for longest, of those without a push in work."""
        for worker, window in self._windows.items():
            if not window.in_work:
                del self._windows[worker]
                self._forgotten = max(self._forgotten, worker.incarnation)
                return

    def drop(self, index: int) -> None:
        """Forget what slice ``index`` has applied: it is not held here any more."""
        for window in self._windows.values():
            for sequence, seen in window.seen.items():
                window.seen[sequence] = seen._replace(applied=seen.applied & ~(1 << index))

    def evict(self, worker: PeerId) -> int:
        """Refuse this incarnation from now on; return the highest sequence taken of it, -1 if none."""
        self._evicted[worker] = None
        if len(self._evicted) > MAX_EVICTED:
            oldest = next(iter(self._evicted))
            del self._evicted[oldest]
            self._evicted_forgotten = max(self._evicted_forgotten, oldest.incarnation)
        window = self._windows.get(worker)
        return max([window.highest, *window.in_work]) if window is not None else NEVER
