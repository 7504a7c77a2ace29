"""The engines on which the tests of whole models run."""

from contextlib import AbstractContextManager
from dataclasses import replace
from unittest import mock

import pytest

from paramserver_kernels.device.discovery import devices
from paramserver_kernels.engine.device_info import DeviceInfo

OPENCL = [pytest.param(str(info.index), marks=pytest.mark.system) for info in devices()]
"""Selections of the OpenCL devices, for the system tier: every model shape compiles its own kernels.

In the default tier, tests/device compares each kernel with NumPy, and tests/end_to_end trains on one.
"""
ENGINES = ["numpy", *OPENCL]

ONE_QUEUE = "without the inline queue"


def as_gpu(info: DeviceInfo) -> DeviceInfo:
    """Make a CPU device pose as a GPU with its own memory, so that it runs the code for GPUs."""
    return replace(info, type="gpu", dedicated_memory=True)


def without_inline_queue() -> AbstractContextManager[object]:
    """Return a context in which PoCL's devices are opened with only their multithreaded queue.

    PoCL compiles every kernel once for each queue, and compiling is most of what a kernel's test costs.
    """
    return mock.patch("paramserver_kernels.device.device.inline_device", return_value=None)
