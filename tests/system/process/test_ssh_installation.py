"""A local agent installs a small project with the real uv and the real pip, without a network."""

import hashlib
import shutil
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.config import SshConfig
from paramserver.errors import NotReady
from paramserver.launch import Packages
from paramserver.remote import find_packages, prepare_host
from paramserver.remote.ssh.connection import OWN_PYTHON, log_in
from paramserver.remote.ssh.wheel import own_wheel, pack

DAEMON = b"""
import sys
from importlib.metadata import version
sys.exit(" ".join(map(version, ["own", "hashed", "vendored", "locked"])))
"""
"""Stands in for the daemon, whose dependencies are not installed, and reports what it can import."""


def write_wheel(
    directory: Path, name: str, version: int, metadata: str = "Requires-Dist: locked"
) -> str:
    """Write a wheel with a further line of ``metadata``, and return its hash."""
    files = {
        "METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{metadata}\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }
    content = pack({f"{name}-{version}.dist-info/{one}": files[one].encode() for one in files})
    directory.mkdir(exist_ok=True)
    (directory / f"{name}-{version}-py3-none-any.whl").write_bytes(content)
    return hashlib.sha256(content).hexdigest()


def install(packages: Packages) -> list[str]:
    """Prepare a host, check what its daemon sees, and return the lines of progress."""
    lines: list[str] = []
    with log_in("localhost", SshConfig(), 100, threading.Event()) as agent:
        agent.prepare(packages, SshConfig(), lines.append)
        agent.send("daemon", run="run-1", host="localhost", job="", outlives=False)
        assert agent.wait_for("exited")["output"].splitlines()[-1] == "1 2 3 4"
    return lines


# The tests with uv are the cheaper ones.
@pytest.fixture(params=["uv", pytest.param("pip", marks=pytest.mark.long)])
def tool(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The only installer of a host with an empty home. The project is the working directory."""
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "PATH", "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    Path("home").mkdir()
    Path("home/sh").symlink_to("/bin/sh")
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "downloads"))
    if request.param == "uv":
        Path("home/uv").symlink_to(Path(sys.executable).with_name("uv"))
    return request.param


def test_only_what_the_project_pins_is_binding(
    tool: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    index = tmp_path / "index"
    for version in (1, 2):
        write_wheel(index, "flame", version, "Requires-Dist: algebra")
        write_wheel(index, "front", version, f"Requires-Dist: back=={version}")
    write_wheel(index, "back", 2, "")
    write_wheel(index, "algebra", 2, "")
    write_wheel(index, "algebra", 3, "")
    (index / "algebra-3-py3-none-any.whl").rename(index / "algebra-3-py4-none-any.whl")

    write_wheel(tmp_path / "private", "secret", 1, "")
    write_wheel(index, "secret", 2, "")

    def prepare(requirement: str, *constraints: str, **versions: str) -> list[str]:
        """Prepare a host, and return the warnings."""
        packages = Packages((requirement,), versions, constraints, ("--no-index", f"-f {index}"))
        if requirement == "secret":
            lines = ("--no-index", f"-f {tmp_path}/private", requirement)
            packages = replace(packages, restricted=(lines,))
        with log_in("localhost", SshConfig(), 100, threading.Event()) as agent:
            prepare_host("box", agent, SshConfig(), packages, warn=True)
        return [line for line in capsys.readouterr().err.splitlines() if "warning" in line]

    assert prepare("flame", flame="1", algebra="2") == []
    for _ in ("installed", "cached"):
        assert prepare("flame", flame="1", algebra="3") == [
            "warning: box has algebra 2 instead of 3"
        ]
    # The host lacks the older version that an available package needs.
    assert prepare("front", front="1", back="1") == [
        "warning: box has front 2 instead of 1, back 2 instead of 1"
    ]
    # A preference does not take a package from an index that the project forbids for it.
    assert prepare("secret", secret="2") == ["warning: box has secret 1 instead of 2"]
    for pinned in (
        ["algebra==3"],
        ["flame", "algebra==3"],
    ):  # as a requirement, and as in a lock file
        with pytest.raises(NotReady, match=rf"algebra.*versions for Python {OWN_PYTHON}"):
            prepare(*pinned, flame="1", algebra="3")


def test_declared_project_is_installed_once_and_then_needs_none_of_its_files(
    tool: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.remote.ssh.connection.PIECE_BYTES", 16)
    wheel = replace(own_wheel(), files={**own_wheel().files, "paramserver/__init__.py": DAEMON})
    monkeypatch.setattr("paramserver.remote.ssh.connection.own_wheel", lambda: wheel)
    index = tmp_path / "index"
    digest = write_wheel(index, "hashed", 2)
    write_wheel(tmp_path / "vendor", "vendored", 3)
    write_wheel(index, "locked", 4, "")
    write_wheel(index, "locked", 5, "")
    Path("train.py").touch()
    Path("pyproject.toml").write_text('[build-system]\n[project]\nname = "own"\nversion = "1"')
    Path("pylock.toml").write_text('packages = [{ name = "locked", version = "4" }]')
    Path("requirements.txt").write_text(
        f"--no-index\n-f {index}\nhashed==2 --hash=sha256:{digest}\n"
        "vendor/vendored-3-py3-none-any.whl"
    )
    packages = find_packages(SshConfig(), Path("train.py"), [])
    heavy = find_packages(SshConfig(), None, []).requirements
    packages = replace(packages, requirements=tuple({*packages.requirements} - {*heavy}))
    assert f"installing packages with {tool}" in install(packages)

    forged = tuple(line.replace(digest, "0" * 64) for line in packages.restricted[0])
    other = replace(packages, restricted=(forged,))
    with pytest.raises(NotReady, match=r"(?i)hash mismatch|do not match the hashes"):
        install(other)
    shutil.rmtree("vendor")
    assert not [line for line in install(packages) if "waiting" not in line]
    with pytest.raises(NotReady, match=r"vendored-3.*has changed"):
        install(other)
