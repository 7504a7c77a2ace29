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
    EVICTED_WATERMARK,
    EXPIRED_WATERMARK,
    DedupEntry,
)

MAX_UNACKED = 4096
"""Pushes of one worker at most that are not acknowledged."""
MAX_WORKERS = 1024
"""Workers that are remembered: as many as a peer has connections."""
MAX_EVICTED = 4096
"""Evicted incarnations that are remembered by name."""
NEVER = -1


class PushState(NamedTuple):
    """The slices that a push has reached, as bits: where it is in work, and where it was applied."""

    in_flight: int = 0
    applied: int = 0


UNSEEN = PushState()


@dataclass(slots=True)
class _Window:
    acknowledged_below: int = 0
    highest: int = NEVER  # of those applied
    seen: dict[int, PushState] = field(default_factory=dict)

    @property
    def in_flight(self) -> list[int]:
        return [sequence for sequence, seen in self.seen.items() if seen.in_flight]


class DedupLog:
    """The windows of the workers that pushed to one table; a slice is the bit of its index."""

    def __init__(self) -> None:
        self._windows: dict[PeerId, _Window] = {}  # the last to push is the last one
        self._expired_watermark = NEVER
        self._evicted: dict[PeerId, None] = {}
        self._evicted_watermark = NEVER

    def __repr__(self) -> str:
        return f"<DedupLog of {len(self._windows)} workers, {len(self._evicted)} evicted>"

    def is_evicted(self, worker: PeerId) -> bool:
        """Return True if this incarnation is remembered as dropped."""
        return worker in self._evicted

    def raise_if_evicted(self, worker: PeerId) -> None:
        """Raise Evicted if this incarnation is remembered as dropped."""
        if worker in self._evicted:
            raise Evicted(f"{worker} was dropped from the run: its pushes are refused")

    def check(
        self, worker: PeerId, sequence: int, acknowledged_below: int, *, first: bool = False
    ) -> PushState:
        """Return where a push was seen, and change nothing; `begin` takes a new one.

        ``first`` is True if the worker knows that it never sent the push before.

        Raises:
            Evicted: this incarnation was dropped.
            StaleSequence: the number is below the worker's window, or beyond it; or the worker may be
                a forgotten one, which ``detail`` says.
        """
        self.raise_if_evicted(worker)
        window = self._windows.get(worker)
        if window is None:
            if worker.incarnation <= self._evicted_watermark:
                raise Evicted(f"{worker} may have been dropped from the run: start it again")
            if worker.incarnation <= self._expired_watermark and not first:
                raise StaleSequence(
                    f"push {sequence} of {worker} may have been applied before: the worker has not "
                    "pushed for long, and was forgotten",
                    forgotten=True,
                )
            window = _Window()
        below = max(window.acknowledged_below, acknowledged_below)
        offset = sequence - below
        if offset < 0:
            raise StaleSequence(
                f"push {sequence} of {worker} is repeated too late: all below {below} are acknowledged"
            )
        if offset >= MAX_UNACKED:
            raise StaleSequence(
                f"push {sequence} of {worker} is {offset} beyond the acknowledged ones: at most "
                f"{MAX_UNACKED} may be open"
            )
        return window.seen.get(sequence, UNSEEN)

    def in_flight(self, worker: PeerId, sequence: int) -> int:
        """Return the slices at which a push is in work, as bits."""
        window = self._windows.get(worker)
        return window.seen.get(sequence, UNSEEN).in_flight if window is not None else 0

    def begin(self, worker: PeerId, sequence: int, acknowledged_below: int, slices: int) -> None:
        """Take a push that is new to ``slices``: there it is in work from now on."""
        window = self._windows.pop(worker, None) or _Window()
        self._windows[worker] = window
        if acknowledged_below > window.acknowledged_below:
            window.acknowledged_below = acknowledged_below
            for old in [old for old in window.seen if old < acknowledged_below]:
                if not window.seen[old].in_flight:
                    del window.seen[old]
        seen = window.seen.get(sequence, UNSEEN)
        window.seen[sequence] = PushState(seen.in_flight | slices, seen.applied)
        if len(self._windows) > MAX_WORKERS:
            self._expire_oldest()

    def end(self, worker: PeerId, sequence: int, slices: int, applied: int) -> None:
        """Note that a push is no longer in work at ``slices``, and that some of them ``applied`` it."""
        window = self._windows[worker]
        seen = window.seen.pop(sequence)
        remaining = PushState(seen.in_flight & ~slices, seen.applied | applied)
        if remaining.in_flight or (remaining.applied and sequence >= window.acknowledged_below):
            window.seen[sequence] = remaining
        if applied:
            window.highest = max(window.highest, sequence)
        elif window.highest == NEVER and not window.seen:
            del self._windows[worker]  # nothing came of its only push

    # Copies

    def apply_entry(self, entry: DedupEntry, index: int) -> None:
        """Note what another member's ledger has of slice ``index``."""
        name, incarnation, sequence, acknowledged_below = entry
        worker, bit = PeerId(name, incarnation), 1 << index
        if sequence == EXPIRED_WATERMARK:
            self._expired_watermark = max(self._expired_watermark, incarnation)
        elif sequence == EVICTED_WATERMARK:
            self._evicted_watermark = max(self._evicted_watermark, incarnation)
        elif sequence == EVICTED:
            self.evict(worker)
        else:
            self.begin(worker, sequence, acknowledged_below, bit)
            self.end(worker, sequence, bit, bit)

    def entries(self, index: int) -> list[DedupEntry]:
        """Return all that a copy of slice ``index`` needs to recognize repeats, for `apply_entry`."""
        entries = [
            DedupEntry("", self._expired_watermark, EXPIRED_WATERMARK, 0),
            DedupEntry("", self._evicted_watermark, EVICTED_WATERMARK, 0),
            *(DedupEntry(*worker, EVICTED, 0) for worker in self._evicted),
        ]
        for worker, window in self._windows.items():
            below = window.acknowledged_below
            if below:  # stands for all pushes before
                entries.append(DedupEntry(*worker, below - 1, below))
            entries += [
                DedupEntry(*worker, sequence, below)
                for sequence, seen in window.seen.items()
                if seen.applied >> index & 1
            ]
        return entries

    def _expire_oldest(self) -> None:
        """Forget the worker that has not pushed for longest, of those without a push in work."""
        for worker, window in self._windows.items():
            if not window.in_flight:
                del self._windows[worker]
                self._expired_watermark = max(self._expired_watermark, worker.incarnation)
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
            self._evicted_watermark = max(self._evicted_watermark, oldest.incarnation)
        window = self._windows.get(worker)
        return max([window.highest, *window.in_flight]) if window is not None else NEVER
