"""Tabular data that consists of one file, of the matches of a glob pattern, or of a folder of parts."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from urllib.parse import unquote

import pyarrow as pa

from nodes.builtin.data.config import TABULAR_FORMATS, infer_source
from nodes.builtin.data.error_messages import translate_file_errors
from nodes.builtin.data.paths import find_files, is_pattern, natural_order, pattern_root
from nodes.builtin.data.readers.tabular.formats.delimited import CsvFile
from nodes.builtin.data.readers.tabular.formats.json_lines import JsonLinesFile
from nodes.builtin.data.readers.tabular.formats.libsvm import LibsvmFile
from nodes.builtin.data.readers.tabular.formats.parquet import ParquetFile
from nodes.builtin.data.readers.tabular.parts import PartReader, ReadOptions, Reject
from nodes.errors import DataError
from paramserver.base import committed_files, join_first

FORMAT_KEYS = {"header", "delimiter", "decimal", "encoding", "on_error"}
_READERS: dict[str, Callable[[Path, ReadOptions], PartReader]] = {
    "csv": CsvFile,
    "jsonl": JsonLinesFile,
    "parquet": ParquetFile,
    "libsvm": LibsvmFile,
}
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"


class Files:
    """The `Origin` of tabular data in files, which are read in the natural order of their names.

    All files must have the same columns, in any order; in JSON Lines, absent keys are missing
    values. A folder named like ``year=2024`` adds a column, as in Spark and Hive.

    Args:
        path: A file, a glob pattern or a folder.
        options: How to read the files.
        kind: Their format. By default it is inferred from each file's suffix, or else taken from
            `data.source`.

    Raises:
        DataError: There is no such file, or the files are those of a Delta, Hudi or Iceberg table.
    """

    def __init__(self, path: Path, options: ReadOptions, kind: str | None) -> None:
        self.name = str(path)
        self._path = path
        self._options = options
        self._kind = kind
        self._versions = self._list()
        if not self._versions:
            problem = "no file matches" if is_pattern(path) else "cannot be read: it has no files"
            raise DataError(f"{path}: {problem}")

    @property
    def files(self) -> Sequence[Files]:
        """The sets of files from which the rows are read, which is just ``[self]``; see `Origin`."""
        return [self]

    @cached_property
    def identity(self) -> str:
        """A digest of the files' names, sizes and times, and of how they are read."""
        options = self._options
        key = [
            [(str(file.absolute()), self._kind_of(file), v) for file, v in self._versions.items()],
            options.config.model_dump(include=FORMAT_KEYS),
            [list(options.expected), options.inference, options.keep_empty_rows],
        ]
        return hashlib.sha256(json.dumps(key, sort_keys=True).encode()).hexdigest()

    @cached_property
    def parts(self) -> Sequence[PartReader | DataError]:
        """A reader for each file, or the error for a file that cannot be opened.

        Raises:
            DataError: No file can be opened.
        """
        # Spark writes empty files for empty partitions.
        files = [file for file, version in self._versions.items() if version[:1] != (0,)]
        parts: list[PartReader | DataError] = []
        first: PartReader | None = None
        for file in files or self._versions:
            try:
                part = self._open(file, first)
                parts.append(part)
                first = first or part
            except DataError as error:
                parts.append(error)
        if first is None:
            raise DataError(join_first([str(error) for error in parts], separator="; "))
        return parts

    def check_unchanged(self) -> None:
        """Raise a `DataError` if a file was modified, added or removed since it was listed."""
        now = self._list()
        before = self._versions
        if changed := [str(file) for file in before | now if now.get(file) != before.get(file)]:
            raise DataError(
                f"{join_first(changed)}: changed while it was being read: try again when it is "
                "complete"
            )

    def _list(self) -> dict[Path, tuple[int, ...]]:
        with translate_file_errors(self._path):
            files = sorted(set(find_files(self._path)), key=natural_order)
            if files == [self._path]:
                self._path.stat()
            # A single file is read as it is.
            if len(files) > 1 or self._path.is_dir():
                try:
                    files = committed_files(files)
                except ValueError as error:
                    raise DataError(f"{self._path}: {error}") from None
        return {file: _version(file) for file in files}

    def _kind_of(self, file: Path) -> str:
        kinds = (
            self._kind,
            infer_source(file),
            infer_source(self._path),
            self._options.config.kind,
        )
        return next((kind for kind in kinds if kind in TABULAR_FORMATS), "csv")

    def _open(self, file: Path, first: PartReader | None) -> PartReader:
        options = self._options
        kind = self._kind_of(file)
        folders = file.relative_to(pattern_root(self._path)).parts[:-1]
        pairs = (name.split("=", 1) for name in folders if "=" in name)
        keys = {unquote(key): unquote(value) for key, value in pairs}
        if first is not None:
            header = "auto" if first.named else False
            config = options.config.model_copy(update={"header": header})
            options = replace(options, config=config, expected=first.names)
        options = replace(options, expected=[name for name in options.expected if name not in keys])
        part = _READERS[kind](file, options)
        if keys := {key: value for key, value in keys.items() if key not in part.names}:
            part = _Partition(part, keys)
        if first is not None and kind != "jsonl" and (odd := {*part.names} ^ {*first.names}):
            raise DataError(
                f"{file}: its columns differ from those of {first.name} in "
                f"{join_first([repr(name) for name in sorted(odd)])}"
            )
        return part


class _Partition:
    """Wraps a file's reader, and adds a constant column for each folder such as year=2024."""

    def __init__(self, part: PartReader, keys: Mapping[str, str]) -> None:
        self._part = part
        self._keys = keys
        self.name = part.name
        self.named = part.named
        self.names = (*keys, *part.names)

    def __getattr__(self, name: str) -> object:
        """Forward other attributes, such as `decimal_comma`, to the wrapped reader."""
        return getattr(self._part, name)

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        own = [name for name in columns if name not in self._keys] or self._part.names[:1]
        for batch in self._part.scan(own, reject, exact):
            for key, value in self._keys.items():
                cell = pa.scalar(value if value != _NULL_PARTITION else None, pa.string())
                batch = batch.append_column(key, pa.repeat(cell, batch.num_rows))
            yield batch

    def locate(self, row: int) -> str:
        return self._part.locate(row)


def _version(file: Path) -> tuple[int, ...]:
    """Return a file's size and timestamps, to detect changes. The result is empty if `stat` fails."""
    try:
        status = file.stat()
    except OSError:  # its reader says why
        return ()
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns
