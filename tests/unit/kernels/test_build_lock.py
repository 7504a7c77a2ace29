"""One process at a time builds a kernel, and leaves a mark."""

import fcntl
from pathlib import Path

import pytest

from paramserver_kernels.device import build_lock
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError

CPU = DeviceInfo(0, "Some CPU", "A platform", "cpu", 4, 8 << 30, "1.0")


def test_the_first_builder_leaves_a_mark(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_lock, "kernel_cache_directory", lambda: tmp_path)
    with build_lock.building(CPU, ["text"]):
        (lock,) = tmp_path.glob("*.lock")
        with lock.open("w") as held, pytest.raises(BlockingIOError):
            fcntl.flock(held.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert len(list(tmp_path.glob("*.built"))) == 1
    with build_lock.building(CPU, ["text"]), lock.open("w") as held:
        fcntl.flock(held.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_failed_build_leaves_no_mark(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_lock, "kernel_cache_directory", lambda: tmp_path)
    with pytest.raises(ValueError, match="no"), build_lock.building(CPU, ["text"]):
        raise ValueError("no")
    assert list(tmp_path.glob("*.built")) == []


def test_a_builder_that_hangs_is_not_waited_for_forever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build_lock, "kernel_cache_directory", lambda: tmp_path)
    with build_lock.building(CPU, ["text"]):
        monkeypatch.setattr(build_lock, "BUILD_TIMEOUT", 0.0)
        with (
            pytest.raises(DeviceError, match="another process"),
            build_lock.building(CPU, ["text"]),
        ):
            pytest.fail("built beside the holder of the lock")
