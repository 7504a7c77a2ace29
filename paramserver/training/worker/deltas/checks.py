"""Keeps a worker from pushing a delta that has diverged, or that a faulty device has computed.

With a high learning rate, any optimizer has a small chance to diverge. N workers take that chance N
times, and a single such delta would ruin the weights for all of them. So would the garbage of a faulty
device. The worker therefore discards a suspicious delta, and trains its examples again from the shards'
weights. `paramserver.scheduler.machine.table.suspects` says what follows if that does not help.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from functools import reduce
from operator import add

from paramserver.client import Fragment
from paramserver.config import TableRunSpec
from paramserver.scheduler import delta_excess, describe_excess, exploded, growth, is_outlier
from paramserver.scheduler.messages import MAX_NORM, MAX_REASON_CHARS, DeltaNorm, DeltaPlan
from paramserver.training.task import StepResult
from paramserver.training.worker.deltas.assignments import Trained
from paramserver.training.worker.deltas.schedule import LocalSchedule
from paramserver.training.worker.reporter import Reporter

log = logging.getLogger(__name__)


class SuspiciousDelta(Exception):
    """Ends a worker's task before it pushes a delta.

    Attributes:
        norm: The norm of the delta.
        is_finite: False if the delta or its loss contains NaN or infinity.
        has_diverged: True if its loss is NaN, or worse than that of an untrained model.
        outlier: Describes the delta if it is far larger than those of the other workers.
    """

    def __init__(
        self, norm: DeltaNorm, outlier: str | None, *, is_finite: bool, has_diverged: bool
    ) -> None:
        super().__init__(outlier)
        self.norm = norm
        self.is_finite = is_finite
        self.has_diverged = has_diverged
        self.outlier = outlier


class DeltaChecks:
    """Checks the deltas of one incarnation of a worker, and reports what it finds.

    The norm that counts is that of a whole cycle, made up of each fragment's latest delta. It leaves
    out running statistics, which move so much more than weights that they would hide an outlier.
    """

    def __init__(self, spec: TableRunSpec, reporter: Reporter, schedule: LocalSchedule) -> None:
        self._schedule = schedule
        self._spec = spec
        self._reporter = reporter
        self._epoch = 0
        self._norms: dict[int, tuple[float, int]] = {}  # with their steps, by their first slice
        self._loss = 0.0  # of the last delta that was checked
        self._largest_loss = 0.0  # of the deltas that were pushed in this stage
        self._discarded: SuspiciousDelta | None = None  # until its examples have been trained again

    def begin(self, epoch: int) -> None:
        """Begin a task, all of which belongs to the same stage of training as ``epoch``."""
        if self._spec.stage_epochs(epoch) != self._spec.stage_epochs(self._epoch):
            self._largest_loss = 0.0
        self._epoch = epoch
        self._norms = {}

    def check(
        self,
        plan: DeltaPlan,
        fragment: Fragment,
        size: float,
        cycle: Sequence[Trained],
    ) -> DeltaNorm:
        """Return the norm of the cycle that ends with a fragment's delta.

        Args:
            plan: The scheduler's latest plan.
            fragment: The fragment.
            size: See `PreparedDelta.norm`.
            cycle: The steps in the delta.

        Raises:
            SuspiciousDelta: The delta must not be pushed.
        """
        spec = self._spec
        result: StepResult = reduce(add, (one.result for one in cycle))
        steps = sum(one.steps for one in cycle)
        is_finite = result.finite and not math.isnan(size)
        total = min(self._cycle_norm(fragment, size, steps), MAX_NORM) if is_finite else MAX_NORM
        # An epoch may end with a tiny minibatch, whose noise then dominates. A harmonic mean shows it.
        examples = round(steps**2 / sum(one.steps**2 / one.result.examples for one in cycle))
        rate = self._schedule.effective_rate
        norm = DeltaNorm(total, steps, examples, rate, spec.stage_epochs(self._epoch).start)
        self._loss = result.sums.get("loss", 0.0) / result.examples
        outlier = self._describe_outlier(plan, norm)
        is_pretraining = spec.pretraining_layer_at(self._epoch) is not None  # with another loss
        untrained = None if is_pretraining else spec.untrained_loss
        has_exploded = exploded(self._loss, untrained)
        # A loss that explodes twice is left to the scheduler, which decides if the run has diverged.
        if outlier or not is_finite or (has_exploded and self._discarded is None):
            has_diverged = not self._loss <= (math.inf if untrained is None else untrained)
            raise SuspiciousDelta(norm, outlier, is_finite=is_finite, has_diverged=has_diverged)
        return norm

    def _cycle_norm(self, fragment: Fragment, size: float, steps: int) -> float:
        """Return the norm of all fragments' latest deltas, now that one has ``size`` after ``steps``.

        After a pause of the network, the others may have had far more steps, and are scaled down.
        """
        self._norms = {at: one for at, one in self._norms.items() if at not in fragment.slices}
        self._norms[fragment.slices.start] = size, steps
        return math.hypot(
            *(norm / growth(max(own / steps, 1)) for norm, own in self._norms.values())
        )

    def _describe_outlier(self, plan: DeltaPlan, norm: DeltaNorm) -> str | None:
        """Compare a delta with the plan's histories, and return None unless it is an outlier.

        A hard example gives a converged model a far larger delta than any before. Another worker would
        confirm that. A lone worker has only its loss to show it, and gradients grow with the loss.
        """
        multiple = delta_excess(norm, plan.histories)
        if multiple and plan.workers == 1 and 0 < self._largest_loss < self._loss:
            multiple *= self._largest_loss / self._loss
        if multiple is None or not is_outlier(multiple):
            return None
        excess = describe_excess(multiple if norm.norm < MAX_NORM else math.inf)
        return f"its delta on {self._reporter.device} was {excess}"[:MAX_REASON_CHARS]

    def record_pushed(self, norm: DeltaNorm) -> None:
        """Add the last delta that was checked to the next report, which has examples of its cycle."""
        pending = self._reporter.pending
        pending.norm = max(pending.norm or norm, norm, key=lambda one: one.norm**2 / one.steps)
        pending.learning_rate = self._schedule.last_rate
        self._largest_loss = max(self._largest_loss, self._loss)
        if self._discarded is not None:
            pending.outlier = self._discarded.outlier
            self._discarded = None

    async def discard(self, delta: SuspiciousDelta, plan: DeltaPlan) -> None:
        """Let the worker try again or, if this was the second try, leave the delta to the scheduler.

        Raises:
            ParamserverError: A report failed.
        """
        reporter = self._reporter
        backs_off = delta.has_diverged and plan.workers > 1
        if backs_off:
            self._schedule.back_off()
        self._schedule.restart()
        if self._discarded is None:
            log.warning("local training in epoch %d diverged: repeating it afresh", self._epoch)
            self._discarded = delta
            if backs_off:  # this departs from the recipe, so the user must hear of it
                what = delta.outlier or "its delta had an exploded loss"
                remark = " (it has diverged, so this worker has halved its learning rate)"
                delta.outlier = what[: MAX_REASON_CHARS - len(remark)] + remark
            return
        self._discarded = None
        await reporter.report(wants_work=False)  # a norm beside examples would count as pushed
        if delta.is_finite:
            reporter.pending.norm = delta.norm
            reporter.pending.outlier = delta.outlier
        else:
            reporter.record_non_finite(f"local training in epoch {self._epoch}")
