"""The public names of a package, which are imported when they are first used.

A package lists its public names as ordinary imports under ``if TYPE_CHECKING:`` in its ``__init__.py``.
Type checkers, editors and readers see them there. Executing those imports would load the whole package
into every process, with aiohttp, DuckDB or OpenCL, so `lazy_exports` reads the list instead.
"""

from __future__ import annotations

import ast
import functools
import importlib
import sys
from collections.abc import Callable


@functools.cache
def exported_names(package: str) -> dict[str, str]:
    """Return the public names of an imported package, each with the module that defines it."""
    source = sys.modules[package].__loader__.get_source(package)  # type: ignore[union-attr]
    block = next(node for node in ast.parse(source).body if isinstance(node, ast.If))
    imports = [node for node in block.body if isinstance(node, ast.ImportFrom)]
    return {alias.name: str(node.module) for node in imports for alias in node.names}


def lazy_exports(package: str) -> Callable[[str], object]:
    """Return the ``__getattr__`` function (PEP 562) that imports a package's public names."""

    def get(name: str) -> object:
        if (module := exported_names(package).get(name)) is None:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        if package == "paramserver" and module.partition(".")[0] == "nodes":
            from paramserver.base.package_names import check_nodes_package  # slow to import

            check_nodes_package()
        return getattr(importlib.import_module(module), name)

    return get
