"""Array types for features and labels."""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

Features = npt.NDArray[np.float32] | npt.NDArray[np.uint8]

Labels = npt.NDArray[np.int32] | npt.NDArray[np.float32]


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
