"""Writes in-memory data to an .npz file, from which its run can be resumed and evaluated."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from numbers import Real
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.dataset import PIXEL_SCALE, Dataset
from nodes.builtin.data.transforms.scaling import Transform
from nodes.errors import DataError
from paramserver.errors import NotReady, UserError

ARRAY_NAMES = ("x", "y", "x_test", "y_test")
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


def write_arrays(data: InMemoryData, path: Path) -> dict[str, object]:
    """Write in-memory data to a new .npz file.

    A `Dataset` is written already preprocessed, and the returned keys disable further preprocessing.

    Args:
        data: The dataset or arrays.
        path: The file to create.

    Returns:
        The recipe values that load the file, by dotted key.

    Raises:
        DataError: ``data`` is a text dataset, or is not arrays of numbers or strings.
        UserError: The file already exists.
        NotReady: The disk is full, or the directory is not writable.
    """
    keys: dict[str, object] = {"data.source": "npz", "data.path": str(path)}
    if isinstance(data, Dataset):
        if data.schema.ids is not None:
            raise DataError("data: a sparse Dataset cannot be passed in memory: set data.path")
        if data.schema.positions > 1:
            raise DataError("data: a text Dataset cannot be passed in memory: set data.path")
        arrays = _dataset_arrays(data)
        keys["data.task"], keys["data.standardize"] = data.task, False
        keys["data.rescale_pixels"] = arrays["x"].dtype == np.uint8
        keys["data.standardize_target"] = False
        if data.task == "classification":
            keys["data.classes"] = data.outputs
        if not len(data.test):
            keys["data.test"] = 0.0  # the default would hold out a test split
    else:
        arrays = _validate_arrays(data)
    try:
        with path.open("xb") as file:
            np.savez(file, **arrays)  # type: ignore[arg-type]
    except FileExistsError:
        raise UserError(f"{path} already exists: use another run directory") from None
    except OSError as error:
        path.unlink(missing_ok=True)
        raise NotReady(
            f"cannot write {path}: {error.strerror}: check the free space and permissions"
        ) from error
    except BaseException:  # such as KeyboardInterrupt
        path.unlink(missing_ok=True)
        raise
    return keys


def _validate_arrays(data: object) -> dict[str, npt.NDArray[Any]]:
    if not isinstance(data, list | tuple) or len(data) not in (2, 4):
        raise DataError(
            "data: expected (x, y), (x, y, x_test, y_test) or a Dataset, "
            f"not {type(data).__name__}"
            + (f" of {len(data)}" if isinstance(data, list | tuple) else "")
            + (": pass a file as data__path=" if isinstance(data, str | Path) else "")
        )
    return {name: to_array(given, name) for name, given in zip(ARRAY_NAMES, data, strict=False)}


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


def _dataset_arrays(data: Dataset) -> dict[str, npt.NDArray[Any]]:
    splits = {
        "": (data.train_x, data.train_y),
        "_test": (data.test_x, data.test_y),
        "_validation": (data.validation_x, data.validation_y),
    }
    arrays: dict[str, npt.NDArray[Any]] = {}
    for suffix, (x, y) in splits.items():
        if len(x) or not suffix:
            arrays[f"x{suffix}"], arrays[f"y{suffix}"] = _export_features(data, x), y
    return arrays


def _export_features(data: Dataset, x: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return preprocessed features [rows, *shape]; 8-bit pixels stay raw, as loading rescales them."""
    if x.dtype == np.uint8 and data.transform != Transform(scale=PIXEL_SCALE):
        x = data.transform.apply(x)
    return x.reshape(len(x), *data.shape)
