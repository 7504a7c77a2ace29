"""Names the input files in a run's directory, and parses the paths and names that users give."""

from __future__ import annotations

from pathlib import Path

from paramserver.checkpoint import parse_location
from paramserver.config import expand_path
from paramserver.errors import ConfigurationError

ARRAYS_FILE = "data.npz"
FRAME_FILES = ("data.parquet", "test.parquet")

SAVED_DATA_FILES = (ARRAYS_FILE, *FRAME_FILES)
"""The names under which a run's directory holds data that was passed in memory."""
RECIPE_FILE = "recipe.toml"
"""The name of the fully resolved recipe in a run directory."""


def parse_path(path: str | Path) -> Path:
    """Return a user-supplied path with `~` expanded, or an object store's URL.

    Raises:
        ConfigurationError: The path is invalid, or the home directory is unknown.
    """
    try:
        return parse_location(expand_path(path))
    except ValueError as error:
        raise ConfigurationError(str(error)) from None


def sanitize_name(name: str) -> str:
    """Return `name` as a valid recipe name: truncated, with invalid characters replaced by "-"."""
    chars = (c if c.isascii() and (c.isalnum() or c in "._-") else "-" for c in name[:64])
    return "".join(chars) or "recipe"


RECIPE_HEADER = "# The recipe of run "
"""The start of a generated recipe file. A file without it belongs to the user and is not
overwritten.
"""
