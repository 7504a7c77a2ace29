"""Processes on one host share the kernel cache, so each kernel is built once."""

import shutil
from pathlib import Path

import pytest

from paramserver_kernels.device.discovery import devices
from paramserver_kernels.engine.device_info import POCL
from tests.harness.process import run

LD = """#!/bin/sh
echo "$PPID" >>"$LINKED"
exec {ld} "$@"
"""


@pytest.mark.skipif(
    all(info.platform != POCL for info in devices()), reason="PoCL is not installed here"
)
@pytest.mark.long
def test_each_kernel_is_built_once_per_host(tmp_path: Path) -> None:
    # PoCL calls the linker once for each kernel that it compiles.
    bin_ = tmp_path / "bin"
    linked = tmp_path / "linked"
    cache = tmp_path / "pocl"
    for directory in (bin_, cache):
        directory.mkdir()
    (bin_ / "ld").write_text(LD.format(ld=shutil.which("ld")))
    (bin_ / "ld").chmod(0o755)
    for epochs in ("1", "2"):
        done = run(
            *("paramserver", "train", "digits", "--device", "portable"),
            *("--epochs", epochs, "--output", str(tmp_path / epochs)),
            cwd=tmp_path,
            PATH=f"{bin_}:/usr/bin:/bin",
            LINKED=str(linked),
            POCL_CACHE_DIR=str(cache),
            XDG_CACHE_HOME=str(tmp_path),
        )
        assert done.returncode == 0, done.stderr
        built = list(cache.rglob("*.so"))
        assert len(built) > 5
        assert len(linked.read_text().splitlines()) == len(built)
