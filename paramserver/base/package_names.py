"""Checks that ``import nodes`` resolves to this project's package.

The name is generic: PyPI has an unrelated ``nodes``, and the current directory may hold a ``nodes.py``.
The commands, and the modules that re-export its names, run this check first. So this module must not
import ``nodes``.

Loading the package by its path would not help. A process has one module of each name, so a user's
``from nodes import Graph`` would then silently get this project's class.
"""

import contextlib
import functools
import os
import sys
from importlib.machinery import PathFinder
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path

from paramserver.errors import NotReady

INSTALL_ROOT = Path(__file__).resolve().parents[2]
"""The directory that contains this project's ``paramserver`` and ``nodes`` packages."""


@functools.cache
def check_nodes_package() -> None:
    """Verify that ``nodes`` is importable and belongs to this project.

    Raises:
        NotReady: The package is missing, shadowed by another module, or shares its directory with
            another distribution.
    """
    expected = INSTALL_ROOT / "nodes" / "__init__.py"
    spec = find_spec("nodes")
    if spec is None or spec.origin is None:
        raise NotReady(f"{expected} is missing: reinstall paramserver")
    actual = Path(spec.origin).resolve()
    if owner := foreign_owner(actual):
        raise NotReady(
            f"{actual} from {owner} conflicts with paramserver's nodes package: "
            "install paramserver in a separate virtual environment"
        )
    if actual != expected:
        raise _shadowed_by(actual)


def check_script_directory(directory: Path) -> None:
    """Verify that the directory from which a script imports its own modules has no ``nodes``.

    A worker has imported the package before it starts the script, so `check_nodes_package` passes.

    Raises:
        NotReady: The directory has a module or a regular package of that name.
    """
    spec = PathFinder.find_spec("nodes", [str(directory)])
    is_checkout = (directory / "paramserver" / "__init__.py").is_file()
    if spec is not None and spec.origin is not None and not is_checkout:
        raise _shadowed_by(Path(spec.origin))


def _shadowed_by(file: Path) -> NotReady:
    if file.name == "__init__.py":
        file = file.parent
    return NotReady(
        f"{file} shadows paramserver's nodes package: rename it, or move it into a package of yours"
    )


def foreign_owner(file: Path) -> str | None:
    """Return the name and version of the Python distribution that installed ``file``.

    The result is None if that distribution is paramserver itself, or if there is none.
    """
    site = file.parent.parent if file.name == "__init__.py" else file.parent
    entry = f"\n{file.relative_to(site).as_posix()},"
    for installed in distributions(path=[str(site)]):
        if (
            entry in "\n" + (installed.read_text("RECORD") or "")
            and installed.name != "paramserver"
        ):
            return f"{installed.name} {installed.version}"
    return None


def safe_path() -> list[str]:
    """Return the interpreter options that give a child the same import path as this process.

    ``python -m`` searches the current directory first, where a user's ``nodes.py`` or ``random.py``
    would break the child.
    """
    with contextlib.suppress(FileNotFoundError):
        if not {"", os.getcwd()} & set(sys.path):
            return ["-P"]
    return []
