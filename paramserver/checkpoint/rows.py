"""The rows of sparse tables in a model file, which is a plain safetensors file.

Beside its dense tensors, the file has these for each sparse table:

    rows.<name>.keys       uint64 [rows], ascending: `paramserver.config.spec.rows.keys_of` the ids
    rows.<name>.weights    float32 [rows, dim]
    rows.<name>.checksums  uint64 [1 + pages]: xxh3-64 of the metadata's "checksum", or else 0; then
                           of each page's weights, seeded with that of its keys.
                           Optional: remove it if you edit the rows.

A page consists of as many rows as fit in 8 KiB with their keys, and has at least one row.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Protocol

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats
from paramserver.checkpoint.row_checksums import (
    dense_checksum,
    page_checksums,
    page_count,
    page_rows,
)
from paramserver.checkpoint.tensor_files import TensorCopy, TensorFile, TensorInfo
from paramserver.checkpoint.tensors import TensorWriter, extend_safetensors, write_safetensors
from paramserver.config import Ids, Keys, RowBlock, keys_of, slice_offsets
from paramserver.errors import BadCheckpoint

ROWS_PREFIX = "rows."
"""The start of the names of all row tensors. Readers of dense weights skip those."""
BLOCK_BYTES = 4 << 20

Positions = npt.NDArray[np.intp]


def keys_tensor(table: str) -> str:
    """Return the name of the tensor with a sparse table's keys."""
    return f"{ROWS_PREFIX}{table}.keys"


def weights_tensor(table: str) -> str:
    """Return the name of the tensor with a sparse table's weights."""
    return f"{ROWS_PREFIX}{table}.weights"


def checksums_tensor(table: str) -> str:
    """Return the name of the tensor with the checksums of a sparse table's pages."""
    return f"{ROWS_PREFIX}{table}.checksums"


def row_tensors(table: str, rows: int, dim: int) -> dict[str, TensorInfo]:
    """Return the name, type and shape of each tensor that stores a sparse table in a model file.

    The three tensors hold the keys, the weights and the checksums of ``rows`` rows of ``dim`` weights.
    """
    return {
        keys_tensor(table): TensorInfo("U64", (rows,)),
        weights_tensor(table): TensorInfo("F32", (rows, dim)),
        checksums_tensor(table): TensorInfo("U64", (1 + page_count(rows, dim),)),
    }


class RowWriter:
    """Writes a sparse table with ``rows`` rows into a model file, one block of any size at a time."""

    def __init__(self, writer: TensorWriter, table: str, rows: int, dim: int) -> None:
        self._writer = writer
        self._table = table
        self._left = rows
        self._partial_page = RowBlock.empty(dim)
        dense = np.array([dense_checksum(writer.metadata) or 0], np.uint64)
        writer.append(checksums_tensor(table), dense)

    def append(self, block: RowBlock) -> None:
        """Write the next rows; raises like `TensorWriter.append`."""
        self._writer.append(keys_tensor(self._table), block.keys)
        self._writer.append(weights_tensor(self._table), block.values)
        self._left -= len(block.keys)
        keys = np.concatenate((self._partial_page.keys, block.keys))
        values = np.concatenate((self._partial_page.values, block.values))
        rows = RowBlock(keys, np.ascontiguousarray(values))
        end = len(keys) - (len(keys) % page_rows(values.shape[1]) if self._left else 0)
        self._writer.append(checksums_tensor(self._table), page_checksums(rows.part(0, end)))
        self._partial_page = rows.part(end, len(keys))


def lookup_rows(keys: Keys, weights: Floats, ids: Ids) -> Floats:
    """Return the row of each of the ``ids``, or zeros for an id that has no row.

    The rows are given as ascending ``keys`` and their ``weights``.
    """
    rows = np.zeros((len(ids), weights.shape[1]), np.float32)
    found, positions = _find(keys, ids)
    rows[found] = weights[positions]
    return rows


def _find(keys: Keys, ids: Ids) -> tuple[Positions, Positions]:
    """Return the indices of the ``ids`` that are in the ascending ``keys``, and their positions."""
    if not len(keys):
        return np.empty(0, np.intp), np.empty(0, np.intp)
    wanted = keys_of(ids.astype(np.int64, casting="same_kind", copy=False))
    order = np.argsort(wanted)  # searches in ascending order share most of their pages
    wanted = wanted[order]
    positions = np.minimum(np.searchsorted(keys, wanted), len(keys) - 1)
    found = keys[positions] == wanted
    return order[found], positions[found]


def row_counts(file: TensorFile) -> dict[str, int]:
    """Return the number of rows in each sparse table of a model file, by name, without reading any."""
    counts = {
        tensor.removeprefix(ROWS_PREFIX).rpartition(".")[0]: info.shape[0] if info.shape else 0
        for tensor, info in file.tensors.items()
        if tensor.startswith(ROWS_PREFIX) and tensor.endswith((".keys", ".weights"))
    }
    return dict(sorted(counts.items()))


class MappedRows:
    """A verified, private copy of a sparse table in a model file. Changes of the file never affect it.

    A large table is memory-mapped from a temporary file, so only the rows that are used take memory.
    Thread-safe. `open` creates it.

    Attributes:
        name: The sparse table's name.
        dim: The number of weights in a row.
    """

    def __init__(self, file: TensorFile, name: str, *, writable: bool) -> None:
        keys_name = keys_tensor(name)
        values_name = weights_tensor(name)
        keys = file.tensors.get(keys_name)
        weights = file.tensors.get(values_name)
        self._path = file.path
        self.name = name
        if weights is None or len(weights.shape) != 2 or not weights.shape[1]:
            raise self._corrupt("its weights are missing, or are not a matrix")
        rows, self.dim = weights.shape
        *expected, checksums = row_tensors(name, rows, self.dim).values()
        if [keys, weights] != expected:
            raise self._corrupt(f"it needs U64 keys [{rows}] and F32 weights")
        if file.tensors.get(checksums_tensor(name), checksums) != checksums:
            raise self._corrupt(f"it needs U64 checksums {[*checksums.shape]}")
        self._keys = TensorCopy(file, keys_name, writable=writable)
        self._weights = TensorCopy(file, values_name, writable=writable)
        self._verify(file)

    @classmethod
    def open(cls, file: TensorFile, *, writable: bool = False) -> dict[str, MappedRows]:
        """Copy and verify the sparse tables of a model file.

        Args:
            file: A safetensors file.
            writable: Makes `arrays` writable instead of read-only.

        Returns:
            The sparse tables by name; empty if the model is dense.

        Raises:
            BadCheckpoint: The file cannot be read or has changed, or its row tensors are corrupt.
            NotReady: The temporary directory has no room for a copy.
        """
        return {name: cls(file, name, writable=writable) for name in row_counts(file)}

    def __len__(self) -> int:
        """Return the number of stored rows."""
        return len(self._keys.array)

    def lookup(self, ids: Ids) -> Floats:
        """Return the rows of ``ids``, shape [n], as float32 [n, dim]; zeros for ids without a row."""
        return lookup_rows(*self.arrays, ids)

    def contains(self, ids: Ids) -> npt.NDArray[np.bool_]:
        """Return a mask [n] of the ``ids`` [n] that have a row."""
        mask = np.zeros(len(ids), np.bool_)
        mask[_find(self._keys.array, ids)[0]] = True
        return mask

    @property
    def arrays(self) -> tuple[Keys, Floats]:
        """The keys, uint64 [rows], and the weights, float32 [rows, dim]."""
        return self._keys.array, self._weights.array

    def offsets(self, slices: int) -> list[int]:
        """Return the boundaries that split the sorted rows among a table's ``slices`` slices."""
        return slice_offsets(self._keys.array, slices)

    def read(self, start: int, stop: int) -> RowBlock:
        """Return a copy of the rows at positions ``[start, stop)`` in the order of their keys."""
        return RowBlock(self._keys.read(start, stop), self._weights.read(start, stop))

    def blocks(self) -> Iterator[RowBlock]:
        """Yield all rows in the order of their keys, in whole pages, a few megabytes at a time."""
        page = page_rows(self.dim)
        count = page * max(BLOCK_BYTES // (page * (8 + 4 * self.dim)), 1)
        for start in range(0, len(self), count):
            yield self.read(start, min(start + count, len(self)))

    def _verify(self, file: TensorFile) -> None:
        name = checksums_tensor(self.name)
        last = np.empty(0, np.uint64)
        checksums = file.read(name) if name in file.tensors else None
        position = 1
        if checksums is not None and dense_checksum(file.metadata) not in (None, int(checksums[0])):
            raise self._corrupt(
                "it belongs to another model; was the file only partly overwritten?"
            )
        for block in self.blocks():
            keys = np.concatenate((last, block.keys))
            last = block.keys[-1:]
            if not (keys[1:] > keys[:-1]).all():
                raise self._corrupt("its keys do not ascend")
            if not np.isfinite(block.values).all():
                raise self._corrupt("it contains NaN or infinity")
            if checksums is not None:
                found = page_checksums(block)
                if (found != checksums[position : position + len(found)]).any():
                    raise self._corrupt("checksum mismatch")
                position += len(found)

    def _corrupt(self, reason: str) -> BadCheckpoint:
        return BadCheckpoint(f"{self._path}: sparse table {self.name!r} is corrupt: {reason}")


@contextlib.contextmanager
def dense_part(model: Path) -> Iterator[Path]:
    """Yield a temporary path for a model's dense tensors, and delete that file afterwards.

    Use this to save a model that has sparse tables. Write the dense tensors to the temporary path, and
    then call `add_rows` with ``model`` as its target. No reader then finds ``model`` without its rows.
    """
    path = model.with_name(f".{model.name}.dense")
    try:
        yield path
    finally:
        with contextlib.suppress(OSError):
            path.unlink()


class RowBlocks(Protocol):
    """A sparse table that can be read a few megabytes at a time, such as `MappedRows`."""

    @property
    def dim(self) -> int:
        """The number of weights in a row."""

    def __len__(self) -> int:
        """Return the number of rows."""

    def blocks(self) -> Iterator[RowBlock]:
        """Yield all rows in the order of their keys."""


def add_rows(
    path: Path, tables: Mapping[str, RowBlock | RowBlocks], target: Path | None = None
) -> None:
    """Atomically add sparse tables to a model file, replacing those of the same names.

    Args:
        path: A safetensors file, such as one that `paramserver.training.task.Task.save` wrote.
        tables: The rows by table name: in memory, from `paramserver.config.spec.rows.coalesce`, or
            those of another model file, which are copied a few megabytes at a time.
        target: If given, the result is written to this file, and ``path`` is not changed.

    Raises:
        BadCheckpoint: One of the files is corrupt.
        NotReady: The file cannot be written; it is unchanged.
    """
    added: dict[str, TensorInfo] = {}
    shapes: dict[str, tuple[int, ...]] = {}
    for name, rows in tables.items():
        shapes[name] = rows.values.shape if isinstance(rows, RowBlock) else (len(rows), rows.dim)
        added |= row_tensors(name, *shapes[name])
    with extend_safetensors(path, target or path, added) as writer:
        for name, rows in tables.items():
            own = RowWriter(writer, name, *shapes[name])
            for block in (rows,) if isinstance(rows, RowBlock) else rows.blocks():
                own.append(block)


def write_rows(path: Path, tables: Mapping[str, RowBlock | RowBlocks]) -> None:
    """Write a file that has only sparse tables; see `add_rows`."""
    write_safetensors(path, {}, {})
    add_rows(path, tables)
