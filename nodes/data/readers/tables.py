"""Files of named columns, whatever their format."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from nodes.data.config import DataConfig, infer_source
from nodes.data.dataset import Dataset
from nodes.data.readers.csv.dialect import CsvOptions
from nodes.data.readers.csv.file import CsvFile
from nodes.data.readers.json_lines import JsonLinesFile
from nodes.data.readers.libsvm import LibsvmFile
from nodes.data.readers.parquet import ParquetFile
from nodes.data.tables.load import load_tables
from nodes.data.tables.selection import TableFile

TABLE_SOURCES = ("csv", "jsonl", "parquet", "libsvm")


def load_table(config: DataConfig) -> Dataset:
    """Read ``data.path`` and the files of test and validation rows, which may be of other formats."""
    form = CsvOptions.for_training(config)

    def opened(path: Path, known: Collection[str]) -> TableFile:
        kind = config.kind if path == config.path else kind_by_name(path, config.kind)
        return open_table(path, form, known, kind)

    return load_tables(config, opened)


def kind_by_name(path: Path, otherwise: str) -> str:
    """Return what kind of table a file is by its name, or ``otherwise`` if that does not tell."""
    found = infer_source(path)
    return found if found in TABLE_SOURCES else otherwise


def open_table(path: Path, form: CsvOptions, known: Collection[str], kind: str) -> TableFile:
    """Open a table of a ``kind``, CSV if it is none of `TABLE_SOURCES`; ``known`` are a model's columns."""
    match kind:
        case "jsonl":
            return JsonLinesFile(path)
        case "parquet":
            return ParquetFile(path)
        case "libsvm":
            return LibsvmFile(path, known)
        case _:
            return CsvFile(path, form, known)
