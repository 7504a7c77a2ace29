"""Distributed evaluation: a pass over a split is divided into ranges that are assigned to workers.

The ranges depend only on the size of the split, and their results are summed in range order. The
total is therefore bit-identical regardless of the order in which workers report.

For a small model, assigning a range costs a third as much as evaluating it. A lone worker therefore
gets the first ranges of a validation as one task, and adds up their results itself. That keeps the
order of the additions: if it reports (r0 + r1) + r2, the scheduler goes on with r3. Later ranges cannot
be merged, because r0 + (r1 + r2) would round differently.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Literal

from paramserver.base import Span
from paramserver.errors import BadMessage
from paramserver.scheduler.dispatch.ranges import RangeAssigner
from paramserver.scheduler.messages import Evaluate
from paramserver.scheduler.state.records import Assignment, MetricSums, Worker

Split = Literal["test", "validation"]

EVAL_RANGE_SIZE = 1000
"""Number of examples in one evaluation range."""
MAX_EVAL_STATS_BYTES = 64 << 20
"""Limit on the evaluation statistics of one pass. If it is exceeded, all of them are discarded."""


def evaluation_ranges(examples: Span) -> list[Span]:
    """Divide the positions `examples` of a split into the ranges that are evaluated separately."""
    starts = range(examples.start, examples.stop, EVAL_RANGE_SIZE)
    return [Span(start, min(start + EVAL_RANGE_SIZE, examples.stop)) for start in starts]


@dataclass
class Evaluation:
    """One evaluation pass over a split.

    Attributes:
        number: Pass ID. A worker pulls the weights once per pass.
        split: The split being evaluated.
        remaining: Number of examples without a result.
        unassigned: Ranges that no worker holds.
        results: Metrics by range start.
        stats: Opaque evaluation statistics by range start, such as confusion counts.
        stats_bytes: Total size of the statistics received.
    """

    number: int
    split: Split
    remaining: int
    unassigned: deque[Span]
    results: dict[int, MetricSums] = field(default_factory=dict)
    stats: dict[int, bytes] = field(default_factory=dict, repr=False)
    stats_bytes: int = 0

    @classmethod
    def create(cls, number: int, split: Split, examples: int, merged: int = 0) -> Evaluation:
        """Create the evaluation pass with this `number`, dividing `examples` examples into ranges.

        The ranges that lie within the first `merged` examples become one.
        """
        spans = deque(evaluation_ranges(Span(0, examples)))
        while len(spans) > 1 and spans[1].stop <= merged:
            spans.popleft()
            spans[0] = Span(0, spans[0].stop)
        return cls(number, split, examples, spans)

    def next_range(self) -> Span | None:
        """Remove and return an unassigned range, or None if there is none."""
        while self.unassigned:
            span = self.unassigned.popleft()
            if span.start not in self.results:  # a straggler may have finished it after all
                return span
        return None

    def requeue(self, span: Span) -> None:
        """Make the range of a straggler or an evicted worker available again."""
        if span not in self.unassigned:
            self.unassigned.appendleft(span)

    def record(self, span: Span, sums: MetricSums, stats: bytes) -> bool:
        """Record the result of a range; return False if another worker already reported it."""
        if span.start in self.results:
            return False
        self.results[span.start] = sums
        self.remaining -= len(span)
        self.stats_bytes += len(stats)
        self.stats[span.start] = stats
        if self.stats_bytes > MAX_EVAL_STATS_BYTES:
            self.stats.clear()
        return True

    def total(self) -> MetricSums:
        """Return the metrics summed over all ranges, in range order."""
        total = MetricSums()
        total.add(*(self.results[start] for start in sorted(self.results)))
        return total


@dataclass
class Evaluations:
    """The evaluation state of a run.

    Attributes:
        passes: Number of passes started.
        current: The pass in progress. The test pass remains here after it finishes.
        started_at: Start time of the current pass.
        pending_best: ID of the pass whose weights are the best so far, until the driver saves them.
        pending_since: Time at which `pending_best` was set, or the driver last reported progress.
        incoming_stats: The assignment number and the evaluation statistics that arrived in the body of
            the report that is handled next.
    """

    passes: int = 0
    current: Evaluation | None = None
    started_at: float = 0.0
    pending_best: int | None = None
    pending_since: float = 0.0
    incoming_stats: tuple[int, bytes] = field(default=(0, b""), repr=False)

    def start(self, split: Split, examples: int, merged: int, now: float) -> None:
        """Start evaluating the model on the validation or test split; see `Evaluation.create`."""
        self.passes += 1
        self.started_at = now
        self.current = Evaluation.create(self.passes, split, examples, merged)

    def task_for(self, worker: Worker, step: int | None, ranges: RangeAssigner) -> Evaluate | None:
        """Assign `worker` a range of examples to evaluate with the weights of `step`.

        The result is the worker's task, or None if all ranges are assigned to other workers.
        """
        current = self.current
        assignment = worker.assignment
        assert current is not None
        if assignment is None or not assignment.evaluate or assignment.epoch != current.number:
            span = current.next_range()
            if span is None:
                return None
            assignment = worker.assignment = ranges.grant(current.number, span, evaluate=True)
        start = assignment.span.start
        stop = assignment.span.stop
        return Evaluate(assignment.number, start, stop, step, current.split, current.number)

    def record(self, worker: Worker, number: int, sums: MetricSums) -> bool:
        """Record the result of assignment `number`; return False if it is stale or a duplicate.

        Raises:
            BadMessage: The number of examples does not match the assignment.
        """
        assignment = worker.assignment
        current = self.current
        if assignment is None or assignment.number != number or not assignment.evaluate:
            return False
        if sums.examples != len(assignment.span):
            raise BadMessage(f"{sums.examples} evaluated examples do not match {assignment}")
        worker.assignment = None
        if current is None or current.number != assignment.epoch:
            return False
        stats_number, stats = self.incoming_stats
        return current.record(assignment.span, sums, stats if stats_number == number else b"")

    def requeue(self, assignment: Assignment) -> None:
        """Make an assignment's range available again if it belongs to the current pass."""
        if self.current is not None and self.current.number == assignment.epoch:
            self.current.requeue(assignment.span)
