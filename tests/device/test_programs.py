"""Programs whose binaries are kept on disk, because the driver keeps none."""

import hashlib
from pathlib import Path

import pyopencl as cl
import pytest

from paramserver_kernels.device import programs
from paramserver_kernels.device.discovery import found_devices
from tests.device.conftest import FOUND

TEXT = "__kernel void nothing(__global float *x) { x[0] = 0; }"


@pytest.mark.filterwarnings("ignore::pyopencl.CompilerWarning")
@pytest.mark.skipif(not FOUND, reason="no OpenCL device on this host")
def test_a_binary_is_kept_and_made_anew_if_it_is_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(programs, "kernel_cache_directory", lambda: tmp_path)
    monkeypatch.setattr(programs, "has_src_build_cache", lambda device: False)
    monkeypatch.delenv("PYOPENCL_NO_CACHE", raising=False)
    info, device = found_devices()[FOUND[0].index]
    context = cl.Context([device])

    def build() -> Path:
        assert programs.build(context, info, TEXT).kernel_names == "nothing"
        (file,) = tmp_path.iterdir()
        return file

    file = build()
    number, whole = file.stat().st_ino, file.read_bytes()
    assert build().stat().st_ino == number
    refused = b"no program"
    for damaged in (whole[:-1], b"", hashlib.sha256(refused).digest() + refused):
        file.write_bytes(damaged)
        build()
        assert len(file.read_bytes()) == len(whole)
