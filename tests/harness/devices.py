"""The engines on which the tests of whole models run."""

import pytest

from paramserver_kernels.device.discovery import devices

OPENCL = [pytest.param(str(info.index), marks=pytest.mark.system) for info in devices()]
"""Selections of the OpenCL devices, for the system tier: every model shape compiles its own kernels.

In the default tier, tests/device compares each kernel with NumPy, and tests/end_to_end trains on one.
"""
ENGINES = ["numpy", *OPENCL]
