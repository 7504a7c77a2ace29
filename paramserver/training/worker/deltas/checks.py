"""Keeps a worker from pushing a delta that has diverged, or that a faulty device has computed.

With a high learning rate, any optimizer has a small chance to diverge. N workers take that chance N
times, and a single such delta would ruin the weights for all of them. So would the garbage of a faulty
device. The worker therefore discards a suspicious delta, and trains its examples again from the shards'
weights. In between, it repeats the known-answer test, which alone can show that the device is faulty.

`paramserver.training.worker.watch` has already checked each step's gradient. The limit on a delta
is for what comes after that: the optimizer, the weights in the device's memory, and their transfer.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from functools import reduce
from operator import add

from paramserver.config import TableRunSpec
from paramserver.scheduler import OUTLIER_FACTOR, exploded
from paramserver.scheduler.messages import DeltaPlan
from paramserver.training.task import StepResult
from paramserver.training.worker.deltas.assignments import Trained
from paramserver.training.worker.deltas.schedule import LocalSchedule
from paramserver.training.worker.reporter import Reporter
from paramserver.training.worker.watch import DeviceWatch

log = logging.getLogger(__name__)

DELTA_FACTOR = 50.0
"""The multiple of a confirmed delta that is suspicious, both per unit of summed learning rate.

It is ten times the factor for gradients, because the usual momentum lengthens a step tenfold.
"""


class SuspiciousDelta(Exception):
    """Ends a worker's task before it pushes a delta.

    Attributes:
        size: The norm of the delta, divided by the summed learning rates of its steps.
        is_finite: False if the delta's norm or its loss is NaN or infinite.
        has_diverged: True if its loss is NaN, or worse than that of an untrained model.
    """

    def __init__(self, size: float, *, is_finite: bool, has_diverged: bool) -> None:
        super().__init__()
        self.size = size
        self.is_finite = is_finite
        self.has_diverged = has_diverged


class DeltaChecks:
    """Checks the deltas of one incarnation of a worker, and reports what it finds."""

    def __init__(
        self, spec: TableRunSpec, reporter: Reporter, schedule: LocalSchedule, watch: DeviceWatch
    ) -> None:
        self._schedule = schedule
        self._spec = spec
        self._reporter = reporter
        self._watch = watch
        self._epoch = 0
        self._confirmed = 0.0  # the largest `SuspiciousDelta.size` that is known to be right
        self._discarded: SuspiciousDelta | None = None  # until its examples have been trained again

    def begin(self, epoch: int) -> None:
        """Begin a task, all of which belongs to the same stage of training as ``epoch``."""
        self._epoch = epoch

    def check(self, norm: float, cycle: Sequence[Trained]) -> None:
        """Check a fragment's delta, given its `PreparedDelta.norm` and the steps in it.

        Raises:
            SuspiciousDelta: The delta must not be pushed.
        """
        spec = self._spec
        result: StepResult = reduce(add, (one.result for one in cycle))
        is_finite = result.finite and math.isfinite(norm)
        rates = sum(one.rates for one in cycle)
        size = norm / rates if rates else 0.0
        loss = result.sums.get("loss", 0.0) / result.examples
        is_pretraining = spec.pretraining_layer_at(self._epoch) is not None  # with another loss
        untrained = None if is_pretraining else spec.untrained_loss
        has_diverged = not loss <= (math.inf if untrained is None else untrained)
        is_running_away = exploded(loss, untrained) or (has_diverged and self._is_steep(result))
        # Steps that run away twice are left to the scheduler, which decides if the run has diverged.
        is_repetition = self._discarded is not None
        if not is_finite or (is_running_away and not is_repetition) or self._is_too_large(size):
            raise SuspiciousDelta(size, is_finite=is_finite, has_diverged=has_diverged)

    def _is_steep(self, result: StepResult) -> bool:
        """Return True if one of the steps had a far larger gradient than the initial weights have.

        A divergence must be caught before its loss has exploded. LeNet's deltas with a loss of 4 to 9,
        against 2.3 without training, already ruin the shards' weights. Such a loss alone is no sign,
        because a noisy loss starts on both sides of the untrained one. Nor is a large gradient alone,
        because the gradients of a deep model grow while it learns.
        """
        known = self._watch.known
        if known is None or self._spec.pretraining:  # pretrained weights have other gradients
            return False
        return max(result.step_norms, default=0.0) > OUTLIER_FACTOR * known.gradient

    def _is_too_large(self, size: float) -> bool:
        """Return True if a delta is over the limit, unless it confirms the one that was discarded."""
        if (known := self._watch.known) is not None:
            # The steps of SGD grow with the gradients, so a confirmed gradient explains a longer one.
            gradient = self._watch.limit(self._epoch).value / OUTLIER_FACTOR
            growth = gradient / known.gradient if known.gradient else 1.0
            self._confirmed = max(self._confirmed, known.update * max(growth, 1.0))
        if size <= DELTA_FACTOR * self._confirmed:
            return False
        first = self._discarded
        if first is None or not (first.is_finite and size <= OUTLIER_FACTOR * first.size):
            return True
        self._confirmed = size
        return False

    def record_pushed(self) -> None:
        """Record that the next report has the examples of a cycle that was pushed."""
        self._reporter.pending.learning_rate = self._schedule.last_rate
        self._discarded = None

    async def discard(self, delta: SuspiciousDelta, plan: DeltaPlan) -> None:
        """Test the device, and let the worker try again unless this was its second non-finite delta.

        Raises:
            FaultyDevice: The device has failed the test.
        """
        await self._watch.test_local_steps()
        what = f"local training in epoch {self._epoch}"
        first = self._discarded
        self._discarded = delta
        if first is not None and not (first.is_finite or delta.is_finite):
            self._reporter.record_non_finite(what)
        elif delta.has_diverged and plan.workers > 1:
            self._schedule.back_off()  # this departs from the recipe, so the user must hear of it
            self._reporter.warn(f"{what} diverged, so a worker has halved its learning rate")
        else:
            log.warning("%s gave a suspicious delta: repeating it afresh", what)
        self._schedule.restart()
