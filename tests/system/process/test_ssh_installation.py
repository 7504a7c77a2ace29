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
from paramserver.remote import find_packages
from paramserver.remote.ssh.connection import log_in
from paramserver.remote.ssh.wheel import own_wheel, pack

DAEMON = b"""
import sys
from importlib.metadata import version
sys.exit(" ".join(map(version, ["own", "hashed", "vendored", "locked"])))
"""
"""Stands in for the daemon, whose dependencies are not installed, and reports what it can import."""


def write_wheel(directory: Path, name: str, version: int) -> str:
    """Write a wheel that depends on the package "locked", and return its hash."""
    files = {
        "METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }
    if name != "locked":
        files["METADATA"] += "Requires-Dist: locked\n"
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


# The test with uv is the cheaper one.
@pytest.mark.parametrize("tool", ["uv", pytest.param("pip", marks=pytest.mark.long)])
def test_declared_project_is_installed_once_and_then_needs_none_of_its_files(
    tool: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("paramserver.remote.ssh.connection.PIECE_BYTES", 16)
    wheel = replace(own_wheel(), files={**own_wheel().files, "paramserver/__init__.py": DAEMON})
    monkeypatch.setattr("paramserver.remote.ssh.connection.own_wheel", lambda: wheel)
    for name in ("HOME", "PATH", "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    Path("home").mkdir()
    Path("home/sh").symlink_to("/bin/sh")
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "downloads"))
    if tool == "uv":
        Path("home/uv").symlink_to(Path(sys.executable).with_name("uv"))
    index = tmp_path / "index"
    digest = write_wheel(index, "hashed", 2)
    write_wheel(tmp_path / "vendor", "vendored", 3)
    write_wheel(index, "locked", 4)
    write_wheel(index, "locked", 5)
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
