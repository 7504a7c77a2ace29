"""Oclgrind detects known bugs, so a clean run of our kernels is meaningful."""

import pytest

from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.device.selection import select_device

FAULTY = """
__kernel void past_the_end(__global float *a) { a[get_global_id(0)] = 1; }
__kernel void one_place(__global float *a) { a[0] = get_global_id(0); }
"""


@pytest.mark.long
@pytest.mark.skipif(
    all(info.platform != "Oclgrind" for info in devices()), reason="not under Oclgrind"
)
@pytest.mark.parametrize(
    ("name", "report"), [("past_the_end", "Invalid write"), ("one_place", "data race")]
)
def test_known_bug_is_reported(name: str, report: str, capfd: pytest.CaptureFixture[str]) -> None:
    device = DeviceContext(select_device())
    kernel = Kernel(device, device.build(FAULTY), name, (None,))
    kernel((8,), (1,), device.buffer(16))
    device.close()
    assert report in capfd.readouterr().err
