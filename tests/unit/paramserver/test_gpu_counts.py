"""NVIDIA's GPUs are counted even where they have no device files, as in WSL 2."""

from pathlib import Path

import pytest

from paramserver.operating_system import gpu_counts

LISTING = (
    "GPU 0: A100 (UUID: GPU-1)\n  MIG 1g.5gb Device 0: (UUID: MIG-1)\nGPU 1: A100 (UUID: GPU-2)"
)


def test_the_drivers_tool_lists_the_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tool = tmp_path / "nvidia-smi"
    tool.write_text(f"#!/bin/sh\necho '{LISTING}'\n")
    tool.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert gpu_counts()["nvidia"] == 2
