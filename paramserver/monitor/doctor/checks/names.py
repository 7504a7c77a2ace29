"""Checks for name conflicts with the ``nodes`` package and the ``node`` command."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path

from paramserver.base import INSTALL_ROOT, foreign_owner
from paramserver.monitor.doctor.findings import Findings

HEADER_BYTES = 4096


def find_conflicts(search_path: Iterable[str]) -> list[Path]:
    """Return other ``nodes`` modules on ``search_path``, in import order.

    Another installation of this project is reported once, by its ``paramserver`` package.
    """
    paths = []
    for directory in dict.fromkeys(Path(directory or ".").resolve() for directory in search_path):
        copy = directory / "paramserver" / "__init__.py"
        if copy.is_file():
            if directory != INSTALL_ROOT:
                paths.append(copy)
            continue
        candidates = (directory / "nodes" / "__init__.py", directory / "nodes.py")
        paths += [path for path in candidates if path.is_file()]
    return paths


def node_commands(path: str) -> list[Path]:
    """Return all executables named ``node`` on a PATH string, in lookup order."""
    paths = []
    for directory in dict.fromkeys(path.split(os.pathsep)):
        command = Path(directory or ".") / "node"
        if command.is_file() and os.access(command, os.X_OK):
            paths.append(command)
    return paths


def is_our_script(command: Path) -> bool:
    """Return True if the executable is this project's ``node`` script and not, say, Node.js."""
    try:
        with command.open("rb") as file:
            return b"paramserver.__main__" in file.read(HEADER_BYTES)
    except OSError:
        return False


def check_names(findings: Findings) -> None:
    """Report conflicts with the ``nodes`` package or the ``node`` command, and the workaround."""
    conflicts = find_conflicts(sys.path)
    for path in conflicts:
        if path.parent.name == "paramserver":
            findings.note(f"another copy of paramserver is at {path.parent}; using {INSTALL_ROOT}")
        else:
            findings.note(
                f"{path} ({foreign_owner(path) or 'a local file'}) is also named nodes: rename it, "
                "or install paramserver in a separate virtual environment"
            )
    if not conflicts:
        findings.ok("no other package is named nodes")
    commands = node_commands(os.environ.get("PATH", ""))
    scripts = Path(sysconfig.get_path("scripts")) / "node"
    if commands and is_our_script(commands[0]):
        findings.ok(f"node on PATH is paramserver's: {commands[0]}")
    elif commands:
        ours = f"{scripts} or " if is_our_script(scripts) else ""
        findings.note(
            f"node on PATH is another program, {commands[0]}: run {ours}`paramserver worker` instead"
        )
    else:
        findings.note("node is not on PATH: run `paramserver worker` instead")
