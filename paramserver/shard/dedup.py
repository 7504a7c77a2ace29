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
workers (`DedupLog.evict`), and has what the divisor of a delta depends on (`DedupLog.record_delta`).

To bound its memory, the log expires the windows of the least recently active workers. A delayed retry
from such a worker must not be mistaken for a new push, so pushes are dated by a logical clock (Lamport
1978). Each reply carries a *ticket* that is higher than all that the log has seen. A push carries the
highest ticket that its worker had received when it first sent the push. The *watermark* is the highest
ticket in an expired window, so the log cannot have forgotten a push whose ticket is above it. Any other
push that the log does not know is rejected with a new ticket. If the worker knows that no earlier
attempt was applied, it sends the push again with that ticket.

A worker that has received no reply yet sends the ticket 0. The log remembers every worker from which it
has accepted such a push. It can therefore tell any other worker that its push was not applied, even if
that worker's first attempt went unanswered.

Once the log is half full, it accepts the ticket 0 from no further worker. The first window that
expires invalidates that ticket, so a push that was accepted just before could not be retried. This way,
at least ``MAX_WORKERS // 2`` other workers arrive in between.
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
"""Number of evicted incarnations to remember. A run's scheduler remembers fewer."""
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
    ticket: int = 0  # highest ticket of its pushes
    seen: dict[int, PushState] = field(default_factory=dict)
    delta_versions: dict[int, int] = field(default_factory=dict)  # by slice

    @property
    def in_flight(self) -> list[int]:
        return [sequence for sequence, seen in self.seen.items() if seen.in_flight]


class DedupLog:
    """Records each worker's recent pushes to one table, and the workers that were evicted.

    Sets of slices are passed as bitmasks, in which bit ``i`` stands for slice ``i``.

    Attributes:
        ticket: The ticket for a reply, which is higher than all that the log has seen.
    """

    def __init__(self) -> None:
        self._windows: dict[PeerId, _Window] = {}  # most recently active last
        self._watermark = NEVER
        self._unticketed: dict[PeerId, None] = {}  # the workers that have pushed with the ticket 0
        self._requires_tickets = False  # of all other workers
        self._evicted: dict[PeerId, None] = {}
        self.ticket = 1

    def __repr__(self) -> str:
        return f"<DedupLog of {len(self._windows)} workers, {len(self._evicted)} evicted>"

    def raise_if_evicted(self, worker: PeerId) -> None:
        """Raise `Evicted` if this worker incarnation is recorded as evicted."""
        if worker in self._evicted:
            raise Evicted(f"{worker} was evicted from the run: its pushes are rejected")

    def raise_if_forgotten(self, worker: PeerId, ticket: int) -> None:
        """Reject a push that may be a retry of a push that this log has already forgotten.

        Call this for a push that the log does not know. Its ``ticket`` shows whether it was first sent
        after the forgotten pushes; the module's docstring explains tickets.

        Raises:
            StaleSequence: ``detail["ticket"]`` is a valid ticket. ``detail["forgotten"]`` is False if
                no attempt of the push has been applied, and True if the log cannot tell.
        """
        is_unticketed_newcomer = not ticket and worker not in self._unticketed
        if is_unticketed_newcomer and self._is_half_full():
            self._requires_tickets = True  # for good, so that no delayed copy of this push passes
        if ticket <= self._watermark or (is_unticketed_newcomer and self._requires_tickets):
            raise StaleSequence(
                f"a push of {worker} may be a duplicate: the worker was idle for too long, and its "
                "deduplication records expired",
                ticket=self.ticket,
                forgotten=not is_unticketed_newcomer,
            )

    def _is_half_full(self) -> bool:
        return max(len(self._windows), len(self._unticketed)) >= MAX_WORKERS // 2

    def check(self, worker: PeerId, sequence: int, acknowledged_below: int) -> PushState:
        """Validate a push and return its state, without recording it. `begin` records a new push.

        If the push is new to any slice, the caller must also call `raise_if_forgotten`.

        Args:
            worker: The pushing worker.
            sequence: The push's sequence number.
            acknowledged_below: The worker has received replies to all pushes below this number.

        Raises:
            Evicted: The worker was evicted.
            StaleSequence: The sequence number is outside the worker's window.
        """
        self.raise_if_evicted(worker)
        window = self._windows.get(worker) or _Window()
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

    def begin(
        self, worker: PeerId, sequence: int, acknowledged_below: int, slices: int, ticket: int
    ) -> None:
        """Mark a push as in flight at the slices in the bitmask ``slices``."""
        window = self._advance(worker, acknowledged_below, ticket)
        seen = window.seen.get(sequence, UNSEEN)
        window.seen[sequence] = PushState(seen.in_flight | slices, seen.applied)
        if len(self._windows) > MAX_WORKERS:
            self._expire_oldest()

    def record(
        self, worker: PeerId, sequence: int, acknowledged_below: int, slices: int, ticket: int
    ) -> None:
        """Mark a push as applied at the slices in the bitmask ``slices``, without a call of `begin`."""
        window = self._advance(worker, acknowledged_below, ticket)
        in_flight, applied = window.seen.get(sequence, UNSEEN)
        if in_flight or sequence >= window.acknowledged_below:
            window.seen[sequence] = PushState(in_flight, applied | slices)
        if sequence > window.highest:
            window.highest = sequence
        if len(self._windows) > MAX_WORKERS:
            self._expire_oldest()

    def _advance(self, worker: PeerId, acknowledged_below: int, ticket: int) -> _Window:
        """Forget a worker's acknowledged pushes, and return the window of its remaining pushes.

        The worker becomes the most recently active.
        """
        window = self._windows.pop(worker, None) or _Window()
        self._windows[worker] = window
        if ticket > window.ticket:
            window.ticket = ticket
            self.ticket = max(self.ticket, ticket + 1)
        elif not ticket:
            self._unticketed[worker] = None
        if acknowledged_below > window.acknowledged_below:
            window.acknowledged_below = acknowledged_below
            for old, seen in [*window.seen.items()]:
                if old < acknowledged_below and not seen.in_flight:
                    del window.seen[old]
        return window

    def _raise_watermark(self, ticket: int) -> None:
        self._watermark = max(self._watermark, ticket)
        self.ticket = max(self.ticket, ticket + 1)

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

    def record_delta(self, worker: PeerId, index: int, version: int) -> None:
        """Record that a push which the log knows was a delta, and update ``version`` of a slice."""
        if (window := self._windows.get(worker)) is not None:
            window.delta_versions[index] = version

    def delta_version(self, worker: PeerId, index: int) -> int:
        """Return the update count of slice ``index`` after a worker's latest delta, or 0 if unknown."""
        window = self._windows.get(worker)
        return window.delta_versions.get(index, 0) if window is not None else 0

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
        name, incarnation, sequence, acknowledged_below, kind, ticket, *_ = entry
        worker = PeerId(name, incarnation)
        bit = 1 << index
        if kind is EntryKind.WATERMARK:
            self._raise_watermark(ticket)
        elif kind is EntryKind.UNTICKETED:
            self._unticketed[worker] = None
        elif kind is EntryKind.EVICTED:
            self.evict(worker)
        else:
            self.record(worker, sequence, acknowledged_below, bit, ticket)
            if entry.delta_version:
                self.record_delta(worker, index, entry.delta_version)

    def entries(self, index: int) -> list[DedupEntry]:
        """Export the entries that another replica of slice ``index`` needs to recognize retries."""
        entries = [
            *(DedupEntry(*worker, kind=EntryKind.UNTICKETED) for worker in self._unticketed),
            *(DedupEntry(*worker, kind=EntryKind.EVICTED) for worker in self._evicted),
        ]
        if self._watermark != NEVER:
            entries.append(DedupEntry("", 0, kind=EntryKind.WATERMARK, ticket=self._watermark))
        for worker, window in self._windows.items():
            below = window.acknowledged_below
            sequences = [below - 1] if below else []  # it represents all earlier pushes
            sequences += [
                number for number, seen in window.seen.items() if seen.applied >> index & 1
            ]
            version = window.delta_versions.get(index, 0)
            entries += [
                DedupEntry(*worker, sequence, below, EntryKind.PUSH, window.ticket, version)
                for sequence in sequences
            ]
        return entries

    def _expire_oldest(self) -> None:
        """Expire the worker with the lowest ticket that has no push in flight.

        The order of the windows only breaks ties. A promotion merges another log into this one, whose
        old windows would otherwise displace recent ones, and raise the watermark past current tickets.
        """
        for worker, window in sorted(self._windows.items(), key=lambda item: item[1].ticket):
            if not window.in_flight:
                del self._windows[worker]
                self._raise_watermark(window.ticket)
                return

    def drop(self, index: int) -> None:
        """Forget the pushes to slice ``index``, which this shard no longer holds."""
        for window in self._windows.values():
            window.delta_versions.pop(index, None)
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
            del self._evicted[next(iter(self._evicted))]
        window = self._windows.get(worker)
        return max([window.highest, *window.in_flight]) if window is not None else NEVER
