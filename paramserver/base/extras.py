"""Imports of optional dependencies."""

from __future__ import annotations

import importlib
from typing import Any

from paramserver.errors import NotReady


def import_optional(module: str, purpose: str, extra: str) -> Any:
    """Import an optional dependency.

    Args:
        module: The module to import.
        purpose: What needs it, such as "reading images", for the error message.
        extra: The paramserver extra that installs it.

    Raises:
        NotReady: The module is not installed. The message has the pip command.
    """
    try:
        return importlib.import_module(module)
    except ImportError:
        root = module.partition(".")[0]
        package = {"PIL": "Pillow"}.get(root, root)
        raise NotReady(
            f'{purpose} requires {package}: pip install ".[{extra}]" in your clone of paramserver'
        ) from None
