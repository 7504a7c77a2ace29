"""One process at a time compiles a kernel, and writes a marker file afterwards."""

import fcntl
from pathlib import Path

import pytest

from paramserver_kernels.device import build_lock
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError

CPU = DeviceInfo(0, "Some CPU", "A platform", "cpu", 4, 8 << 30, "1.0")


def test_first_build_writes_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_lock, "kernel_cache_directory", lambda: tmp_path)
    with build_lock.build_lock(CPU, ["text"]):
        (lock,) = tmp_path.glob("*.lock")
        with lock.open("w") as held, pytest.raises(BlockingIOError):
            fcntl.flock(held.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert len(list(tmp_path.glob("*.built"))) == 1
    with build_lock.build_lock(CPU, ["text"]), lock.open("w") as held:
        fcntl.flock(held.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_failed_build_writes_no_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_lock, "kernel_cache_directory", lambda: tmp_path)
    with pytest.raises(ValueError, match="no"), build_lock.build_lock(CPU, ["text"]):
        raise ValueError("no")
    assert list(tmp_path.glob("*.built")) == []


def test_waiting_for_hung_build_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_lock, "kernel_cache_directory", lambda: tmp_path)
    with build_lock.build_lock(CPU, ["text"]):
        monkeypatch.setattr(build_lock, "BUILD_TIMEOUT", 0.0)
        with (
            pytest.raises(DeviceError, match="another process"),
            build_lock.build_lock(CPU, ["text"]),
        ):
            pytest.fail("built while another holder had the lock")
