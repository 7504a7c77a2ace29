"""Opens files and data frames as a `TabularData`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.paths import exists, pattern_root
from nodes.builtin.data.readers.tabular.files import Files
from nodes.builtin.data.readers.tabular.frames import FrameReader
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.tabular.sql import Query


def open_files(
    path: Path, options: ReadOptions, *, kind: str | None = None, sql: str | None = None
) -> TabularData:
    """Open a CSV, JSON Lines, Parquet or LIBSVM file, without parsing it yet.

    Args:
        path: A file, optionally compressed; a glob pattern; or a folder of parts.
        options: How to read it. Its `data.sql` is not used, so that a recipe from a model file
            never runs a query.
        kind: The format. By default it is inferred from the suffix, or else taken from
            ``options.config``.
        sql: A query that reads the data under the table name ``data``. It can name other files by their
            paths, relative to the data's directory or else to the current one.

    Raises:
        DataError: A file is missing, or the query is invalid.
    """
    if sql is None:
        return TabularData(Files(path, options, kind), options)
    rows = open_files(path, replace(options, expected=(), flatten=False), kind=kind)
    root = pattern_root(path)
    return _query(rows, sql, root.parent if root == path else root, options)


def open_frame(
    data: object, options: ReadOptions, *, name: str = "data", sql: str | None = None
) -> TabularData:
    """Open a pandas or Polars data frame, an Arrow table or a dict of columns, like `open_files`.

    Raises:
        DataError: ``data`` is not a data frame, or the query is invalid.
    """
    rows = TabularData(FrameReader(data, name, flatten=sql is None, options=options), options)
    return rows if sql is None else _query(rows, sql, Path(), options)


def _query(rows: TabularData, sql: str, directory: Path, options: ReadOptions) -> TabularData:
    # The format keys describe the main data; they are only a fallback for the others.
    keys = options.config.model_dump(include={"delimiter", "encoding", "on_error"})
    config = DataConfig(source="digits").model_copy(update=keys)
    others = ReadOptions(
        config, inference=True, scratch=options.scratch, flatten=False, reading=options.reading
    )

    def open_file(name: str) -> TabularData:
        beside = directory / name
        return open_files(beside if exists(beside) else Path(name), others)

    converted = replace(
        options, config=options.config.model_copy(update={"decimal": None}), numbers=()
    )
    return TabularData(Query(sql, rows, open_file, options), converted)


def open_split(config: DataConfig, path: Path, options: ReadOptions) -> TabularData:
    """Open `data.path`, or a held-out split's file, which may be in another format."""
    kind = config.kind if path == config.path else None
    return open_files(path, options, kind=kind, sql=config.sql)
