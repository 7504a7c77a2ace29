"""Unit tests of the doctor's report and of each check."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator, Sequence
from importlib.metadata import PackageNotFoundError
from pathlib import Path
from typing import Any

import pytest

from paramserver.monitor.doctor.checks import devices, names, ports, versions
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.report import redact
from paramserver_kernels import verify
from paramserver_kernels.device.discovery import numpy_device
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.measure import Measurement
from paramserver_kernels.ops.reductions import COLUMN_SUM
from paramserver_kernels.reference.engine import NumpyEngine


@pytest.fixture
def printed() -> list[str]:
    return []


@pytest.fixture
def findings(printed: list[str]) -> Findings:
    return Findings(printed.append)


# The report


def test_exit_code_is_0_without_problems(findings: Findings, printed: list[str]) -> None:
    findings.ok("this")
    findings.note("that")
    assert findings.end() == 0
    assert printed == ["  ok       this", "  note     that", "", "No problems found."]


def test_summary_repeats_problems_with_fixes(findings: Findings, printed: list[str]) -> None:
    findings.problem("no wheel", "buy a wheel")
    findings.problem("no road")
    del printed[:]
    assert findings.end() == 3
    assert printed == ["", "2 problems:", "  1. no wheel", "     buy a wheel", "  2. no road"]


def test_long_texts_are_wrapped_and_commands_are_not(
    printed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    findings = Findings(printed.append)
    command = "apt-get install " + " ".join(["package-with-a-name"] * 5)
    findings.problem("one two three four five six seven eight nine ten", command)
    assert printed == ["  problem  one two three four five six", "           seven eight nine ten"]
    findings.end()
    assert f"     {command}" in printed


def test_measurement_is_in_the_column_of_its_unit() -> None:
    measurements = [
        Measurement("matmul", "nn/1x2x3", 123.456, "GFLOP/s"),
        Measurement("matmul", "nt/1x2x3", 12.3456, "GFLOP/s"),
        Measurement("optimizer", "adam", 0.12345, "GB/s"),
        Measurement("launch", "pipelined", 1.5, "µs"),
    ]
    assert devices.measurement_rows(measurements) == [
        ["family", "case", "GFLOP/s", "GB/s", "µs"],
        ["matmul", "nn/1x2x3", "123", "", ""],
        ["", "nt/1x2x3", "12.3", "", ""],
        ["optimizer", "adam", "", "0.123", ""],
        ["launch", "pipelined", "", "", "1.50"],
    ]


# Versions


def test_all_versions_are_reported(findings: Findings, printed: list[str]) -> None:
    versions.check_versions(findings)
    first = [line.split()[0] for line in printed]
    assert first == ["Python", "paramserver", *versions.REQUIRED, *versions.OPTIONAL]
    assert findings.end() == 0


def test_missing_package_is_reported(
    findings: Findings, printed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def version(name: str) -> str:
        if name in ("aiozk", "uvloop"):
            raise PackageNotFoundError(name)
        return "1.0"

    monkeypatch.setattr(versions, "version", version)
    versions.check_versions(findings)
    assert [one.what for one in findings.problems] == ["not installed: aiozk"]
    assert any(line.split()[:2] == ["uvloop", "-"] for line in printed)


# Names


@pytest.fixture
def tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty directory that is the only entry of PATH."""
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", str(folder))
    return folder


def tool(folder: Path, name: str, text: str = "") -> Path:
    path = folder / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def touch(path: Path) -> None:
    path.parent.mkdir(parents=True)
    path.touch()


def test_conflicting_packages_are_found(tmp_path: Path) -> None:
    for name in ("a/nodes/__init__.py", "b/nodes.py", "c/paramserver/__init__.py"):
        touch(tmp_path / name)
    touch(tmp_path / "c/nodes/__init__.py")
    places = [str(names.INSTALL_ROOT), *(str(tmp_path / folder) for folder in "abcb")]
    assert names.find_conflicts(places) == [
        tmp_path / "a/nodes/__init__.py",
        tmp_path / "b/nodes.py",
        tmp_path / "c/paramserver/__init__.py",
    ]


def test_owning_distribution_is_named(tmp_path: Path) -> None:
    touch(tmp_path / "kernels/__init__.py")
    touch(tmp_path / "others-1.2.dist-info/METADATA")
    (tmp_path / "others-1.2.dist-info/METADATA").write_text("Name: others\nVersion: 1.2\n")
    (tmp_path / "others-1.2.dist-info/RECORD").write_text("kernels/__init__.py,,\n")
    assert names.foreign_owner(tmp_path / "kernels/__init__.py") == "others 1.2"
    touch(tmp_path / "nodes/__init__.py")
    assert names.foreign_owner(tmp_path / "nodes/__init__.py") is None


def test_foreign_node_command_is_only_a_note(
    findings: Findings, printed: list[str], tools: Path
) -> None:
    other = tool(tools, "node", "echo JavaScript")
    names.check_names(findings)
    text = " ".join(" ".join(printed).split())
    assert f"node on PATH is another program, {other}: run" in text
    assert "`paramserver worker` instead" in text
    assert findings.end() == 0


def test_own_node_script_is_recognized(tools: Path, tmp_path: Path) -> None:
    second = tmp_path / "second"
    second.mkdir()
    ours = tool(tools, "node", "from paramserver.__main__ import node")
    other = tool(second, "node")
    assert names.node_commands(f"{tools}:{second}:{tools}") == [ours, other]
    assert names.is_our_script(ours)
    assert not names.is_our_script(other)


# Ports


def test_loopback_ports_work_here() -> None:
    assert ports.check_loopback("127.0.0.1") is None


def test_listening_on_a_foreign_address_fails() -> None:
    problem = ports.check_loopback("192.0.2.1")
    assert problem is not None
    assert problem.startswith("cannot listen: ")


@pytest.fixture
def hanging_resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make DNS lookups block until the test ends."""
    ended = threading.Event()

    def getaddrinfo(*_: object, flags: int = 0, **__: object) -> list[object]:
        if flags & socket.AI_NUMERICHOST:
            raise socket.gaierror
        ended.wait()
        return []

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield
    ended.set()


@pytest.mark.usefixtures("hanging_resolver")
async def test_dns_lookup_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "TIMEOUT", 0.05)
    assert await ports.resolve("localhost") == []


async def test_non_loopback_localhost_is_noted(
    findings: Findings, printed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def resolve(_: str) -> list[str]:
        return ["192.0.2.1"]

    monkeypatch.setattr(ports, "resolve", resolve)
    await ports.check_ports(findings)
    assert any("localhost resolves to 192.0.2.1" in line for line in printed)


# Devices


class FaultyEngine(NumpyEngine):
    """An engine whose column sums are incorrect."""

    def run(
        self, operation: Operation, arrays: Sequence[Array | None], *args: Any, **keys: Any
    ) -> None:
        super().run(operation, arrays, *args, **keys)
        if operation is COLUMN_SUM:
            arrays[-1].data[:] += 1  # type: ignore[union-attr]


def test_incorrect_device_results_are_detected() -> None:
    for engine, wrong in ((NumpyEngine, []), (FaultyEngine, ["column_sum"])):
        record = devices.DeviceRecord()
        for name in verify.BASIC_CHECKS:
            record.add_result(name, verify.check(engine(numpy_device()), name))
        assert list(record.wrong) == wrong


@pytest.mark.parametrize(
    "private",
    [
        *("/home/ada/.cache/k.cl", "'/Users/Ada Lovelace/k.cl'", r"C:\Users\ada", "Ada"),
        *("engine.example.org", "engine", "ada@example.org", "10.1.2.3", "fe80::1", "::1"),
        *("2001:db8:0:1:2:3:4:5", "00:1a:2b:3c:4d:5e"),
        *("token=hf_0123456789", "https://bob:password@example.org/simple", "bob", "box.lab.org"),
    ],
)
def test_a_report_has_no_personal_data(monkeypatch: pytest.MonkeyPatch, private: str) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "engine.example.org")
    monkeypatch.setattr("getpass.getuser", lambda: "ada")
    monkeypatch.setenv("ANY_NAME", "hf_0123456789")
    assert redact(f"llvm::Error: {private} in adam", ["bob@box"]) == "llvm::Error: … in adam"


def test_a_report_numbers_its_hosts() -> None:
    hosts = ["box", "box-2.lab.org", "ssh://bob@10.0.0.7:22"]
    text = f"box-worker-0, box-2-worker-1, 10.0.0.7-22-worker-2 and {hosts[2]}"
    assert redact(text, hosts) == "#1-worker-0, #2-worker-1, #3-worker-2 and #3"


def test_a_report_keeps_the_position_of_a_compiler_error() -> None:
    assert redact("error: /home/ada/k.cl:81:2: no type") == "error: …:81:2: no type"


def test_no_device_hint_mentions_icd_vendors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OCL_ICD_VENDORS", raising=False)
    assert devices.no_device_hint().startswith("install one")
    monkeypatch.setenv("OCL_ICD_VENDORS", "/nowhere")
    assert "OCL_ICD_VENDORS is '/nowhere'" in devices.no_device_hint()
