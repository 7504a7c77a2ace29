"""Recognizes the files of Delta, Hudi and Iceberg tables, which must not be read as plain Parquet.

Such a table keeps the files of its earlier versions, and only its metadata says which rows are current.
Reading its folder would succeed, and include rows that were deleted or replaced.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable
from pathlib import Path

_MARKERS = {"_delta_log": "Delta", ".hoodie": "Hudi"}
_ICEBERG_METADATA = "metadata/[v0-9]*.metadata.json*"


def refuse_lakehouse_files(files: Iterable[Path]) -> None:
    """Raise ValueError if one of ``files`` is in a Delta, Hudi or Iceberg table, at any depth."""
    folders: set[Path] = set()
    for parent in {file.parent for file in files}:
        real = parent.resolve()
        folders.update([real, *real.parents])
    for folder in sorted(folders):
        if evidence := _describe_table(folder):
            raise ValueError(
                f"{evidence}, whose files include old rows: save its current rows as plain Parquet"
            )


def _describe_table(folder: Path) -> str | None:
    """Return what shows that ``folder`` holds the data of such a table, or None if nothing does."""
    for marker, name in _MARKERS.items():
        if os.path.exists(folder / marker):
            return f"{folder} contains {marker}, so it is a {name} table"
    if folder.name == "data" and glob.glob(_ICEBERG_METADATA, root_dir=folder.parent):
        return f"{folder.parent} contains metadata/*.metadata.json, so it is an Iceberg table"
    return None
