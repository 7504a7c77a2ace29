"""A device's per-buffer memory limit."""

from types import SimpleNamespace

import pytest

from paramserver_kernels.device.memory import DeviceMemory
from paramserver_kernels.engine.device_info import NVIDIA, DeviceInfo


@pytest.mark.parametrize(
    ("platform", "max_buffer_size"), [(NVIDIA, 8 << 30), ("A platform", 2 << 30)]
)
def test_nvidia_per_buffer_limit_is_total_memory(platform: str, max_buffer_size: int) -> None:
    info = DeviceInfo(0, "A card", platform, "gpu", 4, 8 << 30, "1.0")
    memory = DeviceMemory(info, None, SimpleNamespace(max_mem_alloc_size=2 << 30))
    assert memory.max_buffer_size == max_buffer_size
