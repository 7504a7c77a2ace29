"""Host requirements of a device, and its per-buffer memory limit."""

from types import SimpleNamespace

import pytest

from paramserver_kernels.device import device, discovery
from paramserver_kernels.device.memory import DeviceMemory
from paramserver_kernels.engine.device_info import NVIDIA, POCL, DeviceInfo
from paramserver_kernels.errors import DeviceError


def test_missing_linker_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    found = [entry for entry in discovery.devices() if entry.platform == POCL]
    if not found:
        pytest.skip("PoCL is not installed here")
    monkeypatch.setattr(device.shutil, "which", lambda name: None)
    with pytest.raises(DeviceError, match="apt install binutils"):
        device.DeviceContext(found[0])


@pytest.mark.parametrize(
    ("platform", "max_buffer_size"), [(NVIDIA, 8 << 30), ("A platform", 2 << 30)]
)
def test_nvidia_per_buffer_limit_is_total_memory(platform: str, max_buffer_size: int) -> None:
    info = DeviceInfo(0, "A card", platform, "gpu", 4, 8 << 30, "1.0")
    memory = DeviceMemory(info, None, SimpleNamespace(max_mem_alloc_size=2 << 30))
    assert memory.max_buffer_size == max_buffer_size
