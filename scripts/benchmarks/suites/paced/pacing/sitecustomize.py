"""Makes the workers of built-in models compute, and then wait until their pace allows a result.

Python imports this module at startup if its directory is in PYTHONPATH. A call lasts at least
``$BENCH_EXAMPLE_SECONDS`` for each example. It appends a line to the file ``$BENCH_PACE_LOG``, with its
examples, the seconds that it should have lasted, and those that it did last.
"""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any


def _pace_device(example_seconds: float, log: Path) -> None:
    """Wrap the two methods with which a worker trains."""
    from nodes.builtin.worker.compute import ModelCompute
    from paramserver.training import StepResult

    def paced(method: Callable[..., StepResult]) -> Callable[..., StepResult]:
        def call(*arguments: Any, **options: Any) -> StepResult:
            start = time.monotonic()
            result = method(*arguments, **options)
            due = result.examples * example_seconds
            time.sleep(max(start + due - time.monotonic(), 0.0))
            with log.open("a") as file:
                file.write(f"{result.examples} {due} {time.monotonic() - start}\n")
            return result

        return call

    for name in ("train_locally", "gradient"):
        setattr(ModelCompute, name, paced(getattr(ModelCompute, name)))


if sys.orig_argv[2:4] == ["paramserver", "worker"]:
    _pace_device(float(os.environ["BENCH_EXAMPLE_SECONDS"]), Path(os.environ["BENCH_PACE_LOG"]))
