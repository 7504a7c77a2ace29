"""Device selection for older CPUs, and with drivers that crash or hang."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from paramserver_kernels.device import probe
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.device.target_cpu import ISA_LEVELS, host_isa_level
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.errors import DeviceError
from tests.harness.process import run

PIP_POCL = next((info for info in devices() if "PoCL 7" in info.software), None)
HOST_LEVEL = host_isa_level()
TARGETS = {"x86-64-v2": "penryn", "x86-64-v3": "haswell", "x86-64-v4": "skylake-avx512"}

needs_pip_pocl = pytest.mark.skipif(PIP_POCL is None, reason="pip's PoCL is not installed here")
needs_level = pytest.mark.skipif(
    HOST_LEVEL is None, reason="this is no x86-64 CPU of level v2 or above"
)


def test_missing_device_is_a_one_line_error_with_code_3(tmp_path: Path) -> None:
    done = run("paramserver", "train", "digits", "--json", cwd=tmp_path, POCL_DEVICES="none")
    if any(info.platform != POCL for info in devices()):
        pytest.skip("this host has a device beside PoCL's")
    assert done.returncode == 3, done.stderr
    lines = [line for line in done.stderr.splitlines() if line.startswith("paramserver:")]
    assert len(lines) == 1
    assert "install" in lines[0]
    assert not (tmp_path / "runs").exists() or not list((tmp_path / "runs").iterdir())


SELF_TEST_SCRIPT = """
import sys
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.device.self_test import run_self_test
info = next(one for one in devices(sys.argv[1]) if "PoCL 7" in one.software)
print(info.target, run_self_test(info))
"""


@needs_pip_pocl
@needs_level
@pytest.mark.long
def test_kernel_cache_is_separate_for_each_isa_level(tmp_path: Path) -> None:
    names = list(ISA_LEVELS)
    levels = names[: names.index(str(HOST_LEVEL)) + 1][-2:]
    widths = {"x86-64-v2": "4", "x86-64-v3": "8", "x86-64-v4": "16"}
    for level in (*levels, *reversed(levels), "native", *levels):
        done = subprocess.run(
            [sys.executable, "-c", SELF_TEST_SCRIPT, level],
            env={
                **{name: of for name, of in os.environ.items() if not name.startswith("POCL_")},
                "POCL_CACHE_DIR": str(tmp_path / "pocl"),
                "XDG_CACHE_HOME": str(tmp_path),
            },
            timeout=60,
            check=False,
            capture_output=True,
            text=True,
        )
        used = HOST_LEVEL if level == "native" else level
        assert done.stdout.split() == [TARGETS[used], widths[used]], done.stderr


OPTIMIZER_SCRIPT = """
import resource, sys
import numpy as np
from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.engine.optimizer import OptimizerSpec, Update
from paramserver_kernels.opencl.optimizer import OptimizerKernel
resource.setrlimit(resource.RLIMIT_DATA, (4 << 30, 4 << 30))  # the compiler may allocate without end
info = next(one for one in devices(sys.argv[1]) if "PoCL 7" in one.software)
device = DeviceContext(info)
weights, gradient, state = (np.full(37, value, np.float32) for value in (3, 4, 0))
update = Update(weights, weights, (state,), gradient, 1.0, 0.5, 1)
OptimizerKernel(device, OptimizerSpec("adagrad")).apply([update], device.finish)
print(info.target, *np.unique(weights))
"""


@needs_pip_pocl
@pytest.mark.parametrize(("level", "width"), [("x86-64-v2", 4), ("x86-64-v3", 8)])
def test_optimizer_runs_for_an_older_cpu(tmp_path: Path, level: str, width: int) -> None:
    if HOST_LEVEL is None or level > HOST_LEVEL:
        pytest.skip(f"this CPU is below {level}")
    done = subprocess.run(
        [sys.executable, "-c", OPTIMIZER_SCRIPT, level],
        env={
            **{name: of for name, of in os.environ.items() if not name.startswith("POCL_")},
            "POCL_MAX_PTHREAD_COUNT": "2",
            "OPENBLAS_NUM_THREADS": "1",
            "XDG_CACHE_HOME": str(tmp_path),
        },
        timeout=120,
        check=False,
        capture_output=True,
        text=True,
    )
    assert done.stdout.split() == [TARGETS[level], "2.5"], done.stderr
    # A built-in with a wider vector hangs only on a host with AVX-512, but its symbol shows on any.
    bitcode = b"".join(path.read_bytes() for path in tmp_path.rglob("program.bc"))
    assert max(map(int, re.findall(rb"_cl_[a-z0-9_]+Dv([0-9]+)_", bitcode))) == width


@pytest.fixture
def cpu(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> DeviceInfo:
    if PIP_POCL is None:
        pytest.skip("pip's PoCL is not installed here")
    monkeypatch.setattr(probe, "kernel_cache_directory", lambda: tmp_path)
    monkeypatch.setenv(
        "POCL_CACHE_DIR", str(tmp_path / os.path.basename(os.environ["POCL_CACHE_DIR"]))
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))  # affects only the child process
    return PIP_POCL


def fake_driver(directory: Path, code: str) -> None:
    (directory / "pyopencl.py").write_text(f"import os, subprocess, threading\n{code}\n")


def test_driver_crash_is_reported_with_its_stderr_and_cached(
    cpu: DeviceInfo, tmp_path: Path
) -> None:
    fake_driver(tmp_path, "os.write(2, b'ld: cannot find -lgcc\\n'); os.abort()")
    found = probe.probe_device(cpu, lambda _: None)
    assert not found.ok
    assert "crashed with SIGABRT" in found.reason
    assert "cannot find -lgcc" in found.reason
    assert "\n" not in found.reason
    (tmp_path / "pyopencl.py").unlink()
    assert probe.probe_device(cpu, lambda _: None) == found  # cached
    assert probe.probe_device(cpu, lambda _: None, found.timestamp) == found
    repaired = probe.probe_device(cpu, lambda _: None, time.time())
    assert repaired.ok
    assert repaired.width in (4, 8, 16)
    fake_driver(tmp_path, "os.abort()")
    assert probe.probe_device(cpu, lambda _: None, time.time()) == repaired  # cached


def test_driver_crash_during_discovery_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe, "kernel_cache_directory", lambda: tmp_path)
    monkeypatch.setenv("OCL_ICD_VENDORS", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))  # affects only the child process
    driver = tmp_path / "pyopencl.py"
    aborts = "import os\nos.write(2, b'LLVM ERROR: twice')\nos.abort()\n"
    driver.write_text(aborts)
    probe.check_drivers(pytest.fail)  # only pip's driver, which is not probed
    (tmp_path / "gpu.icd").touch()
    with pytest.raises(DeviceError, match=r"SIGABRT: LLVM ERROR: twice; .*gpu\.icd.*numpy"):
        select_device("cpu")
    driver.write_text("raise ImportError\n")
    probe.check_drivers(lambda _: None)
    driver.write_text(aborts)
    probe.check_drivers(pytest.fail)  # cached


def test_probe_of_a_hanging_driver_times_out(
    cpu: DeviceInfo, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe, "PROBE_TIMEOUT", 0.5)
    fake_driver(tmp_path, "threading.Event().wait()")
    assert probe.probe_device(cpu, lambda _: None).reason.startswith("timed out after ")


@pytest.mark.long  # the timeout must be long enough for a loaded machine to load the driver
def test_hanging_driver_is_killed_at_the_timeout(
    cpu: DeviceInfo, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe, "PROBE_TIMEOUT", 30.0)
    monkeypatch.setattr(probe, "PROGRESS_DELAY", 0.5)
    fake_driver(tmp_path, f"subprocess.run('echo $$ >{tmp_path}/pid; exec sleep 600', shell=True)")
    messages: list[str] = []
    found = probe.probe_device(cpu, messages.append)
    assert found.reason == "timed out after 30 s"
    assert messages == [f"probing device {cpu.index} (first use only, up to 30 s)"]
    pid = int((tmp_path / "pid").read_text())
    assert not Path(f"/proc/{pid}/cmdline").exists() or "sleep" not in Path(
        f"/proc/{pid}/cmdline"
    ).read_text(errors="replace")


def test_corrupt_probe_cache_is_regenerated(
    cpu: DeviceInfo, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = probe.probe_device(cpu, lambda _: None)
    assert result.ok
    monkeypatch.setattr(probe, "run_child", lambda *_: result)  # each would take a second
    (path,) = tmp_path.glob("*.probe")
    for text in ("", "{", "[]", '{"ok": 1}', '{"ok": true, "width": "x"}', '{"else": 1}'):
        path.write_text(text)
        assert probe.probe_device(cpu, lambda _: None).ok
        assert json.loads(path.read_text())["ok"] is True
