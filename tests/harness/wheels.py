"""Builds wheels and installs them into throwaway virtual environments."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

PACKAGES = ("nodes", "paramserver", "paramserver_kernels")
TRAIN = ("train", "digits", "--epochs", "1", "--json")
REDIRECTING_VARIABLES = {
    *("PYTHONPATH", "PYTHONHOME", "PYTHONSAFEPATH", "VIRTUAL_ENV"),
    *("PIP_USER", "PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_REQUIRE_VIRTUALENV"),
}
"""Environment variables that could make Python or pip use another environment."""


def call(
    *command: str | Path, cwd: Path, timeout: float = 60.0, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a command as a user would, without the variables that point to the test environment."""
    environment = {
        key: value for key, value in os.environ.items() if key not in REDIRECTING_VARIABLES
    }
    return subprocess.run(
        command,
        cwd=cwd,
        env={**environment, **variables},
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )


def build(source: Path, target: str, output: Path) -> Path:
    """Build a source tree's ``wheel`` or ``sdist`` into an empty directory, and return its path."""
    command = (sys.executable, "-m", "hatchling", "build", "-t", target, "-d", output)
    result = call(*command, cwd=source)
    assert result.returncode == 0, result.stderr
    (built,) = (path for path in output.iterdir() if path.is_file())
    return built


def build_foreign_wheel(directory: Path, name: str) -> Path:
    """Build an unrelated distribution with a top-level package ``name``, which fails on import."""
    path = directory / f"{name}-9.1-py3-none-any.whl"
    info = f"{name}-9.1.dist-info"
    files = {
        f"{name}/__init__.py": "print 'not ours'\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 9.1\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in files)
    with zipfile.ZipFile(path, "w") as wheel:
        for file, text in files.items():
            wheel.writestr(file, text)
    return path


class Environment:
    """A throwaway virtual environment, optionally sharing the test environment's dependencies."""

    def __init__(self, path: Path, *, share_dependencies: bool) -> None:
        self.path = path
        venv.create(path, with_pip=False, symlinks=True)
        if share_dependencies:
            # A directory listed in a .pth file is searched last, and its own .pth files are
            # ignored, so the editable install of this project stays invisible.
            sites = {sysconfig.get_path(kind) for kind in ("purelib", "platlib")}
            (self.packages / "shared.pth").write_text(
                "".join(f"{site}\n" for site in sorted(sites))
            )

    @property
    def packages(self) -> Path:
        """The environment's site-packages directory."""
        (packages,) = (self.path / "lib").glob("python*/site-packages")
        return packages

    def program(self, name: str) -> Path:
        """Return the path of an executable in the environment."""
        return self.path / "bin" / name

    def pip(self, *arguments: str | Path, timeout: float = 60.0) -> None:
        """Run a pip command on the environment."""
        command = (sys.executable, "-m", "pip", "--python", self.program("python"))
        result = call(*command, *arguments, cwd=self.path, timeout=timeout)
        assert result.returncode == 0, result.stdout + result.stderr

    def install(self, wheel: Path) -> None:
        """Install a wheel without its dependencies."""
        self.pip("install", "--quiet", "--no-index", "--no-deps", "--no-compile", wheel)

    def locate(self, module: str, cwd: Path) -> Path:
        """Return the file that ``import module`` resolves to when Python runs in ``cwd``."""
        code = f"import importlib.util as util; print(util.find_spec({module!r}).origin)"
        return Path(call(self.program("python"), "-c", code, cwd=cwd).stdout.strip())

    def assert_trains(self, *command: str | Path, cwd: Path) -> None:
        """Check that ``command train digits`` trains, using the packages installed here."""
        for package in PACKAGES:
            assert self.locate(package, self.path).is_relative_to(self.packages)
        result = call(*command, *TRAIN, cwd=cwd, timeout=100)
        assert result.returncode == 0, result.stderr
        summary = json.loads(result.stdout)
        assert (summary["status"], summary["examples"]) == ("done", 1438)
        assert summary["accuracy"] > 0.5
        assert (cwd / summary["output"] / "model.safetensors").exists()
