"""Recognizes tables whose valid files are listed in a transaction log, and reads Spark's log.

A Delta, Hudi or Iceberg table keeps the files of its earlier versions, and the file sink of a Spark
stream keeps those of failed batches. Reading all files would succeed, and give the wrong rows.
"""

from __future__ import annotations

import glob
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from urllib.parse import unquote

LOG_FOLDERS = {
    "Delta": "_delta_log",
    "Spark": "_spark_metadata",
    "Hudi": ".hoodie",
    "Iceberg": "metadata",
}
"""The subfolder in which each kind of table keeps its log."""


def _has_files(folder: Path, pattern: str) -> bool:
    if pattern == "*":  # Spark creates the folder before its first batch
        return os.path.exists(folder)
    return bool(glob.glob(pattern, root_dir=folder))


def find_tables(
    folders: Iterable[Path], has_files: Callable[[Path, str], bool] = _has_files
) -> Iterator[tuple[Path, str]]:
    """Yield the root and the kind of each table that contains one of ``folders``, outermost first.

    Args:
        folders: URLs, or absolute paths without links.
        has_files: Tells whether a folder has a file that matches a glob pattern.
    """
    for folder in sorted({parent for one in folders for parent in (one, *one.parents)}):
        for kind, log in LOG_FOLDERS.items():
            if kind != "Iceberg" and has_files(folder / log, "*"):
                yield folder, kind
        metadata = folder.parent / LOG_FOLDERS["Iceberg"]
        if folder.name in ("data", metadata.name) and has_files(metadata, "[v0-9]*.metadata.json*"):
            yield folder.parent, "Iceberg"


def table_refusal(root: Path, kind: str) -> str:
    """Return the message that refuses to read all files of a table."""
    article = "an" if kind == "Iceberg" else "a"
    return (
        f"{root} contains {LOG_FOLDERS[kind]}, so it is {article} {kind} table, whose files "
        "include old rows: save its current rows as plain Parquet"
    )


def committed_files(files: Sequence[Path]) -> list[Path]:
    """Return ``files`` without those that a Spark stream has written, but not committed.

    Raises:
        ValueError: A file is in a Delta, Hudi or Iceberg table, or Spark's log is damaged.
        OSError: Spark's log cannot be read.
    """
    real = {parent: parent.resolve() for parent in {file.parent for file in files}}
    for root, kind in find_tables(real.values()):
        if kind != "Spark":
            raise ValueError(table_refusal(root, kind))
        log = root / LOG_FOLDERS[kind]
        committed = {
            root / name
            for batch in _spark_batches(os.listdir(log))
            for name in _parse_spark_batch(log / batch, (log / batch).read_bytes())
        }
        files = [
            file
            for file in files
            if real[file.parent] / file.name in committed
            or not real[file.parent].is_relative_to(root)
        ]
    return list(files)


def _spark_batches(listed: Iterable[str]) -> Iterator[str]:
    """Yield the entries of Spark's log that name all committed files, given a listing of the log.

    A ".compact" entry repeats all earlier ones, which Spark then deletes. The later entries are
    counted instead of listed, so that a missing one fails when it is read.
    """
    names = [name for name in listed if re.fullmatch(r"[0-9]+(\.compact)?", name)]
    numbers = {name: int(name.removesuffix(".compact")) for name in names}
    compacted = max((numbers[name] for name in names if not name.isdigit()), default=-1)
    if compacted >= 0:
        yield f"{compacted}.compact"
    yield from map(str, range(compacted + 1, max(numbers.values(), default=-1) + 1))


def _parse_spark_batch(path: Path, content: bytes) -> list[str]:
    """Return the names below the sink of the files in the log entry at ``path``.

    The log has absolute URIs, which are wrong if the folder was moved, or is mounted elsewhere. Only
    partition folders lie between the sink and a file, so the end of a URI is enough.

    Raises:
        ValueError: The entry is damaged, or has an unknown version.
    """
    sink = path.parent.parent.name
    names = []
    try:
        version, *lines = content.splitlines()
        if version != b"v1":
            raise ValueError
        for entry in map(json.loads, filter(None, lines)):
            name, *folders = reversed(unquote(entry["path"]).split("/"))
            for partition in takewhile(lambda one: "=" in one and one != sink, folders):
                name = f"{partition}/{name}"
            if entry["action"] == "add":
                names.append(name)
    except ValueError, KeyError, TypeError:
        raise ValueError(f"{path} is not an intact entry of Spark's log, version 1") from None
    return names
