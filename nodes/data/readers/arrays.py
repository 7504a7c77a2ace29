"""Data that a program holds in memory, as a file that every peer on this machine can read."""

from __future__ import annotations

from collections.abc import Sequence
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data.dataset import PIXEL, Dataset
from nodes.data.transforms.scaling import Transform
from nodes.errors import DataError
from paramserver.errors import NotReady, UserError

ARRAYS_FILE = "data.npz"
NAMES = ("x", "y", "x_test", "y_test")

InMemoryData = Dataset | Sequence[Any]
"""A data set, or arrays: (x, y) or (x, y, x_test, y_test), as an .npz file would hold them."""


def write_arrays(data: InMemoryData, path: Path) -> dict[str, object]:
    """Write ``data`` as the .npz file ``path``; return the recipe's values for it, by dotted key.

    A data set's rows are written as a network takes them, so that no reader prepares them again.

    Raises:
        DataError: these are no arrays of numbers.
        UserError: there is such a file already.
        NotReady: the disk is full, or the folder cannot be written to.
    """
    keys: dict[str, object] = {"data.source": "npz", "data.path": str(path)}
    if isinstance(data, Dataset):
        if data.schema.positions > 1:
            raise DataError("data: a text is read from its file: give data.path, not the Dataset")
        arrays = _of_dataset(data)
        keys["data.task"], keys["data.standardize"] = data.task, False
        keys["data.rescale_pixels"] = arrays["x"].dtype == np.uint8
        keys["data.standardize_target"] = False
        if data.task == "classification":
            keys["data.classes"] = data.outputs
        if not len(data.test_x):
            keys["data.test"] = 0.0  # by default some would be held out
    else:
        arrays = _checked(data)
    try:
        with path.open("xb") as file:
            np.savez(file, **arrays)  # type: ignore[arg-type]
    except FileExistsError:
        raise UserError(f"{path} is there already: give the run another folder") from None
    except OSError as error:
        path.unlink(missing_ok=True)
        raise NotReady(f"cannot write {path}: {error.strerror}: free some space there") from error
    except BaseException:  # as by Ctrl-C
        path.unlink(missing_ok=True)
        raise
    return keys


def _checked(data: Sequence[Any]) -> dict[str, npt.NDArray[Any]]:
    if not isinstance(data, list | tuple) or len(data) not in (2, 4):
        raise DataError(
            "data: give (x, y), (x, y, x_test, y_test) or a Dataset, "
            f"not {type(data).__name__}"
            + (f" of {len(data)}" if isinstance(data, list | tuple) else "")
        )
    arrays = {}
    for name, given in zip(NAMES, data, strict=False):
        try:
            array = unboxed(np.asarray(given))
        except (TypeError, ValueError) as error:
            raise DataError(f"data: {name} is no array: {error}") from error
        if array.dtype.kind not in "buifUS":
            raise DataError(f"data: {name} holds {array.dtype}, neither numbers nor texts")
        arrays[name] = array
    return arrays


def unboxed(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return an array of objects as one of numbers or of texts, if it holds nothing else.

    pandas makes objects of texts, and of columns whose types differ, such as float64 and bool.
    """
    if array.dtype.kind in "OT" and all(isinstance(one, str) for one in array.flat):
        return array.astype(str)
    if array.dtype.kind == "O" and all(isinstance(one, Real | np.bool_) for one in array.flat):
        return np.array(array.tolist())
    return array


def _of_dataset(data: Dataset) -> dict[str, npt.NDArray[Any]]:
    parts = {
        "": (data.train_x, data.train_y),
        "_test": (data.test_x, data.test_y),
        "_validation": (data.validation_x, data.validation_y),
    }
    arrays: dict[str, npt.NDArray[Any]] = {}
    for part, (x, y) in parts.items():
        if len(x) or not part:
            arrays[f"x{part}"], arrays[f"y{part}"] = _rows(data, x), y
    return arrays


def _rows(data: Dataset, x: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return features in their own shape; pixels that a reader prepares the same way stay so."""
    if x.dtype == np.uint8 and data.transform != Transform(scale=PIXEL):
        x = data.transform.apply(x)
    return x.reshape(len(x), *data.shape)
