"""Builds a virtual environment on a host, with uv if the host has that, and otherwise with pip.

This module runs in the agent, so it imports only the standard library.
"""

from __future__ import annotations

import errno
import importlib.metadata
import os
import shutil
import sys
import venv
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import compress
from pathlib import Path
from typing import TypedDict

ARCHIVES_URL = "file:///paramserver-archives"
"""Stands, in a requirement, for the host's directory of the wheels and sdists that it was sent."""
MAX_QUOTED = 300
"""The most characters that are quoted from an installer's output."""
MAX_LOOKUPS = 4
"""The most installers that look up a version at once. Each call of pip takes a second or two."""
DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
PYTHON = "Python"
"""The key of the interpreter's minor version, such as "3.14", among the versions of packages."""


class RequestError(Exception):
    """A request has failed; the message is for the user. The agent cannot import `errors`."""


class EnvironmentSpec(TypedDict):
    """The content of a virtual environment, which is also its key in the cache; see `Packages`.

    Attributes:
        requirements: The lines of the requirements file.
        constraints: The lines of the constraints file.
        preferences: Further constraints, each ``name==version``, which hold only where they can.
        restricted: The lines of each requirements file to install first, without dependencies.
        restricted_preferences: The preferences for the packages in ``restricted``. Among the others,
            one that its own index cannot meet would fetch the package from another index.
        archives: The hashes of the files to fetch.
        pythons: The versions of Python to ask uv for, the best first; empty to use the agent's.
    """

    requirements: list[str]
    constraints: list[str]
    preferences: list[str]
    restricted: list[list[str]]
    restricted_preferences: list[str]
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
        constraints = spec["constraints"]
        try:
            for lines in spec["restricted"]:
                # pip would want hashes for the constraints too. A line with hashes has its own version.
                if "--require-hashes" in lines:
                    self._install([*command, "--no-deps"], lines, [])
                else:
                    preferences = spec["restricted_preferences"]
                    self._install_preferred(
                        [*command, "--no-deps"], lines, constraints, preferences
                    )
            self._install_preferred(command, spec["requirements"], constraints, spec["preferences"])
        except RequestError as error:
            python = installed_versions(self._directory, [])[PYTHON]
            raise RequestError(
                f"{error}: check that its package index has the project's versions for Python "
                f"{python}, or name an existing Python in launch.ssh.python"
            ) from None
        shutil.rmtree(self._scratch)

    def _install_preferred(
        self, command: list[str], lines: list[str], constraints: list[str], preferences: list[str]
    ) -> None:
        """Install a requirements file, with those of the preferred versions that this host can have.

        Neither pip nor uv has optional constraints. If the preferences fail together, each is therefore
        looked up alone, so that a NumPy that needs a newer Python does not also change PyTorch's
        version. If the remaining ones still conflict, none is used. An error is thus never caused by a
        preference.
        """
        if self._try_install(command, lines, [*constraints, *preferences]):
            return
        look_up = [*command, "--dry-run"]
        if "--no-deps" not in command:  # uv refuses a repeated option
            look_up.append("--no-deps")
        # Fail at once if the index is unreachable, or lacks a version that the project requires.
        self._install(look_up, lines, constraints)
        look_up.append("--only-binary=:all:")  # the failure may have been a build from source
        indexes = [line for line in lines if line.startswith("-")]
        with ThreadPoolExecutor(MAX_LOOKUPS) as threads:
            found = threads.map(
                lambda pin: self._try_install(look_up, [*indexes, pin], constraints), preferences
            )
        available = compress(preferences, found)
        if not self._try_install(command, lines, [*constraints, *available]):
            self._install(command, lines, constraints)

    def _try_install(self, command: list[str], lines: list[str], constraints: list[str]) -> bool:
        """Call `_install`, and return False if the installer fails."""
        try:
            self._install(command, lines, constraints)
        except RequestError:
            return False
        return True

    def _install(self, command: list[str], lines: list[str], constraints: list[str]) -> None:
        """Run the installer's ``command`` on the lines of a requirements and a constraints file."""
        files = ["-c", self._write(constraints), "-r", self._write(lines)]
        self._run([*command, *files], self._scratch)

    def _write(self, lines: Sequence[str]) -> str:
        """Write ``lines`` to a temporary file for pip or uv, and return the file's path.

        On the command line, a password in a URL would be visible to the host's other users.
        """
        file = self._scratch / f"{os.urandom(8).hex()}.txt"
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
                    raise RequestError(
                        f"the project needs Python {python}, and {error}: install that there, or "
                        "name an existing Python in launch.ssh.python"
                    ) from None


def installed_versions(environment: Path | None, names: Sequence[str]) -> dict[str, str | None]:
    """Return the version of each package in ``names``, or None for a missing one, and of `PYTHON`.

    Args:
        environment: The directory of a virtual environment; None for this process's packages.
        names: The packages to look up. Local labels such as ``+cpu`` are removed from their versions.
    """
    path = sys.path
    versions: dict[str, str | None] = {PYTHON: f"3.{sys.version_info.minor}"}
    if environment is not None:
        site = next(environment.glob("lib/*/site-packages"))
        path = [str(site)]
        versions[PYTHON] = site.parent.name.removeprefix("python")
    for name in names:
        found = importlib.metadata.distributions(name=name, path=path)
        versions[name] = next((one.version.partition("+")[0] for one in found), None)
    return versions


def installation_error(lines: Sequence[str]) -> Exception:
    """Return the error that explains the last lines of a failed pip or uv."""
    for code in DISK_FULL:
        if any(os.strerror(code) in line for line in lines):
            return OSError(code, os.strerror(code))
    reason = lines[-1]
    for index, line in enumerate(lines):
        if line.startswith("ERROR: ") and not line.startswith("ERROR: Ignored "):
            reason = line.removeprefix("ERROR: ").partition(" (from versions: ")[0]
            break
        if line.startswith(("error: ", "× ")):  # the cause follows on further lines
            reason = " ".join(list(lines)[index:]).partition(" ")[2]
            break
    for line in lines:  # pip calls it a conflict even if the index just lacks the pinned version
        if pinned := line.partition("The user requested (constraint) ")[2]:
            reason = f"{pinned} is unavailable there, or conflicts with another package"
    return RequestError(f"the installation failed ({reason[:MAX_QUOTED]})")
