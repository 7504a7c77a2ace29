"""Opens a tabular file with the reader for its format."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from nodes.data.config import TABLE_SOURCES, DataConfig, infer_source
from nodes.data.dataset import Dataset
from nodes.data.readers.csv.dialect import CsvOptions
from nodes.data.readers.csv.file import CsvFile
from nodes.data.readers.json_lines import JsonLinesFile
from nodes.data.readers.libsvm import LibsvmFile
from nodes.data.readers.parquet import ParquetFile
from nodes.data.tables.load import load_tables
from nodes.data.tables.selection import TableFile


def load_table(config: DataConfig) -> Dataset:
    """Load the table `data.path`, and any test and validation tables, which may be in other formats."""
    options = CsvOptions.for_training(config)

    def open_file(path: Path, known: Collection[str]) -> TableFile:
        kind = config.kind if path == config.path else infer_table_source(path, config.kind)
        return open_table(path, options, known, kind)

    return load_tables(config, open_file)


def infer_table_source(path: Path, default: str) -> str:
    """Return the table format implied by a path's suffix, or ``default`` if there is none."""
    source = infer_source(path)
    return source if source in TABLE_SOURCES else default


def open_table(path: Path, options: CsvOptions, known: Collection[str], kind: str) -> TableFile:
    """Open a tabular file.

    Args:
        path: The file.
        options: The CSV options; ignored by other formats.
        known: A model's column names, or empty when training.
        kind: One of `TABLE_SOURCES`; anything else is read as CSV.
    """
    match kind:
        case "jsonl":
            return JsonLinesFile(path)
        case "parquet":
            return ParquetFile(path)
        case "libsvm":
            return LibsvmFile(path, known)
        case _:
            return CsvFile(path, options, known)
