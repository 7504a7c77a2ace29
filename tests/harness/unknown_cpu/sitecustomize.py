"""Makes the pip build of PoCL treat this machine's CPU as unknown to LLVM.

Python imports this module at startup if its directory is in PYTHONPATH. LLVM queries the processor
directly, so this overwrites the CPU name in PoCL's memory before the project first reads it.
"""

import ctypes
import importlib.abc
import importlib.machinery
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Any

TARGET_MODULE = "paramserver_kernels.device.pip_pocl"


class UnknownCpuHook(importlib.abc.MetaPathFinder):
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
            detected_cpu: Any = module.detected_cpu

            def mask_cpu(device: Any) -> str:
                result: str = detected_cpu(device)
                if "PoCL 3.0-rc2" in device.platform.version:
                    field = ctypes.cast(
                        device.int_ptr + module.CPU_NAME_OFFSET, ctypes.POINTER(ctypes.c_char_p)
                    )
                    if field[0] == result.encode():
                        field[0] = b"generic"
                return result

            module.detected_cpu = mask_cpu  # type: ignore[attr-defined]

        spec.loader.exec_module = run_and_patch  # type: ignore[method-assign]
        return spec


sys.meta_path.insert(0, UnknownCpuHook())
