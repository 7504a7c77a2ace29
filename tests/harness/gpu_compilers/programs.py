"""Collects the programs that an engine builds on a GPU."""

from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any
from unittest import mock

from paramserver_kernels import verify
from paramserver_kernels.device import programs
from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.device.self_test import run_self_test
from paramserver_kernels.engine.optimizer import OPTIMIZERS, OptimizerSpec
from paramserver_kernels.errors import DeviceError, NotFinite
from paramserver_kernels.opencl.engine import OpenCLEngine


def gpu_programs() -> dict[str, set[str]]:
    """Return the source of every program for GPUs, with the names of the kernels that are used from it.

    The first OpenCL device poses as a GPU and goes through `verify.CHECKS`, which has a case for every
    operation. Its driver neither compiles nor launches anything, so the results are meaningless.
    """
    found: dict[str, set[str]] = {}

    def note(kernel: Any) -> None:
        found.setdefault(kernel._program, set()).add(kernel._name)

    info = replace(devices()[0], type="gpu")
    with (
        mock.patch.object(programs, "build", lambda context, info, text: text),
        mock.patch.object(DeviceContext, "build_lock", return_value=nullcontext()),
        mock.patch.object(Kernel, "_create", note),
        mock.patch.object(Kernel, "__call__"),
    ):
        engine = OpenCLEngine(info)
        for name in verify.CHECKS:
            with suppress(NotFinite):  # a codec reads its uninitialized output
                verify.check(engine, name)
        for name in OPTIMIZERS:
            engine.optimizer(OptimizerSpec(name, l1=0.1))
        engine.close()
        with suppress(DeviceError):  # it finds a wrong result
            run_self_test(info)
    return found
