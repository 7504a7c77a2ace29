"""`Compute` wrappers that let tests delay, observe or corrupt a worker's gradients."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from typing import Any, cast

import numpy as np

from nodes.builtin.learning.backend import RecipeBackend
from paramserver.base.arrays import Floats
from paramserver.config.sections import DeviceConfig
from paramserver.config.spec.run import TableRunSpec
from paramserver.scheduler.dispatch.evaluation import Split
from paramserver.training.task import (
    BlobFetcher,
    Compute,
    LocalCompute,
    LocalSteps,
    MicrobatchInfo,
    ReportActivity,
    StepResult,
)
from paramserver.worker.role import WorkerRole
from paramserver.worker.watch import TEST_STEP


def worker_role(
    device: str = "numpy", wrap: Callable[[Compute], Compute] | None = None, **scope: Any
) -> WorkerRole:
    """Return a worker for the built-in models; ``wrap`` replaces the `Compute` of each run."""

    class Backend(RecipeBackend):
        def build(
            self, spec: TableRunSpec, report: ReportActivity, blobs: BlobFetcher
        ) -> tuple[Compute, str]:
            compute, fingerprint = super().build(spec, report, blobs)
            return (wrap(compute) if wrap else compute), fingerprint

    return WorkerRole(Backend(DeviceConfig(select=device, tune=False)), **scope)


class StartTogether:
    """Delays a run's initial weights until ``workers`` have joined, so that each gets work.

    Otherwise a short run may end before a worker that joins a moment later has trained.
    """

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._joined = threading.Event()

    def observe(self, state: dict[str, Any]) -> None:
        """Follow the run's progress; call this with each of its states."""
        if len({*state["workers"], *state["evicted"]}) >= self._workers:
            self._joined.set()

    def wrap(self, compute: Any) -> Any:
        """Make a `Compute` wait; apply this to that of every worker."""
        initial_weights = compute.initial_weights
        calls = itertools.count()

        def delayed(seed: int) -> Any:
            is_test = not next(calls)  # the known-answer test, which precedes the join
            assert is_test or self._joined.wait(60), f"waited for {self._workers} workers to join"
            return initial_weights(seed)

        compute.initial_weights = delayed
        return compute


class Wrapped:
    """A `Compute` that calls ``before`` and ``after`` around training, but not a known-answer test."""

    def __init__(self, inner: Compute, before: Callable[[], None], after: Callable[[], None]):
        self._inner = inner
        self._before = before
        self._after = after

    def release_buffers(self) -> None:
        self._inner.release_buffers()

    def initial_weights(self, seed: int) -> Floats:
        return self._inner.initial_weights(seed)

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        return self._inner.evaluate(weights, start, stop, split)

    def gradient(self, weights: Floats | None, *args: Any) -> StepResult:
        if args[4:] == (MicrobatchInfo(discarded=True),):
            return self._inner.gradient(weights, *args)
        self._before()
        result = self._inner.gradient(weights, *args)
        self._after()
        return result

    def write_weights(self, start: int, values: Floats) -> None:
        cast(LocalCompute, self._inner).write_weights(start, values)

    def read_weights(self, start: int, out: Floats) -> None:
        cast(LocalCompute, self._inner).read_weights(start, out)

    def train_locally(self, steps: LocalSteps) -> StepResult:
        if steps.optimizer_steps == [TEST_STEP]:
            return cast(LocalCompute, self._inner).train_locally(steps)
        self._before()
        result = cast(LocalCompute, self._inner).train_locally(steps)
        self._after()
        return result


class Poisoned(Wrapped):
    """Writes a NaN into each gradient or the local weights; reports it only if ``reports_nan``."""

    def __init__(self, inner: Compute, reports_nan: bool) -> None:
        super().__init__(inner, lambda: None, lambda: None)
        self._reports_nan = reports_nan

    def gradient(self, weights: Floats | None, *args: Any) -> StepResult:
        result = super().gradient(weights, *args)
        args[3][3] = np.nan
        return StepResult(result.examples, result.sums, not self._reports_nan)

    def train_locally(self, steps: LocalSteps) -> StepResult:
        result = super().train_locally(steps)
        self.write_weights(3, np.full(1, np.nan, np.float32))
        return StepResult(result.examples, result.sums, not self._reports_nan)


class Overflowing(Wrapped):
    """Returns finite gradients whose sum overflows float32."""

    def __init__(self, inner: Compute) -> None:
        super().__init__(inner, lambda: None, lambda: None)

    def gradient(self, weights: Floats | None, *args: Any) -> StepResult:
        result = super().gradient(weights, *args)
        args[3][:] = 3e38
        return result
