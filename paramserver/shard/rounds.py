"""DiLoCo's outer step: a slice collects pushes into a round, and applies their mean. No I/O.

A push is deduplicated like any ASP push: it is in flight while its round is open, and is acknowledged
once the round is applied and replicated. A failover loses open rounds, and their workers push again.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.errors import NonFinite, ParamserverError
from paramserver.shard.jobs import Job
from paramserver.shard.memory import allocate
from paramserver.shard.slice import Round, Slice
from paramserver.shard.table import ShardTable, Work
from paramserver.shard.update_ops import Change, update_ops
from paramserver.wire.messages.replication import DedupEntry
from paramserver.wire.messages.shard import RoundTerms
from paramserver_kernels.errors import NotFinite


def join_rounds(
    pushed: Sequence[tuple[Slice, Floats]], entry: DedupEntry, examples: int, now: float
) -> None:
    """Add a push to the open round of each slice.

    Raises:
        OutOfMemory: Nothing was changed.
    """
    totals = [allocate(slice_.size) if slice_.round is None else None for slice_, _ in pushed]
    for (slice_, values), total in zip(pushed, totals, strict=True):
        if total is not None:
            total.fill(0)
            slice_.round = Round(total, now)
        assert slice_.round is not None
        with np.errstate(all="ignore"):  # the update checks the result
            slice_.round.total += values * np.float32(examples)
        slice_.round.examples += examples
        slice_.round.pushes.append(entry)


def closes_at(round_: Round, terms: RoundTerms, now: float) -> float:
    """Return when a round closes if no other push arrives, and note when it reached its quorum."""
    if len(round_.pushes) >= terms.workers:
        return now
    if len(round_.pushes) >= terms.quorum:
        round_.quorum_at = min(round_.quorum_at, now)
    return min(round_.quorum_at + terms.grace, round_.opened_at + terms.timeout)


class RoundWork(Work):
    """Closes the open rounds of slices, and applies the outer optimizer to their weighted means."""

    retry_on_oom = True

    def __init__(self, table: ShardTable, slices: Sequence[Slice]) -> None:
        super().__init__(table, slices)
        self._rounds = {slice_: slice_.round for slice_ in slices if slice_.round is not None}
        self._changes: list[Change] = []
        for slice_ in slices:
            slice_.round = None

    def prepare(self) -> Job:
        """Return the job that updates the weights."""
        outputs = self.table.buffers.acquire([slice_.size for slice_ in self._rounds])
        self._changes = [
            Change(slice_, round_.total, 1 / round_.examples, None, out)
            for (slice_, round_), out in zip(self._rounds.items(), outputs, strict=True)
        ]
        return Job(update_ops(self.table, self._changes))

    def finish(self, job: Job) -> None:
        """Publish the new weights, and record every push of the rounds as applied."""
        table = self.table
        table.applied += 1
        for change in self._changes:
            slice_, pushes = change.slice, self._rounds[change.slice].pushes
            slice_.publish(change.out, bounded=job.bounded)
            if table.replication is not None:
                for entry in pushes:
                    table.replication.record([slice_], entry)
            table.end_pushes(slice_, pushes, applied=table.holds(slice_))

    def fail(self, error: Exception) -> ParamserverError:
        """Stop the table if the update overflowed, because a round has no single push to blame."""
        for slice_, round_ in self._rounds.items():
            self.table.end_pushes(slice_, round_.pushes, applied=False)
        if isinstance(error, NotFinite):
            error = self.table.stopped = NonFinite(
                f"a round of table {self.table.name!r} overflowed: lower the learning rates"
            )
        return super().fail(error)
