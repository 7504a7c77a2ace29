"""`paramserver doctor` end to end, on healthy and broken machines, and its probe processes."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from paramserver.errors import NotReady
from paramserver.monitor.doctor.checks import devices as device_checks
from paramserver.monitor.doctor.checks import network
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.probe_process import start_probe
from paramserver.monitor.doctor.report import REPORT_FILE, write_report
from paramserver_kernels.device.discovery import devices, pocl_wheel_unavailable
from paramserver_kernels.verify import CHECKS
from tests.harness import faulty_gpu
from tests.harness.process import ROOT, Running, children_of, run, wait_for_exit
from tests.unit.kernels.test_selection import CPU, GPU

pytestmark = pytest.mark.usefixtures("no_orphans")

SECTIONS = ["Versions", "Name conflicts", "Ports", "Loopback network", "Devices"]


def module(folder: Path, name: str, text: str) -> str:
    """Write a module and return a PYTHONPATH on which it comes first."""
    path = folder / "modules" / f"{name}.py"
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return f"{path.parent}{os.pathsep}{ROOT}"


def section(output: str, title: str) -> list[str]:
    """Return the lines of one section of the doctor's report."""
    lines = output.splitlines()
    start = next(index for index, line in enumerate(lines) if line.startswith(title)) + 1
    return lines[start : lines.index("", start)]


def joined(lines: list[str]) -> str:
    """Return wrapped lines as one."""
    return " ".join(" ".join(lines).split())


# The command


@pytest.mark.skipif(not devices(), reason="no OpenCL device on this host")
def test_healthy_machine_passes_all_checks(tmp_path: Path) -> None:
    done = run("paramserver", "doctor", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    found = [line for line in done.stdout.splitlines() if line and not line.startswith(" ")]
    assert [line.partition(" (")[0] for line in found] == [*SECTIONS, "No problems found."]
    (network,) = section(done.stdout, "Loopback network")
    assert "GB/s" in network
    lines = section(done.stdout, "Devices")
    assert [line for line in lines if line.startswith("  ok       0: ")]
    families = {line.split()[0] for line in lines if line[2:3].strip()}
    assert {"launch", "matmul", "elementwise", "loss", "optimizer"} <= families
    assert lines.count("  ok       results match numpy") == len(devices())


@pytest.mark.parametrize("device", ["numpy", pytest.param("cpu", marks=pytest.mark.long)])
def test_report_has_every_check(tmp_path: Path, device: str) -> None:
    done = run("paramserver", "doctor", "--report", "--device", device, cwd=tmp_path, seconds=600)
    assert (done.returncode, done.stderr) == (0, "")
    assert f"10 of {len(CHECKS)} checks done" in done.stdout
    (record,) = json.loads((tmp_path / REPORT_FILE).read_text())["devices"]
    assert (list(record["errors"]), record["wrong"], record["failure"]) == (list(CHECKS), {}, "")
    assert {"matmul", "conv", "attention"} <= {one.split()[0] for one in record["measurements"]}


@pytest.mark.skipif(not devices(), reason="no OpenCL device on this host")
async def test_report_quotes_a_compiler_without_its_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", faulty_gpu.python_path(tmp_path))
    monkeypatch.setenv(faulty_gpu.FAULT, "build")
    assert await write_report(Findings(print), faulty_gpu.NAME) == 3
    text = (tmp_path / REPORT_FILE).read_text()
    assert "not supported" in json.loads(text)["devices"][0]["failure"]
    assert "/" not in text


async def test_a_mistyped_device_keeps_an_earlier_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / REPORT_FILE).write_text("earlier")
    assert await write_report(Findings(print), "abacus") == 3
    assert (tmp_path / REPORT_FILE).read_text() == "earlier"


async def test_one_device_can_be_chosen() -> None:
    printed: list[str] = []
    await device_checks.check_devices(Findings(printed.append), "numpy")
    assert [line for line in printed if "ok       numpy " in line]


@pytest.mark.long
@pytest.mark.skipif(pocl_wheel_unavailable(), reason="pip has no PoCL for this platform")
def test_missing_device_is_reported(tmp_path: Path) -> None:
    done = run("paramserver", "doctor", "--device", "abacus", cwd=tmp_path, PATH=str(tmp_path))
    assert done.returncode == 3
    lines = section(done.stdout, "Devices")
    assert lines[0].startswith("  problem  ")
    assert "device.select = 'abacus' matches no device" in joined(lines)


@pytest.mark.skipif(
    pocl_wheel_unavailable(), reason="a missing OpenCL device is not a problem here"
)
def test_missing_device_suggests_an_install_command(tmp_path: Path) -> None:
    text = "class Error(Exception): pass\ndef get_platforms(): raise Error('none')\n"
    done = run(
        "paramserver",
        "doctor",
        cwd=tmp_path,
        PYTHONPATH=module(tmp_path, "pyopencl", text),
        OCL_ICD_VENDORS=str(tmp_path),
    )
    assert done.returncode == 3
    assert section(done.stdout, "Devices") == ["  problem  no OpenCL device found"]
    fix = done.stdout.splitlines()[-1]
    assert "pip install" in fix
    assert f"OCL_ICD_VENDORS is '{tmp_path}'" in fix


@pytest.mark.parametrize(
    "number",
    [
        signal.SIGKILL,
        pytest.param(signal.SIGTERM, marks=pytest.mark.long),
        pytest.param(signal.SIGINT, marks=pytest.mark.long),
    ],
)
def test_probes_exit_with_the_doctor(tmp_path: Path, number: signal.Signals) -> None:
    pids: list[int] = []

    def has_probes() -> bool:
        pids.extend(children_of(doctor.process.pid))
        return bool(pids)

    with Running("paramserver", "doctor", cwd=tmp_path) as doctor:
        doctor.wait_until(has_probes)
        doctor.signal(number)
        doctor.process.wait(60)
        assert wait_for_exit(pids, 30.0) == []
        assert "Traceback" not in doctor.stderr


# Drivers that fail


async def test_driver_crash_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "import os, sys\nprint('cannot find -lgcc', file=sys.stderr, flush=True)\nos.abort()\n"
    monkeypatch.setenv("PYTHONPATH", module(tmp_path, "pyopencl", text))
    findings = Findings(lambda _: None)
    await device_checks.check_devices(findings, None)
    (problem,) = findings.problems
    assert "SIGABRT: cannot find -lgcc" in problem.what
    assert "OCL_ICD_VENDORS" in problem.fix


async def test_hanging_driver_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "import threading\nthreading.Event().wait()\n"
    monkeypatch.setenv("PYTHONPATH", module(tmp_path, "pyopencl", text))
    monkeypatch.setattr(device_checks, "DISCOVERY_TIMEOUT", 0.5)
    with pytest.raises(NotReady, match=r"timed out after 0\.5 s"):
        await device_checks.find_devices()


async def test_what_was_measured_before_a_crash_is_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = (
        "import os\nfrom paramserver.monitor.doctor.probe_process import ProbeChannel\n"
        "channel = ProbeChannel()\n"
        "measurement = {'family': 'matmul', 'case': 'nn/1x1x1', 'value': 12.5, 'unit': 'GFLOP/s'}\n"
        "channel.send(measurement=measurement)\nchannel.send(checking='lstm')\n"
        "print('drivers talk')\nos.abort()\n"
    )
    monkeypatch.setenv("PYTHONPATH", module(tmp_path, "half", text))
    monkeypatch.setattr(device_checks, "PROBE_MODULE", "half")
    printed: list[str] = []
    findings = Findings(printed.append)
    await device_checks.check_devices(findings, "gpu")
    assert [line for line in printed if line.split() == ["matmul", "nn/1x1x1", "12.5"]]
    (problem,) = findings.problems
    assert problem.what.startswith("--device gpu failed in lstm: the process was killed by SIGABRT")


async def test_a_report_with_a_crashed_gpu_has_a_problem_although_the_cpu_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = (
        "import os, sys\nfrom paramserver.monitor.doctor.probe_process import ProbeChannel\n"
        "channel = ProbeChannel()\n"
        "if sys.argv[1] == '1':\n    channel.send(checking='attention')\n    os.abort()\n"
        "channel.send(end=True, chosen='the GPU')\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", module(tmp_path, "crash", text))
    monkeypatch.setattr(device_checks, "PROBE_MODULE", "crash")
    monkeypatch.setattr(device_checks, "find_devices", AsyncMock(return_value=[CPU, GPU]))
    assert await write_report(Findings(print), None) == 3
    (problem,) = json.loads((tmp_path / REPORT_FILE).read_text())["problems"]
    assert problem.startswith(f"device {GPU} failed in attention")


async def test_probe_that_does_not_exit_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "import threading\nprint('{}', flush=True)\nthreading.Event().wait()\n"
    monkeypatch.setenv("PYTHONPATH", module(tmp_path, "stays", text))
    async with start_probe("stays", timeout=60.0) as probe:
        assert await probe.receive() == {}
        pid = probe.pid
    assert wait_for_exit([pid], 0.0) == []


# The network benchmark


async def test_network_benchmark_returns_timings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    lines: list[str] = []
    await network.check_network(Findings(lines.append))
    assert re.match(r" +ok +[\d.]+ µs per round trip, [\d.]+ GB/s", lines[0]), lines


@pytest.mark.parametrize("text", ["import sys\nsys.exit('no socket')\n", "input()\n"])
async def test_failed_network_benchmark_is_a_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setenv("PYTHONPATH", module(tmp_path, "broken", text))
    monkeypatch.setattr(network, "PROBE_MODULE", "broken")
    monkeypatch.setattr(network, "TIMEOUT", 1.0)
    findings = Findings(lambda _: None)
    await network.check_network(findings)
    (problem,) = findings.problems
    assert "the network benchmark" in problem.what
    assert sys.executable not in problem.what
