"""Follows the import statements of a script through the user's own modules."""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import sys
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path

from paramserver.remote.ssh.wheel import PACKAGES


def read_imports(script: Path, search_path: Sequence[Path]) -> tuple[set[str], set[Path]]:
    """Return the names of the library modules and the paths of the user's files that a script imports.

    The import statements are only read, because the driver never runs the user's code. ``search_path``
    has further directories with the user's modules.
    """
    roots = [script.parent, Path.cwd(), *search_path]
    for entry in map(Path, sys.path):  # PYTHONPATH or an editable installation may add `src`
        is_library = entry.is_relative_to(sys.base_prefix) or any(entry.glob("*.dist-info"))
        if not is_library:
            roots.append(entry)
    names: set[str] = set()
    seen: set[Path] = set()
    waiting = [script, script.with_name("__init__.py")]
    while waiting:
        file = waiting.pop()
        if file in seen:
            continue
        seen.add(file)
        for level, name in _imports(file):
            top = name.partition(".")[0]
            if level:
                waiting += _module_files(file.parents[level - 1 : level], name)
                continue
            own = [] if top in PACKAGES else _module_files(roots, name)
            if own:
                waiting += own
            elif top not in sys.stdlib_module_names:
                names.update(_with_parents(name))
                if top not in PACKAGES:
                    waiting += _module_files(_hooked_roots(top), name)
    return names, {file.resolve() for file in seen if not is_installed_file(file)}


def _imports(file: Path) -> Iterator[tuple[int, str]]:
    """Yield the number of leading dots and the dotted name of everything that a file imports."""
    # A worker reports what is wrong with the file, if it ever imports it.
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(file.read_bytes())
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                yield from ((0, alias.name) for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                parent = f"{node.module}." if node.module else ""
                yield from ((node.level, parent + alias.name) for alias in node.names)


def _with_parents(name: str) -> list[str]:
    parts = name.split(".")
    return [".".join(parts[: index + 1]) for index in range(len(parts))]


def _paths(module: str) -> tuple[str, str]:
    stem = module.replace(".", "/")
    return f"{stem}.py", f"{stem}/__init__.py"


def _module_files(roots: Sequence[Path], name: str) -> list[Path]:
    """Return the files below ``roots`` that an import of ``name`` executes."""
    paths = [path for module in _with_parents(name) for path in _paths(module)]
    for root in roots:
        files = [root / path for path in paths if (root / path).is_file()]
        if files:  # they hide the modules of that name in later roots
            return files
    return []


def is_installed_file(path: Path) -> bool:
    """Return True for a path in an environment's directory of packages."""
    return not {"site-packages", "dist-packages"}.isdisjoint(path.parts)


def _hooked_roots(top: str) -> list[Path]:
    """Return the directory from which the hook of an editable installation imports ``top``, if any."""
    with contextlib.suppress(ImportError, ValueError):
        spec = importlib.util.find_spec(top)  # which does not execute a top-level module
        if spec is not None and spec.origin and not is_installed_file(Path(spec.origin)):
            root = Path(spec.origin).parents[bool(spec.submodule_search_locations)]
            if str(root) not in sys.path:
                return [root]
    return []
