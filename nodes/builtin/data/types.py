"""Array types for features and labels."""

from __future__ import annotations

import base64
from typing import Annotated, Any, Protocol

import numpy as np
import numpy.typing as npt
from pydantic import PlainSerializer, PlainValidator

Features = npt.NDArray[np.float32] | npt.NDArray[np.uint8]

Labels = npt.NDArray[np.int32] | npt.NDArray[np.float32]


def _from_base64(value: object) -> object:
    return np.frombuffer(base64.b64decode(value), "<f8") if isinstance(value, str) else value


def _to_base64(values: npt.NDArray[np.float64]) -> str:
    return base64.b64encode(values.astype("<f8").tobytes()).decode()


StoredDoubles = Annotated[
    npt.NDArray[np.float64], PlainValidator(_from_base64), PlainSerializer(_to_base64)
]
"""A float64 vector that pydantic stores exactly in JSON."""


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
