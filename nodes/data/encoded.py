"""Model inputs in their stored form: dense features, followed by sparse ones. NumPy only."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats

Rows = slice | npt.NDArray[np.integer]
"""A selection of rows: a slice, or non-negative row indices."""


@dataclass(frozen=True, eq=False)
class Sparse:
    """A matrix [rows, width] in compressed sparse row (CSR) format, as in SciPy.

    Entries of a row that have the same column are summed.

    Attributes:
        indptr: Integers [rows + 1], from 0: row ``i`` has the entries ``indptr[i]:indptr[i + 1]``.
        indices: Integers [entries]: the column of each entry.
        values: float32 [entries].
        width: The number of columns.
    """

    indptr: npt.NDArray[np.integer]
    indices: npt.NDArray[np.integer]
    values: Floats
    width: int

    def __len__(self) -> int:
        return len(self.indptr) - 1

    def __getitem__(self, rows: Rows) -> Sparse:
        starts, stops = self.indptr[:-1][rows], self.indptr[1:][rows]
        lengths = stops - starts
        indptr = offsets(lengths)
        entries: Rows
        if isinstance(rows, slice) and rows.step in (None, 1):
            entries = slice(starts[0], stops[-1]) if len(starts) else slice(0)
        else:
            entries = np.repeat(starts - indptr[:-1], lengths) + np.arange(indptr[-1])
        return Sparse(indptr, self.indices[entries], self.values[entries], self.width)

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
class Encoded:
    """Rows of model inputs. ``encoded[rows]`` selects rows.

    Attributes:
        dense: The first features [rows, dense features], possibly none. float32 values are final.
            Unsigned integers (pixels, tokens) are multiplied by a scale for each minibatch.
        sparse: The remaining features, if there are any.
    """

    dense: npt.NDArray[Any]
    sparse: Sparse | None = None

    def __len__(self) -> int:
        return len(self.dense)

    def __getitem__(self, rows: Rows) -> Encoded:
        return Encoded(take(self.dense, rows), None if self.sparse is None else self.sparse[rows])

    @property
    def width(self) -> int:
        """The number of features per row."""
        return int(self.dense.shape[1]) + (0 if self.sparse is None else self.sparse.width)

    @staticmethod
    def concatenate(parts: Sequence[Encoded]) -> Encoded:
        """Stack the rows of one or more parts with the same features."""
        if len(parts) == 1:
            return parts[0]
        sparse = [part.sparse for part in parts if part.sparse is not None]
        dense = np.concatenate([part.dense for part in parts])
        return Encoded(dense, Sparse.concatenate(sparse) if sparse else None)

    def to_dense(self, out: Floats | None = None, scale: float = 1.0) -> Floats:
        """Return all features as one array.

        Args:
            out: An optional C-contiguous float32 [rows, width] array for the result.
            scale: The factor for the dense features.

        Returns:
            float32 [rows, width].
        """
        if out is None:
            out = np.empty((len(self), self.width), np.float32)
        first = self.dense.shape[1]
        dense = out if self.sparse is None else out[:, :first]
        dense[...] = self.dense
        if scale != 1:
            dense *= np.float32(scale)  # twice as fast as converting within the multiplication
        if self.sparse is not None:
            assert out.flags.c_contiguous  # or `reshape` would copy
            out[:, first:] = 0
            starts = np.arange(len(self)) * self.width + first
            cells = np.repeat(starts, np.diff(self.sparse.indptr)) + self.sparse.indices
            np.add.at(out.reshape(-1), cells, self.sparse.values)
        return out


def offsets(lengths: npt.NDArray[np.integer]) -> npt.NDArray[np.int64]:
    """Return the start of each of some consecutive ranges, followed by the end of the last."""
    result = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, out=result[1:])
    return result


def take(array: npt.NDArray[Any], rows: Rows) -> npt.NDArray[Any]:
    """Return ``array[rows]``."""
    # `take` is faster than indexing, but would first copy all of a non-contiguous array.
    if isinstance(rows, slice) or not array.flags.c_contiguous:
        return array[rows]
    return array.take(rows, axis=0)
