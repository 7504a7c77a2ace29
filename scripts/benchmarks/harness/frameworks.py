"""Detects and imports the optional frameworks, PyTorch and JAX.

They are typed as Any, so that type checking gives the same result whether or not they are installed.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from typing import Any

from paramserver.errors import NotReady
from scripts.benchmarks.harness.reporter import Reporter

TITLES = {"torch": "PyTorch", "jax": "JAX"}
"""Display names that differ from the package's."""


def is_installed(package: str, reporter: Reporter) -> bool:
    """Return True if a framework is installed; otherwise print how to install it."""
    if importlib.util.find_spec(package) is not None:
        return True
    reporter.note(
        f"{TITLES.get(package, package)} is not installed and is skipped; to add it as a baseline: "
        f"{sys.executable} -m pip install {package}"
    )
    return False


def load(module: str) -> Any:
    """Import a framework's module.

    Raises:
        NotReady: The import failed.
    """
    try:
        return importlib.import_module(module)
    except Exception as error:  # incompatible native code can raise anything
        raise NotReady(f"cannot import {module}: {type(error).__name__}: {error}") from error
