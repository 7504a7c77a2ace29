"""Processes on one host share the kernel cache, so each kernel is built once."""

from pathlib import Path

import pytest

from paramserver_kernels.device.discovery import devices
from paramserver_kernels.engine.device_info import POCL
from tests.harness.process import run


@pytest.mark.skipif(
    all(info.platform != POCL for info in devices()), reason="PoCL is not installed here"
)
@pytest.mark.long
def test_each_kernel_is_built_once_per_host(tmp_path: Path) -> None:
    cache = tmp_path / "pocl"
    built = []
    for epochs in ("1", "2"):
        done = run(
            *("paramserver", "train", "digits", "--device", "portable"),
            *("--epochs", epochs, "--output", str(tmp_path / epochs)),
            cwd=tmp_path,
            POCL_CACHE_DIR=str(cache),
            XDG_CACHE_HOME=str(tmp_path),
        )
        assert done.returncode == 0, done.stderr
        assert "warning" not in done.stderr
        built.append({path: path.stat().st_mtime_ns for path in cache.rglob("*.so")})
    assert len(built[0]) > 5
    assert built[1] == built[0]
