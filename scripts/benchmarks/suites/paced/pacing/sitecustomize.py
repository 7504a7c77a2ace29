"""Makes the workers of built-in models compute, and then wait until their pace allows a result.

Python imports this module at startup if its directory is in PYTHONPATH. A call is due to last
``$BENCH_STEP_SECONDS`` for each step and ``$BENCH_EXAMPLE_SECONDS`` for each example, times the number
in the file ``$BENCH_SLOWDOWN``. It appends a line to the file ``$BENCH_PACE_LOG``, with its examples,
the seconds that were due, and those that it lasted.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from paramserver.training import LocalSteps, StepResult


class Pace:
    """Stretches the calls of one device.

    Args:
        step_seconds: The time for each step, whatever its examples.
        example_seconds: The further time for each example.
        log: The descriptor of the log, which is open for appending.
    """

    def __init__(self, step_seconds: float, example_seconds: float, log: int) -> None:
        self._step_seconds = step_seconds
        self._example_seconds = example_seconds
        self._log = log
        self._late = 0.0

    def finish(self, start: float, steps: int, examples: int, slowdown: float) -> None:
        """Sleep for what remains of a call that began at ``start``, by the monotonic clock."""
        if not examples:
            return
        due = slowdown * (steps * self._step_seconds + examples * self._example_seconds)
        end = start + due - self._late
        time.sleep(max(end - time.monotonic(), 0.0))
        now = time.monotonic()
        # A sleep always ends late, which would cost short calls more than long ones, so the next call
        # makes up for it. A stall of more than a step is not made up for, because the host would then
        # seem faster than it is for a while.
        self._late = min(now - end, due / steps)
        os.write(self._log, f"{examples} {due} {now - start}\n".encode())


def _pace_device(pace: Pace, slowdown_file: int) -> None:
    """Wrap the two methods with which a worker trains, and let it take its device for a GPU."""
    from nodes.builtin.learning.compute import ModelCompute
    from paramserver.client import Spacing
    from paramserver.worker.deltas import trainer

    # A paced host stands for one with its own device, which loses no time to the work of the CPU.
    vars(trainer)["Spacing"] = lambda *arguments, uses_cpu: Spacing(*arguments, uses_cpu=False)

    def wrap(name: str, count_steps: Callable[..., int]) -> None:
        method = getattr(ModelCompute, name)

        def call(compute: ModelCompute, *arguments: Any, **options: Any) -> StepResult:
            start = time.monotonic()
            result: StepResult = method(compute, *arguments, **options)
            slowdown = float(os.pread(slowdown_file, 64, 0))
            pace.finish(start, count_steps(*arguments, **options), result.examples, slowdown)
            return result

        setattr(ModelCompute, name, call)

    def count_batches(steps: LocalSteps) -> int:
        return len(steps.batches)

    wrap("train_locally", count_batches)
    wrap("gradient", lambda *_, **__: 1)


if sys.orig_argv[2:4] == ["paramserver", "worker"]:
    _pace_device(
        Pace(
            float(os.environ["BENCH_STEP_SECONDS"]),
            float(os.environ["BENCH_EXAMPLE_SECONDS"]),
            os.open(os.environ["BENCH_PACE_LOG"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600),
        ),
        os.open(os.environ["BENCH_SLOWDOWN"], os.O_RDONLY),
    )
