"""Evaluation on the cluster: passes over a split, in ranges that are lent to workers.

The ranges of a split depend on its number of examples alone, and their results are added up in the
order of the ranges. So the sum is the same bits, in whatever order the results come from the workers.
"""

from __future__ import annotations

from collections import deque
from typing import Literal

from paramserver.base.spans import Span
from paramserver.errors import BadMessage
from paramserver.scheduler.leases import Leases
from paramserver.scheduler.state import Lease, MetricSums, Worker
from paramserver.scheduler.statistics import Statistics
from paramserver.spec.run import RunSpec
from paramserver.wire.messages.scheduler import Evaluate

Split = Literal["test", "validation"]

RANGE = 1000
"""Examples of one range."""
MAX_MEASURED = 64 << 20
"""Bytes of what workers measured in one pass; beyond it nothing is kept."""


class Evaluation:
    """One pass over a split. The weights are pulled once in each pass, by its ``number``.

    ``measured`` has what a worker measured beside its tally, by the beginning of the range.
    """

    def __init__(self, number: int, split: Split, examples: int) -> None:
        self.number = number
        self.split = split
        self._examples = examples
        self._left = examples
        self._free = deque(
            Span(start, min(start + RANGE, examples)) for start in range(0, examples, RANGE)
        )
        self._results: dict[int, MetricSums] = {}
        self.measured: dict[int, bytes] = {}
        self._room = MAX_MEASURED

    def __repr__(self) -> str:
        return f"<Evaluation {self.number} of {self._examples} {self.split} examples>"

    def lend(self) -> Span | None:
        """Return a range that no worker has, None if there is none."""
        while self._free:
            span = self._free.popleft()
            if span.start not in self._results:  # a late worker may have done it after all
                return span
        return None

    def give_back(self, span: Span) -> None:
        """Take a range back from a worker that is late or was dropped."""
        if span not in self._free:
            self._free.appendleft(span)

    def record(self, span: Span, sums: MetricSums, measured: bytes) -> bool:
        """Record the result of a range; False if it is a repeat: two workers may have done it."""
        if span.start in self._results:
            return False
        self._results[span.start] = sums
        self._left -= len(span)
        self._room -= len(measured)
        if self._room >= 0:
            self.measured[span.start] = measured
        else:
            self.measured.clear()
        return True

    @property
    def done(self) -> bool:
        """True if every range has its result."""
        return not self._left

    def total(self) -> MetricSums:
        """Return the sum over all ranges, in their order."""
        total = MetricSums()
        total.add(*(self._results[start] for start in sorted(self._results)))
        return total


class Evaluations:
    """A run's passes: the one under way, and whether the driver has yet to keep its weights.

    ``to_keep`` is the number of the pass whose weights are the best so far, until they are kept.
    """

    def __init__(self, spec: RunSpec, leases: Leases, now: float) -> None:
        self._spec = spec
        self._leases = leases
        self._passes = 0
        self.current: Evaluation | None = None
        self.began = now
        self.to_keep: int | None = None
        self._measured = 0, b""
        self._keeping_since = now

    def __repr__(self) -> str:
        return f"<Evaluations: {self._passes} passes, {self.current!r} under way>"

    def validates(self, statistics: Statistics) -> bool:
        """Return True if the epoch that ended is validated: the whole model trained in it."""
        trained = statistics.epochs_done > self._spec.pretraining_epochs
        return trained and bool(self._spec.validation_examples)

    def begin(self, split: Split, now: float) -> None:
        """Begin a pass over a split."""
        validates = split == "validation"
        examples = self._spec.validation_examples if validates else self._spec.test_examples
        self._passes += 1
        self.began = now
        self.current = Evaluation(self._passes, split, examples)

    def work_for(self, worker: Worker, step: int | None) -> Evaluate | None:
        """Return a range of the pass under way with the weights of ``step``, None if all are lent."""
        current, lease = self.current, worker.lease
        assert current is not None
        if lease is None or not lease.evaluate or lease.epoch != current.number:
            span = current.lend()
            if span is None:
                return None
            lease = worker.lease = self._leases.grant(current.number, span, evaluate=True)
        start, stop = lease.span.start, lease.span.stop
        return Evaluate(lease.number, start, stop, step, current.split, current.number)

    def take(self, lease: int, measured: bytes) -> None:
        """Take what a worker measured on a lease, which it reports next."""
        self._measured = lease, measured

    def record(self, worker: Worker, number: int, sums: MetricSums) -> bool:
        """Record the result of a worker's range; False if it is none of the pass under way.

        Raises:
            BadMessage: it has another number of examples than the range.
        """
        lease, current = worker.lease, self.current
        if lease is None or lease.number != number or not lease.evaluate:
            return False
        if sums.examples != len(lease.span):
            raise BadMessage(f"{sums.examples} examples evaluated of {lease}")
        worker.lease = None
        if current is None or current.number != lease.epoch:
            return False
        measured = self._measured[1] if self._measured[0] == number else b""
        return current.record(lease.span, sums, measured)

    def give_back(self, lease: Lease) -> None:
        """Take back the range of a worker that was dropped, if it is one of the pass under way."""
        if self.current is not None and self.current.number == lease.epoch:
            self.current.give_back(lease.span)

    def keep(self, now: float) -> None:
        """Wait until the driver has kept the weights of the pass under way."""
        assert self.current is not None
        self.to_keep = self.current.number
        self._keeping_since = now

    def overdue(self, now: float) -> bool:
        """Return True if the driver has not kept the weights within the run's timeout."""
        return self.to_keep is not None and now - self._keeping_since > self._spec.timeout

    def end(self) -> None:
        """End the pass under way."""
        self.to_keep = None
        self.current = None
