"""The rows of sparse tables in a model file, which is a plain safetensors file.

Beside its dense tensors, the file has these for each sparse table:

    rows.<name>.keys       uint64 [rows], ascending: `paramserver.config.spec.rows.keys_of` the ids
    rows.<name>.weights    float32 [rows, dim]
    rows.<name>.checksums  uint64 [pages]: xxh3-64 of a page's weights, seeded with that of its keys.
                           Optional: remove it if you edit the rows.

A page consists of as many rows as fit in 8 KiB with their keys, and has at least one row. The checksum
of a page is verified when the page is first read.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats
from paramserver.checkpoint.row_checksums import page_checksums, page_count, page_rows
from paramserver.checkpoint.tensors import (
    MappedTensors,
    TensorInfo,
    TensorWriter,
    extend_safetensors,
)
from paramserver.config import Ids, Keys, RowBlock, keys_of, slice_offsets
from paramserver.errors import BadCheckpoint

ROWS_PREFIX = "rows."
"""The start of the names of all row tensors. Readers of dense weights skip those."""
BLOCK_BYTES = 4 << 20
CHECKED_KEYS = 256
"""How many keys, evenly spread, are checked for their order when a file is opened."""
SMALL_TABLE = 1 << 16
"""The order of all keys is checked on opening if a table has at most this many rows."""

Positions = npt.NDArray[np.intp]
_Check = Callable[[Positions], None]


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
    """Return the tensors that store a sparse table."""
    return {
        keys_tensor(table): TensorInfo("U64", (rows,)),
        weights_tensor(table): TensorInfo("F32", (rows, dim)),
        checksums_tensor(table): TensorInfo("U64", (page_count(rows, dim),)),
    }


class RowWriter:
    """Fills the `row_tensors` of a table of ``rows`` rows, from blocks of any size."""

    def __init__(self, writer: TensorWriter, table: str, rows: int, dim: int) -> None:
        self._writer, self._table, self._left = writer, table, rows
        self._partial_page = RowBlock.empty(dim)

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


def lookup_rows(keys: Keys, weights: Floats, ids: Ids, check: _Check | None = None) -> Floats:
    """Return the row of each of the ``ids``, or zeros for an id that has no row.

    The rows are given as ascending ``keys`` and their ``weights``. `_find` describes ``check``.
    """
    rows = np.zeros((len(ids), weights.shape[1]), np.float32)
    found, positions = _find(keys, ids, check)
    rows[found] = weights[positions]
    return rows


def _find(keys: Keys, ids: Ids, check: _Check | None) -> tuple[Positions, Positions]:
    """Search for ``ids`` in the ascending ``keys``.

    Returns the indices of the IDs that were found, and their positions in ``keys``. ``check`` is called
    with the positions on both sides of where each search ended, to verify their checksums. If those
    keys are intact, the result is right even if other keys are corrupt.
    """
    if not len(keys):
        return np.empty(0, np.intp), np.empty(0, np.intp)
    wanted = keys_of(ids.astype(np.int64, casting="same_kind", copy=False))
    order = np.argsort(wanted)  # searches in ascending order share most of their pages
    wanted = wanted[order]
    positions = np.minimum(np.searchsorted(keys, wanted), len(keys) - 1)
    if check is not None:
        check(np.concatenate((positions, np.maximum(positions - 1, 0))))
    found = keys[positions] == wanted
    return order[found], positions[found]


class MappedRows:
    """A sparse table in a model file. It is memory-mapped, so only the rows that are used are read.

    Thread-safe. `open` creates it.

    Attributes:
        name: The sparse table's name.
        dim: The number of weights in a row.
    """

    def __init__(self, file: MappedTensors, name: str) -> None:
        keys_name, values_name = keys_tensor(name), weights_tensor(name)
        keys, weights = file.tensors.get(keys_name), file.tensors.get(values_name)
        self._file, self.name = file, name
        if weights is None or len(weights.shape) != 2 or not weights.shape[1]:
            raise self._corrupt("its weights are missing, or are not a matrix")
        rows, self.dim = weights.shape
        *expected, checksums = row_tensors(name, rows, self.dim).values()
        if [keys, weights] != expected:
            raise self._corrupt(f"it needs U64 keys [{rows}] and F32 weights")
        self._keys, self._weights = file.view(keys_name), file.view(values_name)
        self._check_order(self._keys[:: 1 if rows <= SMALL_TABLE else rows // CHECKED_KEYS])
        self._checksums, self._checked = None, np.zeros(checksums.shape, np.bool_)
        if checksums_tensor(name) in file.tensors:
            if file.tensors[checksums_tensor(name)] != checksums:
                raise self._corrupt(f"it needs U64 checksums {[*checksums.shape]}")
            self._checksums = file.view(checksums_tensor(name))

    @classmethod
    def open(cls, path: Path, *, writable: bool = False) -> dict[str, MappedRows]:
        """Map the sparse tables of a model file.

        Args:
            path: A safetensors file.
            writable: Makes `arrays` copy-on-write instead of read-only.

        Returns:
            The sparse tables by name; empty if the model is dense.

        Raises:
            BadCheckpoint: The file cannot be read, or its row tensors are malformed.
        """
        file = MappedTensors(path, writable=writable)
        names = {
            tensor.removeprefix(ROWS_PREFIX).rpartition(".")[0]
            for tensor in file.tensors
            if tensor.startswith(ROWS_PREFIX) and tensor.endswith((".keys", ".weights"))
        }
        return {n: cls(file, n) for n in sorted(names)}

    def __len__(self) -> int:
        """Return the number of stored rows."""
        return len(self._keys)

    def lookup(self, ids: Ids) -> Floats:
        """Return the rows of ``ids``, shape [n], as float32 [n, dim]; zeros for ids without a row.

        Raises:
            BadCheckpoint: One of these rows contains NaN or infinity, or its page is corrupt.
        """
        return self._check_finite(lookup_rows(self._keys, self._weights, ids, self._check_rows))

    def contains(self, ids: Ids) -> npt.NDArray[np.bool_]:
        """Return a mask [n] of the ``ids`` [n] that have a row."""
        mask = np.zeros(len(ids), np.bool_)
        mask[_find(self._keys, ids, self._check_rows)[0]] = True
        return mask

    @property
    def arrays(self) -> tuple[Keys, Floats]:
        """The mapped keys, uint64 [rows], and weights, float32 [rows, dim]; see `verify`."""
        return self._keys, self._weights

    def verify(self) -> None:
        """Check all checksums, for a caller that uses the `arrays`; raises as `read`."""
        for _ in self.blocks() if self._checksums is not None else ():
            pass

    def offsets(self, slices: int) -> list[int]:
        """Return the boundaries that split the sorted rows among a table's ``slices`` slices."""
        return slice_offsets(self._keys, slices)

    def read(self, start: int, stop: int) -> RowBlock:
        """Return a copy of the rows at positions ``[start, stop)`` in the order of their keys.

        Raises:
            BadCheckpoint: The keys do not ascend, a row contains NaN or infinity, or a page is corrupt.
        """
        size = page_rows(self.dim)
        first = max(start - 1, 0) // size * size  # the order must hold between blocks too
        last = min(-(-stop // size) * size, len(self))
        keys = self._file.read(keys_tensor(self.name), first, last)
        self._check_order(keys)
        weights = self._file.read(weights_tensor(self.name), first, last)
        pages = RowBlock(keys, self._check_finite(weights))
        self._check_pages(first // size, pages)
        return pages.part(start - first, stop - first)

    def blocks(self) -> Iterator[RowBlock]:
        """Yield all rows in the order of their keys, a few megabytes at a time; raises as `read`."""
        count = max(BLOCK_BYTES // (8 + 4 * self.dim), 1)
        for start in range(0, len(self), count):
            yield self.read(start, min(start + count, len(self)))

    def _check_rows(self, positions: Positions) -> None:
        if self._checksums is not None:
            size = page_rows(self.dim)
            pages, rows = positions // size, RowBlock(self._keys, self._weights)
            for page in np.unique(pages[~self._checked[pages]]).tolist():
                self._check_pages(page, rows.part(page * size, (page + 1) * size))

    def _check_pages(self, first: int, pages: RowBlock) -> None:
        if self._checksums is not None:
            found = page_checksums(pages)
            if (found != self._checksums[first : first + len(found)]).any():
                raise self._corrupt("checksum mismatch")
            self._checked[first : first + len(found)] = True

    def _check_order(self, keys: Keys) -> None:
        if not (keys[1:] > keys[:-1]).all():
            raise self._corrupt("its keys do not ascend")

    def _check_finite(self, rows: Floats) -> Floats:
        if not np.isfinite(rows).all():
            raise self._corrupt("it contains NaN or infinity")
        return rows

    def _corrupt(self, reason: str) -> BadCheckpoint:
        return BadCheckpoint(f"{self._file.path}: sparse table {self.name!r} is corrupt: {reason}")


@contextlib.contextmanager
def dense_part(model: Path) -> Iterator[Path]:
    """Yield a temporary path for a model's dense tensors, and delete that file afterwards.

    The caller adds the rows while it copies the file to ``model``, so ``model`` is never incomplete.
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
