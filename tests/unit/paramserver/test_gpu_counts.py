"""Which GPUs get a worker. NVIDIA's count even where they have no device files, as in WSL 2."""

from pathlib import Path

import pytest

from paramserver import operating_system
from paramserver.operating_system import find_gpus, gpu_counts

LISTING = (
    "GPU 0: A100 (UUID: GPU-1)\n  MIG 1g.5gb Device 0: (UUID: MIG-1)\nGPU 1: A100 (UUID: GPU-2)"
)


def test_the_drivers_tool_lists_the_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tool = tmp_path / "nvidia-smi"
    tool.write_text(f"#!/bin/sh\necho '{LISTING}'\n")
    tool.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert gpu_counts()["nvidia"] == 2


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ("cpu integrated discrete", ["1"]),
        ("cpu " * 9 + "discrete integrated", ["0"]),
        ("cpu integrated", ["0"]),
    ],
)
def test_an_integrated_radeon_counts_only_if_it_is_alone(
    nodes: str, expected: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number, kind in enumerate(nodes.split()):
        node = f"kfd/kfd/topology/nodes/{number}"
        sensor = "in1_input" if kind == "integrated" else "in0_input"
        files = {
            f"{node}/gpu_id": "0" if kind == "cpu" else "4711",
            f"{node}/properties": f"domain 0\ndrm_render_minor {128 + number}\nhive_id 0",
            f"drm/renderD{128 + number}/device/hwmon/hwmon3/{sensor}": "900",
        }
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(operating_system, "DEVICE_CLASSES", tmp_path)
    monkeypatch.setattr(operating_system, "_count_nvidia_gpus", lambda: 0)
    monkeypatch.setattr("os.environ", {})
    assert find_gpus() == ("HIP_VISIBLE_DEVICES", expected)
