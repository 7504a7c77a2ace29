"""Shorthands for the tests of table readers."""

from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.readers.tabular.opening import open_files
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.errors import DataError


def write(path: Path, content: str | bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def source(path: Path, **keys: Any) -> TabularData:
    config = DataConfig.model_validate({"path": path, **keys})
    return open_files(path, ReadOptions(config), kind=config.source, sql=config.sql)


def columns(table: TabularData) -> dict[str, list[Any]]:
    return pa.Table.from_batches(table.batches(), table.schema).to_pydict()


def read(path: Path, **keys: Any) -> dict[str, list[Any]]:
    return columns(source(path, **keys))


def error(path: Path, **keys: Any) -> str:
    with pytest.raises(DataError) as caught:
        read(path, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value).removeprefix(f"{path}: ")
