"""Recognizes the kinds of data that can be passed in memory, without importing their libraries."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from numbers import Real
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.dataset import Dataset
from nodes.errors import DataError
from paramserver.errors import NotReady, UserError

SPARSE_COLUMN = "features"
"""The column that holds the rows of a LIBSVM file or of a SciPy sparse matrix."""


class DataFrame(Protocol):
    """A pandas or Polars data frame, an Arrow table, or a Ray Dataset."""

    @property
    def columns(self) -> Any:
        """The columns, or their names."""


InMemoryData = Dataset | DataFrame | Iterable[Any]
"""A `Dataset`, a data frame or a stream with a label column, (x, y), (x, y, x_test, y_test), or an
iterable of (x, y) minibatches.
"""


def is_frame(data: object) -> bool:
    """Return True for a data frame, an Arrow table or a dict of columns."""
    return isinstance(data, Mapping) or (
        hasattr(data, "columns") and (hasattr(data, "__arrow_c_stream__") or hasattr(data, "iloc"))
    )


def is_sparse_matrix(data: object) -> bool:
    """Return True for a SciPy sparse matrix or array, without importing SciPy."""
    return hasattr(data, "tocsr") and hasattr(data, "nnz")


def is_spark_frame(data: object) -> bool:
    """Return True for a Spark DataFrame, without importing PySpark."""
    return hasattr(type(data), "mapInArrow")


def is_stream(data: object) -> bool:
    """Return True for a Ray Dataset, or an iterator of Arrow batches or data frames."""
    return isinstance(data, Iterator) or is_ray_dataset(data)


def is_ray_dataset(data: object) -> bool:
    """Return True for a Ray Dataset, without importing Ray."""
    return isinstance(data, getattr(sys.modules.get("ray.data"), "Dataset", ()))


def to_array(given: Any, name: str) -> npt.NDArray[Any]:
    """Convert a list, an array or a tensor on any device to an array of numbers or strings.

    Raises:
        DataError: That is not possible; the message calls the value ``name``.
    """
    try:
        if hasattr(given, "detach"):  # a PyTorch tensor
            given = given.detach().cpu()
        array = infer_objects(np.asarray(given))
    except (TypeError, ValueError) as error:
        raise DataError(f"data: cannot convert {name} to an array: {error}") from error
    if array.dtype.kind not in "buifUS":
        raise DataError(f"data: {name} has dtype {array.dtype}, expected numbers or strings")
    return array


def infer_objects(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Convert an object array to a numeric or string array if its elements allow it.

    pandas produces object arrays for strings and for mixed column dtypes, such as float64 and bool.
    """
    if array.dtype.kind in "OT" and all(isinstance(value, str) for value in array.flat):
        return array.astype(str)
    if array.dtype.kind == "O" and all(isinstance(value, Real | np.bool_) for value in array.flat):
        return np.array(array.tolist())
    return array


def is_batched(data: object) -> bool:
    """Return True for an iterable of minibatches or of data frames. Does not start to iterate."""
    if isinstance(data, list | tuple):  # as opposed to (x, y) and (x, y, x_test, y_test)
        return bool(data) and all(
            is_pair(item) and all(getattr(part, "ndim", 0) for part in item) for item in data
        )
    whole = isinstance(data, str | bytes) or hasattr(data, "__array__") or is_frame(data)
    return isinstance(data, Iterable) and not whole and not is_ray_dataset(data)


def peek(batches: Iterable[Any]) -> tuple[bool, Iterator[Any]]:
    """Look at the first item of ``batches`` without losing it.

    The result is a flag that is True for minibatches and False for data frames, and an iterator over
    all items, including the first.
    """
    rest = iter(batches)
    first = list(islice(rest, 1))
    return any(isinstance(item, list | tuple) for item in first), chain(first, rest)


def is_pair(item: object) -> bool:
    """Return True for a list or a tuple of two items."""
    return isinstance(item, list | tuple) and len(item) == 2


@contextlib.contextmanager
def writing(path: Path) -> Iterator[None]:
    """Wrap the writing of a file, and delete the incomplete file if an error occurs.

    A file that was there before is kept. An `OSError` is raised again as `NotReady`, with advice for
    the user.
    """
    is_new = not os.path.lexists(path)
    try:
        yield
    except BaseException as error:
        if is_new:
            path.unlink(missing_ok=True)
        if isinstance(error, OSError):
            raise NotReady(
                f"cannot write {path}: {error.strerror}: check the free space and permissions"
            ) from error
        raise


def require_absent(path: Path) -> None:
    """Raise `UserError` if a file exists. Callers check this before they read a long stream."""
    if os.path.lexists(path):
        raise UserError(f"{path} already exists: use another run directory")
