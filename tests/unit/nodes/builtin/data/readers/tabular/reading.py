"""Shorthands for the tests of table readers."""

from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.pipeline.inference import infer_formats, with_numbers
from nodes.builtin.data.readers.tabular.parsing import ParsedRows
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.tabular.opening import open_files
from nodes.errors import DataError


def write(path: Path, content: str | bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def source(path: Path, **keys: Any) -> TabularData:
    config = DataConfig.model_validate({"path": path, **keys})
    return open_files(path, ReadOptions(config), kind=config.source, sql=config.sql)


def arrow(data: TabularData | ParsedRows) -> pa.Table:
    rows = data.parse() if isinstance(data, TabularData) else data
    return pa.Table.from_batches(rows.batches(), rows.schema)


def stored(data: TabularData | ParsedRows) -> dict[str, list[Any]]:
    """Return the columns as the readers yield them."""
    return arrow(data).to_pydict()


def columns(data: TabularData | ParsedRows) -> dict[str, list[Any]]:
    """Return the columns, with plain numbers parsed as the pipeline parses them."""
    rows = arrow(data)
    formats = infer_formats(rows)
    return {n: with_numbers(rows[n], formats.get(n)).to_pylist() for n in rows.column_names}


def read(path: Path, **keys: Any) -> dict[str, list[Any]]:
    return columns(source(path, **keys))


def error(path: Path, **keys: Any) -> str:
    def train() -> None:
        read(path, **keys)
        load_dataset(DataConfig.model_validate({"path": path, **keys}))  # this checks the cells

    with pytest.raises(DataError) as caught:
        train()
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value).removeprefix(f"{path}: ")
