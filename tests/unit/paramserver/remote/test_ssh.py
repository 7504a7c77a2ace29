"""The parts of the SSH launcher that need no server: the cache, the packages, and a local agent."""

import io
import os
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from paramserver.config import SshConfig
from paramserver.remote.ssh import connection as connections
from paramserver.remote.ssh.cache import MARKER, SoftwareCache
from paramserver.remote.ssh.requirements import find_packages
from paramserver.remote.ssh.wheel import own_wheel, pack
from tests.harness.process import wait_for_exit


def fill(directory: Path, _lock: int) -> None:
    (directory / "content").write_bytes(bytes(100))


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SoftwareCache]:
    monkeypatch.setattr(os, "sync", lambda: None)  # it would wait for all other tests' files
    with closing(SoftwareCache(tmp_path, 150)) as opened:
        yield opened


@pytest.mark.parametrize("remains", ["half", MARKER])
def test_interrupted_entry_is_built_again_once(
    cache: SoftwareCache, tmp_path: Path, remains: str
) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / remains).touch()
    assert sorted(os.listdir(cache.use("a", fill))) == [MARKER, "content"]
    cache.use("a", lambda *_: pytest.fail("a complete entry was built again"))


def test_oldest_entries_are_evicted_unless_they_are_in_use(
    cache: SoftwareCache, tmp_path: Path
) -> None:
    os.utime(cache.use("used", fill) / MARKER, (1, 1))
    (tmp_path / "interrupted").mkdir()
    with closing(SoftwareCache(tmp_path, 150)) as other:
        os.utime(other.use("old", fill) / MARKER, (2, 2))
        other.use("new", fill)
    other.evict()
    assert {path.name for path in tmp_path.iterdir() if path.is_dir()} == {"used", "new"}


def test_wheel_has_the_kernels_and_depends_on_neither_time_nor_bytecode() -> None:
    with zipfile.ZipFile(io.BytesIO(pack(own_wheel().files))) as wheel:
        assert "paramserver_kernels/cl/common.cl" in wheel.namelist()
        assert not [name for name in wheel.namelist() if name.endswith(".pyc")]
        assert {info.date_time[0] for info in wheel.infolist()} == {1980}


def test_hosts_install_what_the_script_imports_in_the_drivers_versions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {
        "train.py": "import os, private_module\nfrom own import model",
        "own/model.py": "from .layers import Layer",
        "own/layers.py": "def build():\n    import flame_module.nn",
        "unrelated.py": "import huge_module",
        "site/private-1.dist-info/direct_url.json": "{}",
    }
    for name in ("flame", "algebra", "cuda", "huge", "private"):
        files[f"site/{name}-1.dist-info/METADATA"] = f"Name: {name}\nVersion: 1+cpu\n"
        files[f"site/{name}-1.dist-info/RECORD"] = f"{name}_module/__init__.py,,\n"
    for needed in ("algebra>=1", "cuda==1", "huge; extra == 'all'"):
        files["site/flame-1.dist-info/METADATA"] += f"Requires-Dist: {needed}\n"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path / "site")
    packages = find_packages(SshConfig(packages=["rich==14"]), tmp_path / "train.py", [])
    assert [name for name in packages.requirements if name.isalpha()] == ["flame"]
    assert packages.versions["flame"] == packages.versions["algebra"] == "1"
    assert packages.versions.keys() & {"numpy", "cuda", "huge", "private", "rich"} == {"numpy"}
    assert "lack private" in capsys.readouterr().err


@pytest.mark.parametrize("loss", ["closed", "silent"])
def test_agent_without_its_driver_kills_all_that_must_not_outlive_it(
    loss: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.mkfifo(tmp_path / "processes")
    (tmp_path / "paramserver/remote").mkdir(parents=True)
    (tmp_path / "paramserver/__init__.py").touch()
    (tmp_path / "paramserver/remote/daemon.py").write_text(
        "import os, pathlib, subprocess\n"
        "child = subprocess.Popen(['sleep', '100'], start_new_session=True)\n"
        f"pipe = pathlib.Path('{tmp_path}/processes')\n"
        "pathlib.Path('daemon.lock').write_text('1')\n"
        "pipe.write_text(f'{os.getppid()} {os.getpid()} {child.pid}')\n"
        "child.wait()"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(connections, "MIN_SILENCE", 3.0)
    timeout = 0 if loss == "silent" else 100
    with connections.log_in("localhost", SshConfig(), timeout, threading.Event()) as agent:
        agent.send("daemon", run="run", host="localhost", job="", outlives=False)
        agent.wait_for("listening")
        processes = list(map(int, (tmp_path / "processes").read_text().split()))
        if loss == "closed":
            agent.close()
        assert wait_for_exit(processes, 30) == []


def test_slow_login_to_a_host_without_python_gets_one_from_uv(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = {
        "ssh": '[ "$1" = -G ] && echo connecttimeout 90 || exec /bin/sh',
        "uv": f'[ "$2" = install ] && : >"$0.done"; [ -e "$0.done" ] && echo {sys.executable}',
        "sleep": "",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(connections, "LOGIN_TIMEOUT", 0.0)  # which leaves the user's 90 s
    with connections.log_in("box", SshConfig(), 100, threading.Event()):
        assert (tmp_path / "uv.done").exists()


def test_host_prefers_the_drivers_python_even_if_only_uv_knows_it(tmp_path: Path) -> None:
    programs = {
        "python3": "echo the default",
        "managed": "echo managed",
        "uv": f'[ "$5" = {connections.OWN_PYTHON} ] && echo {tmp_path}/managed',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    command = ["/bin/sh", "-c", connections.login_script(None)]
    variables = {"PATH": str(tmp_path), "HOME": str(tmp_path)}
    assert subprocess.check_output(command, env=variables) == b"managed\n"
    (tmp_path / "uv").unlink()
    assert subprocess.check_output(command, env=variables) == b"the default\n"


def test_a_login_takes_its_forwarding_out_of_a_shared_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ssh").write_text(
        '#!/bin/sh\ncase "$*" in -G*) echo controlpath /master;; '
        '*"-O cancel"*) echo "$*" >"$0.cancelled";; *) exec /bin/sh;; esac\n'
    )
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    cancelled = tmp_path / "ssh.cancelled"
    config = SshConfig(python=sys.executable)
    with connections.log_in("box", config, 100, threading.Event(), ["-L", "1:a:2"]):
        assert not cancelled.exists()
    assert cancelled.read_text() == "-F /dev/null -S /master -O cancel -L 1:a:2 -- box\n"
