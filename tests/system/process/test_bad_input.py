"""Invalid input gives a one-line error and the right exit code, and leaves no process running."""

from __future__ import annotations

import contextlib
import gzip
import os
import re
import shutil
import socket
import urllib.request
from pathlib import Path

import pytest

from paramserver_kernels.device.discovery import devices
from tests.harness.command import error_line
from tests.harness.process import Running, run

pytestmark = pytest.mark.usefixtures("no_orphans")


def fails(code: int, *arguments: str, cwd: Path, **env: str) -> str:
    """Run a command that must exit with `code`; return its error line, checked against the JSON."""
    return error_line(run("paramserver", *arguments, cwd=cwd, **env), code)


def test_missing_mnist_error_names_both_remedies(tmp_path: Path) -> None:
    empty = tmp_path / "empty"
    empty.mkdir()
    line = fails(
        2,
        *("train", "mnist", "--json", "--device", "numpy"),
        cwd=tmp_path,
        PARAMSERVER_DATA=str(empty),
        XDG_CACHE_HOME=str(tmp_path / "cache"),
    )
    assert "data.path" in line
    assert "PARAMSERVER_DATA" in line
    assert not (tmp_path / "runs").exists(), "a run that never started must leave no files"


@pytest.mark.long
def test_truncated_file_is_reported(tmp_path: Path, data_dir: Path) -> None:
    directory = tmp_path / "mnist"
    shutil.copytree(data_dir / "mnist", directory)
    path = directory / "t10k-images-idx3-ubyte.gz"
    raw = gzip.decompress(path.read_bytes())
    path.chmod(0o600)
    path.write_bytes(gzip.compress(raw[:-1000], 1))
    line = fails(2, "train", "mnist", "--data", str(directory), "--json", cwd=tmp_path)
    assert "t10k-images-idx3-ubyte" in line


@pytest.mark.parametrize(
    "output",
    [
        pytest.param("new/directory", marks=pytest.mark.long),
        pytest.param("kept", marks=pytest.mark.long),
        "not/../kept",
    ],
)
def test_invalid_csv_cell_is_reported_with_its_line(tmp_path: Path, output: str) -> None:
    (tmp_path / "mine.csv").write_text("a,b,label\n1,2,0\n3,inf,1\n")
    (tmp_path / "mine.toml").write_text(
        '[model]\nlayers = [{units = 4}, {}]\n[data]\npath = "mine.csv"\n'
    )
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept" / "notes.txt").touch()
    line = fails(
        2, "train", "mine.toml", "--json", "--device=numpy", "--output", output, cwd=tmp_path
    )
    assert "mine.csv" in line
    assert "3" in line
    assert {path.name for path in tmp_path.iterdir()} == {"kept", "mine.csv", "mine.toml"}
    assert [path.name for path in (tmp_path / "kept").iterdir()] == ["notes.txt"]


def test_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        line = fails(3, "train", "digits", "--set", f"status.port={port}", "--json", cwd=tmp_path)
        assert str(port) in line
        done = run(
            "paramserver", "start", "--embedded", "--listen", f"127.0.0.1:{port}", cwd=tmp_path
        )
        assert done.returncode == 3
        assert f"port {port} of 127.0.0.1 is in use" in done.stderr
        assert "choose another port for --listen" in done.stderr


@pytest.mark.long  # test_devices.py checks the same error
def test_no_device_says_what_to_install(tmp_path: Path) -> None:
    line = fails(3, "train", "digits", "--json", cwd=tmp_path, POCL_DEVICES="none")
    assert "pyopencl[pocl]" in line
    assert "numpy" in line


@pytest.mark.long
def test_worker_with_an_unknown_device_exits_with_code_3(tmp_path: Path) -> None:
    done = run("paramserver", "worker", "--join", "127.0.0.1:1", "--device", "abacus", cwd=tmp_path)
    assert done.returncode == 3
    assert "abacus" in done.stderr


@pytest.mark.skipif(not devices(), reason="no OpenCL device on this host")
def test_device_memory_errors_name_the_setting(tmp_path: Path) -> None:
    line = fails(2, "train", "digits", "--json", "--set", "device.memory=20000", cwd=tmp_path)
    assert "is limited to 20,000 bytes by device.memory = 20000" in line
    line = fails(
        3, *("train", "digits", "--json"), "--set=device.memory=0.5", "--device=numpy", cwd=tmp_path
    )
    assert "device.memory applies only to OpenCL devices" in line


def test_unreachable_join_address_is_reported(tmp_path: Path) -> None:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{nobody.getsockname()[1]}"
        line = fails(
            *(3, "worker", "--join", address, "--device", "numpy", "--set", "cluster.timeout=2"),
            *("--set", "cluster.recovery_timeout=2"),
            cwd=tmp_path,
        )
    assert address in line


def test_peer_survives_a_wrong_secret_and_garbage(tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).write_text(name * 20)
        (tmp_path / name).chmod(0o600)
    arguments = ["start", "--embedded", "--listen", "127.0.0.1:0", "--secret-file", "one"]
    with Running(
        "paramserver", *arguments, "--set", "device.select=numpy", cwd=tmp_path
    ) as running:
        running.wait_until(lambda: "others join" in running.stderr)
        (address,) = re.findall(r"--join (\S+);", running.stderr)
        join = ["worker", "--join", address, "--device", "numpy", "--secret-file"]
        assert "secret" in fails(3, *join, "two", cwd=tmp_path)
        host, port = address.split(":")
        for garbage in (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", os.urandom(4096), b"PS\x01" * 1000):
            with (
                socket.create_connection((host, int(port)), 30) as raw,
                contextlib.suppress(ConnectionResetError),  # if it closes with input unread
            ):
                raw.sendall(garbage)
                while raw.recv(4096):
                    pass
        with Running("paramserver", *join, "one", cwd=tmp_path) as worker:
            worker.wait_until(lambda: "listening on" in worker.stderr)
            worker.process.terminate()
            worker.process.wait(60)
        assert running.process.poll() is None
        running.process.terminate()
        running.process.wait(60)


@pytest.mark.parametrize("command", ["train digits --peers 3", "start --embedded"])
def test_too_low_a_limit_of_open_files_is_named_at_the_start(tmp_path: Path, command: str) -> None:
    few = ("prlimit", "--nofile=48")
    with Running("paramserver", *command.split(), cwd=tmp_path, prefix=few) as running:
        assert running.process.wait(60) == 3
        assert "the limit of open files is 48" in running.stderr.splitlines()[-1]
        assert "Traceback" not in running.stderr


def test_status_page_connections_do_not_exhaust_file_descriptors(tmp_path: Path) -> None:
    start = ("start", "--embedded", "--roles", "none")
    few = ("prlimit", "--nofile=200:200")
    with Running("paramserver", *start, cwd=tmp_path, prefix=few) as running:
        running.wait_until(lambda: "others join" in running.stderr)
        host, page = re.findall(r"http://([\d.]+):(\d+)/", running.stderr)[0]
        address = re.findall(r"--join (\S+);", running.stderr)[0]
        with contextlib.ExitStack() as connections:
            for _ in range(400):
                connections.enter_context(socket.create_connection((host, int(page)), 30))
            done = run("paramserver", "config", "get", "--join", address, cwd=tmp_path)
            assert done.returncode == 0, done.stderr + running.stderr
            assert "has no runs" in done.stderr
            with urllib.request.urlopen(f"http://{host}:{page}/livez", timeout=30) as answer:
                assert answer.read() == b"ok\n"
        running.process.terminate()
        running.process.wait(60)
