"""Finds the files of tabular data that is given as a glob pattern or as a folder of parts."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

SAMPLED_PARTS = 100


def is_pattern(path: Path) -> bool:
    """Return True if a path has wildcards, and is not the name of a file."""
    return glob.has_magic(str(path)) and not os.path.exists(path)


def pattern_root(path: Path) -> Path:
    """Return the longest leading part of a path that is not a pattern."""
    return next(part for part in (path, *path.parents) if not is_pattern(part))


def find_files(path: Path) -> Iterator[Path]:
    """Yield the files that a file name, a pattern or a folder stands for, in no particular order.

    Names that begin with "." or "_", such as Spark's _SUCCESS, are left out of folders and matches.

    Raises:
        OSError: A folder cannot be listed.
    """
    if is_pattern(path):
        root = pattern_root(path)
        names = glob.iglob(str(path.relative_to(root)), root_dir=root, recursive=True)
        found = (root / name for name in names if not any(map(is_hidden, Path(name).parts)))
    elif os.path.isdir(path):
        found = (entry for entry in path.iterdir() if not is_hidden(entry.name))
    else:
        yield path
        return
    for entry in found:
        yield from find_files(entry) if entry.is_dir() else [entry]


def exists(path: Path) -> bool:
    """Return True if a file or folder exists, or a pattern has a match."""
    return bool(sample_parts(path)) if is_pattern(path) else os.path.exists(path)


def sample_parts(path: Path) -> list[Path]:
    """Return up to `SAMPLED_PARTS` files of a pattern or a folder, to infer their format.

    The result is empty for a folder that has subfolders other than partitions such as year=2024,
    because such a folder may hold images by class.
    """
    if not is_pattern(path) and not os.path.isdir(path):
        return []
    try:
        files = list(islice(find_files(path), SAMPLED_PARTS))
    except OSError:
        return []
    if is_pattern(path):
        return files
    folders = (name for file in files for name in file.relative_to(path).parts[:-1])
    return files if all("=" in name for name in folders) else []


def natural_order(file: Path | str) -> tuple[str, str]:
    """Return a key that sorts part-2 before part-10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), str(file)), str(file)


def is_hidden(name: str) -> bool:
    """Return True for the name of a file or folder that holds no data, such as Spark's _SUCCESS."""
    return name.startswith((".", "_")) and "=" not in name
