"""Keeps a worker from pushing a delta that is not finite, or that its gradients cannot explain.

`paramserver.worker.watch` has already checked each step's gradient. This check is for what
comes after that: the optimizer, the weights in the device's memory, and their transfer. The worker
holds such a delta back, and repeats the known-answer test, which alone can show that the device is
faulty. If it passes, the worker trains the delta's examples again from the shards' weights. A flipped
bit is then gone, and a delta that is as large as before counts.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from functools import reduce
from operator import add

from paramserver.scheduler import norms_agree
from paramserver.training import StepResult
from paramserver.worker.deltas.assignments import Trained
from paramserver.worker.limits import is_unexplained
from paramserver.worker.reporter import Reporter
from paramserver.worker.watch import DeviceWatch

log = logging.getLogger(__name__)


class SuspiciousDelta(Exception):
    """Ends a worker's task before it pushes a delta.

    Attributes:
        size: The norm of the delta, divided by the summed learning rates of its steps. It is NaN if
            that norm or the loss is not finite.
    """

    def __init__(self, size: float) -> None:
        super().__init__()
        self.size = size


class DeltaChecks:
    """Checks the deltas of one incarnation of a worker, and reports what it finds."""

    def __init__(self, reporter: Reporter, watch: DeviceWatch) -> None:
        self._reporter = reporter
        self._watch = watch
        self._largest_gradient = 0.0  # a momentum carries it on into later deltas
        self._held: float | None = None  # a size, until its examples have been trained again

    def check(self, norm: float, cycle: Sequence[Trained]) -> None:
        """Check a fragment's delta, given its `PreparedDelta.norm` and the steps in it.

        Raises:
            SuspiciousDelta: The delta must not be pushed.
        """
        result: StepResult = reduce(add, (one.result for one in cycle))
        if not (result.finite and math.isfinite(norm)):
            raise SuspiciousDelta(math.nan)
        self._largest_gradient = max([self._largest_gradient, *result.step_norms])
        rates = sum(one.rates for one in cycle)
        size = norm / rates if rates else 0.0
        known = self._watch.known
        if known is None or (self._held is not None and norms_agree(size, self._held)):
            return
        if is_unexplained(size, self._largest_gradient, [(known.update, known.gradient)]):
            raise SuspiciousDelta(size)

    def record_pushed(self) -> None:
        """Record that the next report has the examples of a cycle that was pushed."""
        self._held = None

    async def hold(self, delta: SuspiciousDelta, epoch: int) -> None:
        """Test the device, and let the worker try again unless this was its second non-finite delta.

        Raises:
            FaultyDevice: The device has failed the test.
        """
        await self._watch.test_local_steps()
        what = f"local training in epoch {epoch}"
        if self._held is not None and math.isnan(self._held) and math.isnan(delta.size):
            self._reporter.record_non_finite(what)
        else:
            log.warning("%s gave a suspicious delta: repeating it afresh", what)
        self._held = delta.size
