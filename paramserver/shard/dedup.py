"""Deduplicates SSP and ASP pushes, so that each slice applies a push exactly once.

A client cannot tell a lost request from a lost reply, so it sends the push again in both cases.
Without deduplication, a lost reply would apply the gradient twice.

A push is identified by its worker's incarnation and a sequence number. It also carries
``acknowledged_below``, the number below which the worker will retry no push. The shard therefore
stores only a sliding *window* of sequence numbers for each worker. A retry of a push that is still in
flight waits for the original, a retry of an applied push is acknowledged without effect, and a push
below the window is rejected.

For example, worker w1 sends push 7 with ``acknowledged_below=7``, and the reply is lost. Its retry
finds 7 in the window, and is acknowledged without a second update. Then w1 sends push 8 with
``acknowledged_below=8``, and the shard forgets push 7. If a delayed duplicate of push 7 arrives now,
it is below the window, and is rejected with `StaleSequence`.

The windows are replicated with the weights; see `DedupLog.apply_entry`. The log also fences evicted
workers; see `DedupLog.evict`.

To bound its memory, the log expires the windows of the least recently active workers. A delayed retry
from such a worker must not be mistaken for a new push. Incarnation numbers only increase, so an
unknown worker is certainly new if its incarnation is higher than every expired incarnation. Any other
unknown worker is rejected, unless it declares that it has never sent this push before.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from paramserver.base import PeerId
from paramserver.errors import Evicted, StaleSequence
from paramserver.shard.replication.messages import (
    DedupEntry,
    EntryKind,
)

MAX_UNACKED = 4096
"""Maximum number of unacknowledged pushes per worker."""
MAX_WORKERS = 1024
"""Maximum number of workers that have a window. It equals a peer's limit on connections."""
MAX_EVICTED = 4096
"""Maximum number of evicted incarnations tracked individually."""
NEVER = -1


class PushState(NamedTuple):
    """Bitmasks of the slices at which a push is in flight and at which it has been applied."""

    in_flight: int = 0
    applied: int = 0


UNSEEN = PushState()


@dataclass(slots=True)
class _Window:
    acknowledged_below: int = 0
    highest: int = NEVER  # highest applied sequence number
    seen: dict[int, PushState] = field(default_factory=dict)

    @property
    def in_flight(self) -> list[int]:
        return [sequence for sequence, seen in self.seen.items() if seen.in_flight]


class DedupLog:
    """Records each worker's recent pushes to one table, and the workers that were evicted.

    Sets of slices are passed as bitmasks, in which bit ``i`` stands for slice ``i``.
    """

    def __init__(self) -> None:
        self._windows: dict[PeerId, _Window] = {}  # most recently active last
        self._expired_watermark = NEVER
        self._evicted: dict[PeerId, None] = {}
        self._evicted_watermark = NEVER

    def __repr__(self) -> str:
        return f"<DedupLog of {len(self._windows)} workers, {len(self._evicted)} evicted>"

    def raise_if_evicted(self, worker: PeerId) -> None:
        """Raise `Evicted` if this worker incarnation is recorded as evicted."""
        if worker in self._evicted:
            raise Evicted(f"{worker} was evicted from the run: its pushes are rejected")

    def check(
        self, worker: PeerId, sequence: int, acknowledged_below: int, *, first: bool = False
    ) -> PushState:
        """Validate a push and return its state, without recording it. `begin` records a new push.

        Args:
            worker: The pushing worker.
            sequence: The push's sequence number.
            acknowledged_below: The worker has received replies to all pushes below this number.
            first: True if the worker knows that this push cannot have been applied before.

        Raises:
            Evicted: The worker was evicted.
            StaleSequence: The sequence number is outside the worker's window, or the worker may
                have been expired, in which case ``detail["forgotten"]`` is set.
        """
        self.raise_if_evicted(worker)
        window = self._windows.get(worker)
        if window is None:
            if worker.incarnation <= self._evicted_watermark:
                raise Evicted(f"{worker} may have been evicted from the run: restart it")
            if worker.incarnation <= self._expired_watermark and not first:
                raise StaleSequence(
                    f"push {sequence} of {worker} may be a duplicate: the worker was idle for too "
                    "long, and its deduplication records expired",
                    forgotten=True,
                )
            window = _Window()
        below = max(window.acknowledged_below, acknowledged_below)
        offset = sequence - below
        if offset < 0:
            raise StaleSequence(
                f"push {sequence} of {worker} is a stale retry: all pushes below {below} are "
                "acknowledged"
            )
        if offset >= MAX_UNACKED:
            raise StaleSequence(
                f"push {sequence} of {worker} is {offset} ahead of its acknowledged pushes: at "
                f"most {MAX_UNACKED} may be unacknowledged"
            )
        return window.seen.get(sequence, UNSEEN)

    def in_flight(self, worker: PeerId, sequence: int) -> int:
        """Return the bitmask of the slices at which a push is in flight."""
        window = self._windows.get(worker)
        return window.seen.get(sequence, UNSEEN).in_flight if window is not None else 0

    def begin(self, worker: PeerId, sequence: int, acknowledged_below: int, slices: int) -> None:
        """Mark a push as in flight at the slices in the bitmask ``slices``."""
        window = self._advance(worker, acknowledged_below)
        seen = window.seen.get(sequence, UNSEEN)
        window.seen[sequence] = PushState(seen.in_flight | slices, seen.applied)
        if len(self._windows) > MAX_WORKERS:
            self._expire_oldest()

    def record(self, worker: PeerId, sequence: int, acknowledged_below: int, slices: int) -> None:
        """Mark a push as applied at the slices in the bitmask ``slices``, without a call of `begin`."""
        window = self._advance(worker, acknowledged_below)
        in_flight, applied = window.seen.get(sequence, UNSEEN)
        if in_flight or sequence >= window.acknowledged_below:
            window.seen[sequence] = PushState(in_flight, applied | slices)
        if sequence > window.highest:
            window.highest = sequence
        if len(self._windows) > MAX_WORKERS:
            self._expire_oldest()

    def _advance(self, worker: PeerId, acknowledged_below: int) -> _Window:
        """Forget a worker's acknowledged pushes, and return the window of its remaining pushes.

        The worker becomes the most recently active, and so the last to be expired.
        """
        window = self._windows.pop(worker, None) or _Window()
        self._windows[worker] = window
        if acknowledged_below > window.acknowledged_below:
            window.acknowledged_below = acknowledged_below
            for old, seen in [*window.seen.items()]:
                if old < acknowledged_below and not seen.in_flight:
                    del window.seen[old]
        return window

    def end(self, worker: PeerId, sequence: int, slices: int, applied: int) -> None:
        """Record that a push is no longer in flight at the slices in the bitmask ``slices``.

        ``applied`` is the bitmask of the slices that applied the push. At the others, a retry counts
        as new.
        """
        window = self._windows[worker]
        seen = window.seen.pop(sequence)
        remaining = PushState(seen.in_flight & ~slices, seen.applied | applied)
        if remaining.in_flight or (remaining.applied and sequence >= window.acknowledged_below):
            window.seen[sequence] = remaining
        if applied:
            window.highest = max(window.highest, sequence)
        elif window.highest == NEVER and not window.seen:
            del self._windows[worker]  # its only push failed

    # Replication

    def apply_entry(self, entry: DedupEntry, index: int) -> None:
        """Merge an entry from another replica's log for slice ``index``.

        A replica must know a push's ID if and only if its weights contain that push. Otherwise,
        after a failover, it would apply a retry twice or drop a push that it lacks. So an entry
        always travels in the same batch as the weights that contain its push, and a snapshot carries
        all of `entries`.

        For example, primary A applies push 7 of worker w1, replicates it to backup B, and dies before
        it replies. B is promoted, finds (w1, 7) in its log, and acknowledges the retry without
        applying it. Had A died before sending the batch, B would have neither the update nor the
        entry, and would apply the retry.
        """
        name, incarnation, sequence, acknowledged_below, kind = entry
        worker, bit = PeerId(name, incarnation), 1 << index
        if kind is EntryKind.EXPIRED_WATERMARK:
            self._expired_watermark = max(self._expired_watermark, incarnation)
        elif kind is EntryKind.EVICTED_WATERMARK:
            self._evicted_watermark = max(self._evicted_watermark, incarnation)
        elif kind is EntryKind.EVICTED:
            self.evict(worker)
        else:
            self.record(worker, sequence, acknowledged_below, bit)

    def entries(self, index: int) -> list[DedupEntry]:
        """Export the entries that another replica of slice ``index`` needs to recognize retries."""
        entries = [
            DedupEntry("", self._expired_watermark, kind=EntryKind.EXPIRED_WATERMARK),
            DedupEntry("", self._evicted_watermark, kind=EntryKind.EVICTED_WATERMARK),
            *(DedupEntry(*worker, kind=EntryKind.EVICTED) for worker in self._evicted),
        ]
        for worker, window in self._windows.items():
            below = window.acknowledged_below
            if below:  # represents all earlier pushes
                entries.append(DedupEntry(*worker, below - 1, below))
            entries += [
                DedupEntry(*worker, sequence, below)
                for sequence, seen in window.seen.items()
                if seen.applied >> index & 1
            ]
        return entries

    def _expire_oldest(self) -> None:
        """Expire the least recently active worker that has no push in flight."""
        for worker, window in self._windows.items():
            if not window.in_flight:
                del self._windows[worker]
                self._expired_watermark = max(self._expired_watermark, worker.incarnation)
                return

    def drop(self, index: int) -> None:
        """Clear the applied flags of slice ``index``, which this shard no longer holds."""
        for window in self._windows.values():
            for sequence, seen in window.seen.items():
                window.seen[sequence] = seen._replace(applied=seen.applied & ~(1 << index))

    def evict(self, worker: PeerId) -> int:
        """Fence a worker incarnation, so that all its later pushes are rejected with `Evicted`.

        An evicted worker may be merely frozen or cut off, and may still have pushes on their way. In
        SSP and ASP, the scheduler gives the worker's examples to another worker only after every
        primary has committed the eviction. Without this fence, both workers could apply gradients of
        the same examples, and the run would not count them as repeated.

        For example, w1 freezes just before it sends push 12 and is evicted. This method returns 11,
        and w2 takes over the examples. When w1 wakes up, its push 12 is rejected, even by a backup
        that was promoted meanwhile, because evictions are replicated. It can rejoin as a new
        incarnation.

        Returns the highest sequence number that was accepted from the worker, or -1 if there is none.
        """
        self._evicted[worker] = None
        if len(self._evicted) > MAX_EVICTED:
            oldest = next(iter(self._evicted))
            del self._evicted[oldest]
            self._evicted_watermark = max(self._evicted_watermark, oldest.incarnation)
        window = self._windows.get(worker)
        return max([window.highest, *window.in_flight]) if window is not None else NEVER
