"""Makes the workers of built-in models wait instead of computing their gradients.

Python imports this module at startup if its directory is in PYTHONPATH. A gradient takes
``$BENCH_EXAMPLE_SECONDS`` for each example, and none of that time overlaps with its transfer.
"""

import functools
import os
import sys
import time


def _emulate_device(example_seconds: float) -> None:
    from nodes.builtin.learning.compute import ModelCompute
    from paramserver.base.arrays import Floats
    from paramserver.training import FULL_BATCH, MicrobatchInfo, StepResult
    from scripts.benchmarks.harness.gradients import SyntheticGradients

    gradients = functools.cache(SyntheticGradients)

    def gradient(
        self: ModelCompute,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        if info.transfers is not None and weights is not None:
            info.transfers.wait_for_weights(0, len(weights))
        examples = stop - start
        end = time.monotonic() + examples * example_seconds
        out[:] = gradients(len(out)).sum(epoch + start, range(examples))
        time.sleep(max(end - time.monotonic(), 0.0))
        return StepResult(examples, {"loss": float(examples)})

    ModelCompute.gradient = gradient  # type: ignore[method-assign]


if "worker" in sys.orig_argv:
    _emulate_device(float(os.environ["BENCH_EXAMPLE_SECONDS"]))
