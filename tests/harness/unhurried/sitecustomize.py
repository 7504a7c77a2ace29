"""Make a worker rest after each gradient, so that a run that a test only watches leaves it the cores.

Python imports this at its start where the folder is in PYTHONPATH.
"""

import importlib.abc
import importlib.machinery
import sys
import time
from collections.abc import Sequence
from types import ModuleType
from typing import Any

WATCHED = "nodes.worker.compute"
REST = 0.005


class Unhurried(importlib.abc.MetaPathFinder):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name != WATCHED:
            return None
        sys.meta_path.remove(self)
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        assert spec is not None
        assert spec.loader is not None
        run = spec.loader.exec_module

        def run_and_change(module: ModuleType) -> None:
            run(module)
            gradient = module.ModelCompute.gradient

            def and_rest(*arguments: Any) -> Any:
                found = gradient(*arguments)
                time.sleep(REST)
                return found

            module.ModelCompute.gradient = and_rest

        spec.loader.exec_module = run_and_change  # type: ignore[method-assign]
        return spec


sys.meta_path.insert(0, Unhurried())
