"""Discovery of local runs by the same user's other commands."""

import json
import os
import signal
import stat
from pathlib import Path

import pytest

from paramserver.errors import NotReady, UserError
from paramserver.launch.local_runs import find_local_run, register_local_run
from tests.harness.process import ROOT, WITHOUT_LINUX, Running, uses_memfd


@pytest.fixture(autouse=True)
def _no_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", "")
    monkeypatch.setenv("HOME", "/")
    monkeypatch.setenv("TMPDIR", str(tmp_path))


def test_a_run_is_found_without_a_home(tmp_path: Path) -> None:
    with pytest.raises(NotReady, match="no local run"):
        find_local_run(None)
    with register_local_run("one", "cluster", "127.0.0.1:1", b"secret"):
        assert find_local_run(None) == find_local_run("one")
        assert find_local_run(None).secret == b"secret".hex()
        assert (tmp_path / f"paramserver-{os.geteuid()}").lstat().st_mode & 0o777 == 0o700
        with (
            register_local_run("two", "cluster", "127.0.0.1:2", b"secret"),
            pytest.raises(UserError, match="several local runs"),
        ):
            find_local_run(None)
    assert list(tmp_path.rglob("*.json")) == []


LAUNCHER = """
import time
from paramserver.launch.local_runs import register_local_run
with register_local_run("one", "cluster", "127.0.0.1:1", b"a secret"):
    time.sleep(60)
"""


@pytest.mark.parametrize("is_linux", [True, False])
def test_secret_is_not_on_disk_and_disappears_with_the_launcher(
    tmp_path: Path, is_linux: bool
) -> None:
    module = tmp_path / "module"
    module.mkdir()
    (module / "launcher.py").write_text(LAUNCHER)
    path = f"{ROOT if is_linux else WITHOUT_LINUX['PYTHONPATH']}:{module}"
    with Running("launcher", cwd=tmp_path, PYTHONPATH=path) as launcher:
        launcher.wait_until(lambda: any(tmp_path.rglob("*.json")))
        assert find_local_run("one").secret == b"a secret".hex()
        (file,) = tmp_path.rglob("*.json")
        assert b"a secret".hex() not in file.read_text()
        published = Path(json.loads(file.read_text())["path"])
        assert uses_memfd(launcher.process.pid) == is_linux
        assert is_linux or published.stat().st_mode == stat.S_IFSOCK | 0o600
        launcher.signal(signal.SIGKILL)
        launcher.process.wait()
    with pytest.raises(NotReady, match="no local run"):
        find_local_run("one")
    assert not file.exists()
    assert not published.exists()


def test_registration_tolerates_an_unwritable_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", "/proc/nothing")
    with (
        register_local_run("one", "cluster", "127.0.0.1:1", b"secret"),
        pytest.raises(NotReady, match="no local run in progress"),
    ):
        find_local_run(None)


def test_world_writable_state_directory_is_ignored(tmp_path: Path) -> None:
    with register_local_run("one", "cluster", "127.0.0.1:1", b"secret"):
        private = tmp_path / f"paramserver-{os.geteuid()}"
        private.chmod(0o777)
        with pytest.raises(NotReady, match="no local run"):
            find_local_run("one")
        private.chmod(0o700)
