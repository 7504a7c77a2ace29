"""Opens files and data frames as a `TableSource`."""

from __future__ import annotations

from nodes.data.readers.tabular.frames import Frame
from nodes.data.readers.tabular.parts import ReadOptions
from nodes.data.readers.tabular.source import TableSource

# For files, globs and folders, with the same result:
# open_table(path: Path, options: ReadOptions, *, kind: str | None = None, sql: str | None = None)


def open_frame(data: object, options: ReadOptions, *, name: str = "data") -> TableSource:
    """Open a pandas or Polars data frame, an Arrow table or a dict of columns.

    Raises:
        DataError: ``data`` is not a table.
    """
    return TableSource(Frame(data, name), options)
