"""Defines the arrays that a model reads: dense features, followed by sparse features or by ids.

This module needs only NumPy, so workers can import it without loading Arrow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats

Rows = slice | npt.NDArray[np.integer]
"""A selection of rows: a slice, or non-negative row indices."""
KnownIds = Callable[[npt.NDArray[np.int64]], npt.NDArray[np.bool_]]
"""Returns a mask of the ids for which a model has weights."""


MIN_ASSIGNED_CELLS = 1 << 13
"""The fewest sparse entries for which indexed assignment is tried instead of `np.add.at`.

`np.add.at` holds the GIL, which stalls training while another thread reads ahead. Assignment is
correct only if no cell repeats, and checking that pays off only for many entries.
"""


@dataclass(frozen=True, eq=False)
class Sparse:
    """A matrix [rows, width] in compressed sparse row (CSR) format, as in SciPy.

    Entries of a row that have the same column are summed.

    Attributes:
        indptr: Integers [rows + 1], from 0: row ``i`` has the entries ``indptr[i]:indptr[i + 1]``.
        indices: Integers [entries]: the column of each entry.
        values: float32 [entries].
        width: The number of columns; None if ``indices`` are ids, which may be any int64.
    """

    indptr: npt.NDArray[np.integer]
    indices: npt.NDArray[np.integer]
    values: Floats
    width: int | None

    def __len__(self) -> int:
        return len(self.indptr) - 1

    def __getitem__(self, rows: Rows) -> Sparse:
        entries: Rows
        length = 0
        if not isinstance(rows, slice) and self._common_length:
            length = self._common_length  # copy whole rows, instead of each entry
            entries = rows
            indptr = np.arange(0, len(rows) * length + 1, length)
        else:
            entries, indptr = self._locate(rows)

        def select(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
            if array.strides == (0,) and len(array):  # as in a block whose values are all 1
                return np.full(indptr[-1], array[0])
            return take(array.reshape(-1, length) if length else array, entries).reshape(-1)

        return Sparse(indptr, select(self.indices), select(self.values), self.width)

    @cached_property
    def _common_length(self) -> int:
        """The number of entries in every row, as with one-hot columns; 0 if the rows differ."""
        lengths = np.diff(self.indptr)
        return int(lengths[0]) if len(lengths) and (lengths == lengths[0]).all() else 0

    def _locate(self, rows: Rows) -> tuple[Rows, npt.NDArray[np.int64]]:
        """Return the positions of the entries of ``rows``, and the `indptr` of those rows alone."""
        starts = self.indptr[:-1][rows]
        stops = self.indptr[1:][rows]
        lengths = stops - starts
        indptr = offsets(lengths)
        if isinstance(rows, slice) and rows.step in (None, 1):
            return slice(starts[0], stops[-1]) if len(starts) else slice(0), indptr
        entries = np.repeat(starts - indptr[:-1], lengths)
        entries += np.arange(indptr[-1])
        return entries, indptr

    @staticmethod
    def concatenate(parts: Sequence[Sparse]) -> Sparse:
        """Stack the rows of one or more matrices of the same width."""
        return Sparse(
            offsets(np.concatenate([np.diff(part.indptr) for part in parts])),
            np.concatenate([part.indices for part in parts]),
            np.concatenate([part.values for part in parts]),
            parts[0].width,
        )


@dataclass(frozen=True, eq=False)
class IdBatch:
    """The (id, value) entries of some examples, as a CSR matrix with a column per distinct id.

    A model looks up one row of weights per element of `ids`, and `indices` address those rows. An
    example may have no entry, or several entries with the same id. ``batch[rows]`` selects examples.

    Attributes:
        ids: int64 [distinct], ascending. Every id occurs in at least one entry.
        indptr: int32 [rows + 1], from 0: example ``i`` has the entries ``indptr[i]:indptr[i + 1]``.
        indices: int32 [entries]: the position of each entry's id in `ids`.
        values: float32 [entries].
    """

    ids: npt.NDArray[np.int64]
    indptr: npt.NDArray[np.int32]
    indices: npt.NDArray[np.int32]
    values: Floats

    def __len__(self) -> int:
        return len(self.indptr) - 1

    def __getitem__(self, rows: Rows) -> IdBatch:
        matrix = Sparse(self.indptr, self.indices, self.values, len(self.ids))
        return IdBatch.compact(self.ids, matrix[rows])

    @staticmethod
    def of(
        indptr: npt.NDArray[np.integer],
        ids: npt.NDArray[np.integer],
        values: npt.NDArray[np.floating],
    ) -> IdBatch:
        """Build a batch from sparse rows in CSR form, given the id and the value of each entry."""
        distinct, indices = np.unique(ids.astype(np.int64, copy=False), return_inverse=True)
        floats = np.ascontiguousarray(values, np.float32)
        return IdBatch(distinct, indptr.astype(np.int32), indices.astype(np.int32), floats)

    @staticmethod
    def compact(ids: npt.NDArray[np.int64], matrix: Sparse) -> IdBatch:
        """Build a batch from a matrix whose column ``j`` stands for ``ids[j]``.

        Ids that no entry uses are left out. ``ids`` must be ascending, so nothing needs to be sorted.
        """
        columns = matrix.indices.astype(np.intp, copy=False)
        used = np.zeros(len(ids), np.bool_)
        used[columns] = True
        kept = np.flatnonzero(used)
        position = np.empty(len(ids), np.int32)
        position[kept] = np.arange(len(kept), dtype=np.int32)
        values = np.ascontiguousarray(matrix.values, np.float32)
        return IdBatch(
            ids.take(kept), matrix.indptr.astype(np.int32), position.take(columns), values
        )

    @staticmethod
    def concatenate(parts: Sequence[IdBatch]) -> IdBatch:
        """Stack the examples of any number of batches."""
        if not parts:
            return IdBatch.of(np.zeros(1, np.int32), np.zeros(0, np.int64), np.zeros(0))
        if len(parts) == 1:
            return parts[0]
        ids = np.concatenate([part.ids for part in parts])
        order = np.argsort(ids, kind="stable")  # which merges the sorted runs
        first = np.ones(len(ids), np.bool_)
        ids = ids[order]
        np.not_equal(ids[1:], ids[:-1], out=first[1:])
        position = np.empty(len(ids), np.int32)
        position[order] = np.cumsum(first, dtype=np.int32) - 1
        maps = np.split(position, np.cumsum([len(part.ids) for part in parts[:-1]]))
        return IdBatch(
            ids[first],
            offsets(np.concatenate([np.diff(part.indptr) for part in parts])).astype(np.int32),
            np.concatenate([m.take(part.indices) for m, part in zip(maps, parts, strict=True)]),
            np.concatenate([part.values for part in parts]),
        )


@dataclass(frozen=True, eq=False)
class Encoded:
    """Rows of model inputs. ``encoded[rows]`` selects rows.

    Attributes:
        dense: The dense features [rows, dense features], of which there may be none. float32 values
            need no further preprocessing. Unsigned integers (pixels, tokens) are multiplied by a scale
            for each minibatch.
        sparse: The sparse features that follow the dense features, or the ids, if there are any.
        weights: The sample weights [rows], if there are any. They are not inputs of the model.
    """

    dense: npt.NDArray[Any]
    sparse: Sparse | None = None
    weights: Floats | None = None

    def __len__(self) -> int:
        return len(self.dense)

    def __getitem__(self, rows: Rows) -> Encoded:
        sparse = None if self.sparse is None else self.sparse[rows]
        weights = None if self.weights is None else take(self.weights, rows)
        return Encoded(take(self.dense, rows), sparse, weights)

    @property
    def width(self) -> int:
        """The number of features per row, not counting ids."""
        return int(self.dense.shape[1]) + (0 if self.sparse is None else self.sparse.width or 0)

    def id_batch(self) -> IdBatch | None:
        """Return the rows' ids, which a sparse model looks up, or None if the rows have no ids."""
        if self.sparse is None or self.sparse.width is not None:
            return None
        return IdBatch.of(self.sparse.indptr, self.sparse.indices, self.sparse.values)

    @staticmethod
    def concatenate(parts: Sequence[Encoded]) -> Encoded:
        """Stack the rows of one or more parts with the same features."""
        if len(parts) == 1:
            return parts[0]
        sparse = [part.sparse for part in parts if part.sparse is not None]
        dense = np.concatenate([part.dense for part in parts])
        given = [part.weights for part in parts if part.weights is not None]
        weights = np.concatenate(given) if given else None
        return Encoded(dense, Sparse.concatenate(sparse) if sparse else None, weights)

    def to_dense(self, out: Floats | None = None, scale: float = 1.0) -> Floats:
        """Return all features, but no ids, as one array.

        Args:
            out: An optional C-contiguous float32 [rows, width] array for the result.
            scale: The factor for the dense features.

        Returns:
            float32 [rows, width].
        """
        rows, first = self.dense.shape
        width = self.width
        if out is None:
            out = np.empty((rows, width), np.float32)
        dense = out if first == width else out[:, :first]
        dense[...] = self.dense
        if scale != 1:
            dense *= np.float32(scale)  # twice as fast as converting within the multiplication
        if self.sparse is not None and self.sparse.width:
            assert out.flags.c_contiguous  # or `reshape` would copy
            out[:, first:] = 0
            starts = np.arange(first, rows * width, width)
            indptr = self.sparse.indptr
            cells = starts.repeat(indptr[1:] - indptr[:-1]) + self.sparse.indices
            if len(cells) >= MIN_ASSIGNED_CELLS and (cells[1:] > cells[:-1]).all():
                out.reshape(-1)[cells] = self.sparse.values
            else:
                np.add.at(out.reshape(-1), cells, self.sparse.values)
        return out


def offsets(lengths: npt.NDArray[np.integer]) -> npt.NDArray[np.int64]:
    """Return the offsets of consecutive ranges with these lengths: [2, 3] gives [0, 2, 5]."""
    result = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, out=result[1:])
    return result


def take(array: npt.NDArray[Any], rows: Rows) -> npt.NDArray[Any]:
    """Return ``array[rows]``."""
    # `take` is faster than indexing, but would first copy all of a non-contiguous array.
    if isinstance(rows, slice) or not array.flags.c_contiguous:
        return array[rows]
    return np.asarray(array.take(rows, axis=0))


Features = npt.NDArray[np.float32] | npt.NDArray[np.uint8]

Labels = npt.NDArray[Any]
"""int32 class indices, or targets [rows, outputs].

Targets are float64 in their original units, and become float32 only once they are standardized. A time
such as 1,700,000,080 seconds would otherwise be rounded to a multiple of 128.
"""


class RawFeatures(Protocol):
    """Unpreprocessed features [rows, features]: an array, or a lazy array-like object.

    ``x[rows]`` selects rows, and ``numpy.asarray(x)`` materializes the array.
    """

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape (rows, features)."""

    @property
    def dtype(self) -> np.dtype[Any]:
        """The element type."""

    def __len__(self) -> int: ...

    def __getitem__(self, rows: Any, /) -> Any: ...

    def __array__(self) -> npt.NDArray[Any]: ...


Mask = npt.NDArray[np.bool_]


FLOAT32_MAX = float(np.finfo(np.float32).max)


def fits_float32(values: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
    """Return a mask of the values that are finite when cast to float32."""
    if values.dtype.itemsize <= np.dtype(np.float32).itemsize:
        return np.asarray(np.isfinite(values))  # float16 cannot hold float32's maximum
    return np.asarray(np.abs(values) <= FLOAT32_MAX)


def invalid_weights(weights: npt.NDArray[Any]) -> Mask:
    """Return a mask of the sample weights that are negative, or are not a finite float32."""
    return ~fits_float32(weights) | (weights < 0)
