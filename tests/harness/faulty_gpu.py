"""Adds a GPU with a faulty driver to this machine: the first CPU device, running the kernels for GPUs.

The variable `FAULT` selects the fault, which spares the self-test:

- "none": the GPU works.
- "wrong": its exponential function has the base 2, so softmax gives wrong results.
- "build": its compiler rejects every program.
- "hang": its queue never finishes.
"""

import os
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyopencl as cl

from paramserver_kernels.device import discovery, programs, selection
from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.engine.device_info import DeviceInfo

FAULT = "TEST_GPU_FAULT"
NAME = "Faulty GPU"
PREFIXES = {"wrong": "#undef exp\n#define exp(x) exp2(x)\n", "build": "#error not supported\n"}


def python_path(directory: Path) -> str:
    """Return a PYTHONPATH with which every Python process has the GPU."""
    text = "from tests.harness.faulty_gpu import install\ninstall(setattr)\n"
    (directory / "sitecustomize.py").write_text(text)
    return f"{directory}{os.pathsep}{Path(__file__).parents[2]}"


def install(patch: Callable[[Any, str, Any], None]) -> None:
    """Add the GPU to this process as its first device; ``patch`` sets an attribute."""
    find = discovery._opencl_devices
    describe = discovery._describe
    build = programs.build
    finish = DeviceContext.finish

    def fault(info: DeviceInfo) -> str:
        spared = info.name != NAME or sys.argv[0].endswith("self_test.py")
        return "none" if spared else os.environ[FAULT]

    def find_twice() -> list[Any]:
        found = list(find())
        return [next(one for one in found if not discovery.is_inline(one)), *found]

    def describe_as_gpu(index: int, *others: Any) -> DeviceInfo:
        info = describe(index, *others)
        gpu = replace(info, name=NAME, type="gpu", target="", dedicated_memory=True)
        return info if index else gpu

    def faulty_build(context: Any, info: DeviceInfo, text: str) -> Any:
        return build(context, info, PREFIXES.get(fault(info), "") + text)

    def faulty_finish(device: DeviceContext) -> None:
        if fault(device.info) == "hang":
            never = cl.UserEvent(device.context)
            cl.enqueue_marker(device.queue, wait_for=[never]).wait()
        finish(device)

    patch(discovery, "_opencl_devices", find_twice)
    patch(discovery, "_describe", describe_as_gpu)
    patch(selection, "icd_files", lambda: [Path("gpu.icd")])
    patch(programs, "build", faulty_build)
    patch(DeviceContext, "finish", faulty_finish)
