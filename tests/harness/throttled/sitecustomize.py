"""Makes workers sleep after each gradient, so that a run that a test only observes uses little CPU.

Python imports this module at startup if its directory is in PYTHONPATH. `Hold`, in
`tests.harness.process`, sets the environment variables that it reads.
"""

import importlib.abc
import importlib.machinery
import itertools
import os
import sys
import time
from collections.abc import Sequence
from types import ModuleType
from typing import Any

TARGET_MODULE = "nodes.builtin.learning.compute"
SLEEP_SECONDS = 0.005
HELD_SLEEP_SECONDS = 0.25
GRADIENTS = itertools.count()


def sleep_seconds() -> float:
    """Return how long to sleep after the gradient that has just been computed."""
    if "HOLD_FILE" not in os.environ:
        return SLEEP_SECONDS
    if not os.path.exists(os.environ["HOLD_FILE"]):
        return 0.0
    return SLEEP_SECONDS if next(GRADIENTS) < int(os.environ["HOLD_AFTER"]) else HELD_SLEEP_SECONDS


class ThrottleHook(importlib.abc.MetaPathFinder):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name != TARGET_MODULE:
            return None
        sys.meta_path.remove(self)
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        assert spec is not None
        assert spec.loader is not None
        run = spec.loader.exec_module

        def run_and_patch(module: ModuleType) -> None:
            run(module)
            gradient = module.ModelCompute.gradient
            train_locally = module.ModelCompute.train_locally

            def throttled(*arguments: Any) -> Any:
                result = gradient(*arguments)
                time.sleep(sleep_seconds())
                return result

            def throttled_locally(compute: Any, steps: Any) -> Any:
                result = train_locally(compute, steps)
                time.sleep(sum(sleep_seconds() for _ in steps.batches))
                return result

            module.ModelCompute.gradient = throttled
            module.ModelCompute.train_locally = throttled_locally

        spec.loader.exec_module = run_and_patch  # type: ignore[method-assign]
        return spec


sys.meta_path.insert(0, ThrottleHook())
