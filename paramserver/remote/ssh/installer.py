"""Builds a virtual environment on a host, with uv if the host has that, and otherwise with pip.

This module runs in the agent, so it imports only the standard library.
"""

from __future__ import annotations

import errno
import os
import shutil
import venv
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypedDict

ARCHIVES_URL = "file:///paramserver-archives"
"""Stands, in a requirement, for the host's directory of the wheels and sdists that it was sent."""
MAX_QUOTED = 300
"""The most characters that are quoted from an installer's output."""
DISK_FULL = (errno.ENOSPC, errno.EDQUOT)


class RequestError(Exception):
    """A request has failed; the message is for the user. The agent cannot import `errors`."""


class EnvironmentSpec(TypedDict):
    """The content of a virtual environment, which is also its key in the cache; see `Packages`.

    Attributes:
        requirements: The lines of the requirements file.
        constraints: The lines of the constraints file.
        restricted: The lines of each requirements file to install first, without dependencies.
        archives: The hashes of the files to fetch.
        pythons: The versions of Python to ask uv for, the best first; empty to use the agent's.
    """

    requirements: list[str]
    constraints: list[str]
    restricted: list[list[str]]
    archives: list[str]
    pythons: list[str]


class Installer:
    """Builds one virtual environment.

    Args:
        directory: The environment's directory, which is empty.
        run: Runs a command with a directory for its temporary files, or raises `installation_error`.
        fetch: Receives a package's files from the driver into a directory.
    """

    def __init__(
        self,
        directory: Path,
        run: Callable[[Sequence[str], Path], None],
        fetch: Callable[[str, Path], None],
    ) -> None:
        self._directory = directory
        self._run = run
        self._fetch = fetch
        self._uv = shutil.which("uv") or shutil.which("uv", path=Path.home() / ".local/bin")
        # /tmp is often too small for PyTorch, and a killed installer would leave its files there.
        self._scratch = directory / "tmp"

    def install(self, spec: EnvironmentSpec, report: Callable[[str], None]) -> None:
        """Create the environment and install its packages, and ``report`` with which tool."""
        report(f"installing packages with {'uv' if self._uv else 'pip'}")
        self._scratch.mkdir()
        if spec["pythons"]:
            self._create_with_uv(spec["pythons"])
        else:
            venv.create(self._directory, symlinks=True)
        for digest in spec["archives"]:
            self._fetch(digest, self._scratch / digest)
        command = self._install_command(self._directory)
        if self._uv and any(line.startswith("--extra-index") for line in spec["requirements"]):
            # PyTorch's index has a few versions of NumPy, and uv would not look for others elsewhere.
            command += ["--index-strategy", "unsafe-first-match"]
        constraints = ["-c", self._write("constraints.txt", spec["constraints"])]
        for lines in spec["restricted"]:
            # pip would want hashes for the constraints too. A line with hashes has its own version.
            pins = [] if "--require-hashes" in lines else constraints
            file = self._write("restricted.txt", lines)
            self._run([*command, *pins, "--no-deps", "-r", file], self._scratch)
        file = self._write("requirements.txt", spec["requirements"])
        self._run([*command, *constraints, "-r", file], self._scratch)
        shutil.rmtree(self._scratch)

    def _write(self, name: str, lines: Sequence[str]) -> str:
        """Write ``lines`` to a temporary file for pip or uv, and return the file's path.

        On the command line, a password in a URL would be visible to the host's other users.
        """
        file = self._scratch / name
        text = "".join(f"{line}\n" for line in lines)
        file.write_text(text.replace(ARCHIVES_URL, self._scratch.as_uri()), "utf-8")
        return str(file)

    def _install_command(self, environment: Path) -> list[str]:
        """Return the command that installs packages into ``environment``.

        If the host lacks uv, this method first installs pip there.
        """
        python = str(environment / "bin/python")
        if self._uv:
            return [self._uv, "pip", "install", "--python", python]
        try:
            self._run([python, "-m", "ensurepip"], self._scratch)
        except RequestError:  # Debian's and Ubuntu's Python come without it
            self._fetch("pip", next(environment.glob("lib/*/site-packages")))
        return [python, "-m", "pip", "install", "--no-input", "--no-user", "--no-compile"]

    def _create_with_uv(self, pythons: Sequence[str]) -> None:
        """Create the environment with the first of ``pythons`` that uv can find or download.

        If the host lacks uv, it is first installed into a temporary directory.
        """
        uv = self._uv or str(self._scratch / "uv/bin/uv")
        command = [uv, "venv", "--no-project", "--allow-existing", str(self._directory)]
        for python in pythons:
            try:
                if not os.path.exists(uv):
                    venv.create(self._scratch / "uv", symlinks=True)
                    self._run([*self._install_command(self._scratch / "uv"), "uv"], self._scratch)
                self._run([*command, "--python", python], self._scratch)
                return
            except RequestError as error:
                if python == pythons[-1]:
                    raise RequestError(f"the project needs Python {python}, and {error}") from None


def installation_error(lines: Sequence[str]) -> Exception:
    """Return the error that explains the last lines of a failed pip or uv."""
    for code in DISK_FULL:
        if any(os.strerror(code) in line for line in lines):
            return OSError(code, os.strerror(code))
    reason = lines[-1]
    for index, line in enumerate(lines):
        if line.startswith("ERROR: ") and not line.startswith("ERROR: Ignored "):
            reason = line.removeprefix("ERROR: ")
            break
        if line.startswith(("error: ", "× ")):  # the cause follows on further lines
            reason = " ".join(list(lines)[index:]).partition(" ")[2]
            break
    for line in lines:  # pip calls it a conflict even if the index just lacks the driver's version
        if pinned := line.partition("The user requested (constraint) ")[2]:
            reason = f"{pinned} is unavailable there, or conflicts with another package"
    return RequestError(
        f"the installation failed ({reason[:MAX_QUOTED]}): check its package index, or name an "
        "existing Python in launch.ssh.python"
    )
