"""Makes workers sleep after each gradient, so that a run that a test only observes uses little CPU.

Python imports this module at startup if its directory is in PYTHONPATH.
"""

import importlib.abc
import importlib.machinery
import sys
import time
from collections.abc import Sequence
from types import ModuleType
from typing import Any

TARGET_MODULE = "nodes.worker.compute"
SLEEP_SECONDS = 0.005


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

            def throttled(*arguments: Any) -> Any:
                result = gradient(*arguments)
                time.sleep(SLEEP_SECONDS)
                return result

            module.ModelCompute.gradient = throttled

        spec.loader.exec_module = run_and_patch  # type: ignore[method-assign]
        return spec


sys.meta_path.insert(0, ThrottleHook())
