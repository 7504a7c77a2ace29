"""The on-disk program cache, used for drivers that have none of their own."""

import hashlib
from pathlib import Path

import pyopencl as cl
import pytest

from paramserver_kernels.device import programs
from paramserver_kernels.device.discovery import enumerate_devices
from tests.device.conftest import DEVICES

TEXT = "__kernel void nothing(__global float *x) { x[0] = 0; }"


@pytest.mark.filterwarnings("ignore::pyopencl.CompilerWarning")
@pytest.mark.skipif(not DEVICES, reason="no OpenCL device on this host")
def test_binary_is_cached_and_rebuilt_if_corrupt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(programs, "kernel_cache_directory", lambda: tmp_path)
    monkeypatch.setattr(programs, "has_src_build_cache", lambda device: False)
    monkeypatch.delenv("PYOPENCL_NO_CACHE", raising=False)
    info, device = enumerate_devices()[DEVICES[0].index]
    context = cl.Context([device])

    def build() -> Path:
        assert programs.build(context, info, TEXT).kernel_names == "nothing"
        (file,) = tmp_path.iterdir()
        return file

    file = build()
    number, whole = file.stat().st_ino, file.read_bytes()
    assert build().stat().st_ino == number
    invalid = b"no program"
    for corrupt in (whole[:-1], b"", hashlib.sha256(invalid).digest() + invalid):
        file.write_bytes(corrupt)
        build()
        assert len(file.read_bytes()) == len(whole)
