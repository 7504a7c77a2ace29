"""The rows of sparse tables in a model file, which is a plain safetensors file.

Beside its dense tensors, the file has two for each row table:

    rows.<name>.keys      uint64 [rows], ascending: `paramserver.spec.rows.keys_of` the ids
    rows.<name>.weights   float32 [rows, dim]
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats
from paramserver.checkpoint.tensors import MappedTensors, TensorInfo, extend_safetensors
from paramserver.errors import BadCheckpoint
from paramserver.spec.rows import Ids, Keys, RowBlock, keys_of, slice_offsets

ROWS_PREFIX = "rows."
"""The start of the names of all row tensors. Readers of dense weights skip those."""
BLOCK_BYTES = 4 << 20
CHECKED_KEYS = 256
"""How many keys, evenly spread, are checked for their order when a file is opened."""
SMALL_TABLE = 1 << 16
"""Up to this many rows, all keys are checked."""


def keys_tensor(table: str) -> str:
    """Return the name of the tensor with a row table's keys."""
    return f"{ROWS_PREFIX}{table}.keys"


def weights_tensor(table: str) -> str:
    """Return the name of the tensor with a row table's weights."""
    return f"{ROWS_PREFIX}{table}.weights"


def row_tensors(table: str, rows: int, dim: int) -> dict[str, TensorInfo]:
    """Return the two tensors that store a row table."""
    return {
        keys_tensor(table): TensorInfo("U64", (rows,)),
        weights_tensor(table): TensorInfo("F32", (rows, dim)),
    }


def lookup_rows(keys: Keys, weights: Floats, ids: Ids) -> Floats:
    """Return the rows of ``ids`` among the ``weights`` of ascending ``keys``; zeros for the others."""
    rows = np.zeros((len(ids), weights.shape[1]), np.float32)
    found, positions = _find(keys, ids)
    rows[found] = weights[positions]
    return rows


def _find(keys: Keys, ids: Ids) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.intp]]:
    """Return the indices of the ``ids`` that are among ascending ``keys``, and their positions."""
    if not len(keys):
        return np.empty(0, np.intp), np.empty(0, np.intp)
    wanted = keys_of(ids.astype(np.int64, casting="same_kind", copy=False))
    order = np.argsort(wanted)  # searches in ascending order share most of their pages
    wanted = wanted[order]
    positions = np.minimum(np.searchsorted(keys, wanted), len(keys) - 1)
    found = keys[positions] == wanted
    return order[found], positions[found]


class MappedRows:
    """A row table in a model file. It is memory-mapped, so only the rows that are used are read.

    Thread-safe. `open` creates it.

    Attributes:
        name: The row table's name.
        dim: The number of weights in a row.
    """

    def __init__(self, file: MappedTensors, name: str, keys_name: str, values_name: str) -> None:
        keys, weights = file.tensors.get(keys_name), file.tensors.get(values_name)
        self._file, self.name = file, name
        self._keys_name, self._values_name = keys_name, values_name
        if weights is None or len(weights.shape) != 2 or not weights.shape[1]:
            raise self._corrupt("its weights are missing, or are not a matrix")
        rows, self.dim = weights.shape
        if (keys, weights) != tuple(row_tensors(name, rows, self.dim).values()):
            raise self._corrupt(f"it needs U64 keys [{rows}] and F32 weights")
        self._keys, self._weights = file.view(keys_name), file.view(values_name)
        self._check_order(self._keys[:: 1 if rows <= SMALL_TABLE else rows // CHECKED_KEYS])

    @classmethod
    def open(cls, path: Path, *, writable: bool = False) -> dict[str, MappedRows]:
        """Map the row tables of a model file.

        Args:
            path: A safetensors file.
            writable: Makes `arrays` copy-on-write instead of read-only.

        Returns:
            The row tables by name; empty if the model is dense.

        Raises:
            BadCheckpoint: The file cannot be read, or its row tensors are malformed.
        """
        file = MappedTensors(path, writable=writable)
        names = {
            tensor.removeprefix(ROWS_PREFIX).rpartition(".")[0]
            for tensor in file.tensors
            if tensor.startswith(ROWS_PREFIX) and tensor.endswith((".keys", ".weights"))
        }
        return {n: cls(file, n, keys_tensor(n), weights_tensor(n)) for n in sorted(names)}

    def __len__(self) -> int:
        """Return the number of stored rows."""
        return len(self._keys)

    def lookup(self, ids: Ids) -> Floats:
        """Return the rows of ``ids``, shape [n], as float32 [n, dim]; zeros for ids without a row.

        Raises:
            BadCheckpoint: One of these rows contains NaN or infinity.
        """
        return self._check_finite(lookup_rows(self._keys, self._weights, ids))

    def contains(self, ids: Ids) -> npt.NDArray[np.bool_]:
        """Return a mask [n] of the ``ids`` [n] that have a row."""
        mask = np.zeros(len(ids), np.bool_)
        mask[_find(self._keys, ids)[0]] = True
        return mask

    @property
    def arrays(self) -> tuple[Keys, Floats]:
        """The mapped keys, uint64 [rows], and weights, float32 [rows, dim]."""
        return self._keys, self._weights

    def offsets(self, slices: int) -> list[int]:
        """Return the positions at which the rows divide among the slices of a table."""
        return slice_offsets(self._keys, slices)

    def read(self, start: int, stop: int) -> RowBlock:
        """Return a copy of the rows at positions ``[start, stop)`` in the order of their keys.

        Raises:
            BadCheckpoint: The keys do not ascend, or a row contains NaN or infinity.
        """
        before = min(start, 1)  # the order must hold between blocks too
        keys = self._file.read(self._keys_name, start - before, stop)
        self._check_order(keys)
        weights = self._file.read(self._values_name, start, stop)
        return RowBlock(keys[before:], self._check_finite(weights))

    def blocks(self) -> Iterator[RowBlock]:
        """Yield all rows in the order of their keys, a few megabytes at a time; raises as `read`."""
        count = max(BLOCK_BYTES // (8 + 4 * self.dim), 1)
        for start in range(0, len(self), count):
            yield self.read(start, min(start + count, len(self)))

    def _check_order(self, keys: Keys) -> None:
        if not (keys[1:] > keys[:-1]).all():
            raise self._corrupt("its keys do not ascend")

    def _check_finite(self, rows: Floats) -> Floats:
        if not np.isfinite(rows).all():
            raise self._corrupt("it contains NaN or infinity")
        return rows

    def _corrupt(self, reason: str) -> BadCheckpoint:
        return BadCheckpoint(f"{self._file.path}: row table {self.name!r} is corrupt: {reason}")


@contextlib.contextmanager
def dense_part(model: Path) -> Iterator[Path]:
    """Yield a temporary name for a model's dense tensors, so that ``model`` never lacks its rows."""
    path = model.with_name(f".{model.name}.dense")
    try:
        yield path
    finally:
        with contextlib.suppress(OSError):
            path.unlink()


def add_rows(
    path: Path, tables: Mapping[str, RowBlock | MappedRows], target: Path | None = None
) -> None:
    """Atomically add row tables to a model file, replacing those of the same names.

    Args:
        path: A safetensors file, such as one that `paramserver.training.task.Task.save` wrote.
        tables: The rows by table name: in memory, from `paramserver.spec.rows.coalesce`, or those
            of another model file, which are copied a few megabytes at a time.
        target: If given, this file is written, and ``path`` stays as it is.

    Raises:
        BadCheckpoint: One of the files is corrupt.
        NotReady: The file cannot be written; it is unchanged.
    """
    added: dict[str, TensorInfo] = {}
    for name, rows in tables.items():
        shape = (len(rows), rows.dim) if isinstance(rows, MappedRows) else rows.values.shape
        added |= row_tensors(name, *shape)
    with extend_safetensors(path, target or path, added) as writer:
        for name, rows in tables.items():
            for block in rows.blocks() if isinstance(rows, MappedRows) else (rows,):
                writer.append(keys_tensor(name), block.keys)
                writer.append(weights_tensor(name), block.values)
