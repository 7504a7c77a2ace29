"""Keeps the results of a faulty device out of the weights, without blaming a healthy one.

A device without error correction may return finite garbage. A gradient over the worker's `NormLimit`
is only a suspicion of that, because a rare example or a high learning rate causes one too. The worker
settles it by computing, before anything is pushed or applied:

- It computes the same gradient again. If that is not about as large, the device had a *transient
  fault*, and the new result is used.
- Otherwise it repeats the *known-answer test*: the gradient of the first examples at the initial
  weights. The scheduler has compared the first answer with those of the other workers. If the answer
  has changed, the device is faulty.
- Otherwise the data is the cause, and the gradient counts.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

from paramserver.base import Floats, Span, aligned
from paramserver.config import TableRunSpec
from paramserver.errors import FaultyDevice
from paramserver.scheduler import norms_agree, results_agree
from paramserver.scheduler.messages import KnownAnswer, describe_norm
from paramserver.training import LocalSteps, MicrobatchInfo, OptimizerStep
from paramserver.worker.compute_thread import ComputeThread, Measured
from paramserver.worker.limits import NormLimit
from paramserver.worker.reporter import Reporter
from paramserver_kernels.engine.magnitude import euclidean_norm

TEST_EXAMPLES = 32
"""The examples in the known-answer test, unless a microbatch has fewer or the model needs more."""
TEST_STEP = OptimizerStep(rate=1.0, momentum=None, number=1)
"""The local step of the known-answer test. At this rate, its norm is also that per unit of rate."""
TESTS = 3
"""The tests that a device must pass to clear a suspicion, each followed by a repetition.

A device that is wrong in 30 % of its computations gets through all of them once in 360 suspicions.
"""


class DeviceWatch:
    """Watches the device of one incarnation of a worker.

    Attributes:
        known: The first answer to the known-answer test. It is None until `start`, and in a run whose
            gradients depend on more than the weights and the initial data, or that has a solver.
    """

    def __init__(self, spec: TableRunSpec, thread: ComputeThread, reporter: Reporter) -> None:
        self._spec = spec
        self._thread = thread
        self._reporter = reporter
        microbatch = min(-(-spec.batch_size // spec.microbatches), spec.examples)
        self._examples = Span(0, min(microbatch, max(TEST_EXAMPLES, spec.min_examples)))
        self._stage = spec.stage_epochs(0)
        self._limit = NormLimit()
        self._has_faulted = False
        self.known: KnownAnswer | None = None

    async def start(self) -> None:
        """Take the known-answer test, unless that is done or impossible, and report the answer next."""
        spec = self._spec
        if self.known is not None or spec.table.rows or spec.uses_solver:
            return
        self._reporter.activity = "testing the device"
        self.known = await self._thread.run(self._answer)
        self._reporter.activity = None
        self._reporter.pending.known_answer = self.known
        self._limit.confirm(self.known.gradient)

    def limit(self, epoch: int) -> NormLimit:
        """Return the limit for the norm of a mean gradient. Each stage of training has a new one."""
        if (stage := self._spec.stage_epochs(epoch)) != self._stage:
            self._stage = stage
            self._limit = NormLimit()
        return self._limit

    async def settle(
        self, epoch: int, measured: Measured, repeat: Callable[[], Awaitable[Measured]]
    ) -> Measured:
        """Return the gradient to use: ``measured`` or, if that is suspicious, its last repetition.

        Args:
            epoch: The gradient's epoch.
            measured: Its first computation.
            repeat: Computes exactly the same again. It must pass the weights to the device anew.

        Raises:
            FaultyDevice: The device's answer has changed, or it had a second transient fault.
        """
        limit = self.limit(epoch)
        if measured.norm <= limit.value:
            limit.record(measured.norm)
            return measured
        tests = 0
        while True:
            before = measured.norm
            measured = await repeat()
            if not norms_agree(before, measured.norm):
                self._record_fault(before, measured.norm)
                if measured.norm <= limit.value:
                    return measured
            elif tests == TESTS or self.known is None:
                limit.confirm(max(before, measured.norm))
                return measured
            else:
                gradient = await self._thread.run(self._gradient_answer)
                _compare(KnownAnswer.of(gradient), self.known._replace(update=0.0))
                tests += 1

    async def test_local_steps(self) -> None:
        """Repeat the whole known-answer test, which overwrites the worker's weights and optimizer.

        Raises:
            FaultyDevice: The answer has changed.
        """
        assert self.known is not None
        for _ in range(TESTS):
            _compare(await self._thread.run(self._answer), self.known)

    def _record_fault(self, first: float, second: float) -> None:
        """Warn of the first transient fault, and raise `FaultyDevice` for the second."""
        norms = f"{describe_norm(first)} and then {describe_norm(second)}"
        what = f"it computed the same gradient twice, and got norms of {norms}"
        if self._has_faulted:
            raise FaultyDevice(f"{what}, which is its second fault")
        self._has_faulted = True
        name = self._reporter.me.name
        self._reporter.warn(f"the device of {name} had a fault, which was corrected: {what}")

    # On the compute thread

    def _answer(self) -> KnownAnswer:
        """Take the known-answer test. In the mode "delta", it includes the optimizer's first step."""
        compute = self._thread.compute
        weights = self._initial_weights()
        out = aligned(weights.size)
        if self._spec.mode == "gradient":
            examples = len(self._examples)
            result = compute.gradient(weights, 0, 0, examples, out, MicrobatchInfo(discarded=True))
            compute.release_buffers()
            return KnownAnswer.of(euclidean_norm(out) / examples if result.finite else math.nan)
        result = self._thread.bsp_delta(weights, LocalSteps(0, [self._examples], [TEST_STEP]), out)
        update = euclidean_norm(out[: out.size - self._spec.table.state]) / len(self._examples)
        gradient = max(result.step_norms, default=update)
        return KnownAnswer.of(gradient, update if result.finite else math.nan)

    def _gradient_answer(self) -> float:
        """Return `KnownAnswer.gradient` anew, but keep the worker's own weights and optimizer."""
        if not self._spec.has_async_deltas:
            return self._answer().gradient
        return self._thread.probe(self._initial_weights(), 0, self._examples).norm

    def _initial_weights(self) -> Floats:
        """Return the initial weights in memory that a device can map."""
        weights = aligned(self._spec.table.size)
        weights[:] = self._thread.compute.initial_weights(self._spec.seed)
        return weights


def _compare(answer: KnownAnswer, first: KnownAnswer) -> None:
    """Raise `FaultyDevice` unless an ``answer`` agrees with the same device's ``first`` one."""
    if not results_agree(answer, first):
        raise FaultyDevice(f"in a repeated test, it got {answer}, but at first {first}")
