"""Writes arrays or minibatches to an .npz file, from which a run can be resumed and evaluated."""

from __future__ import annotations

import contextlib
import tempfile
import zipfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import IO, Any, cast

import numpy as np
import numpy.typing as npt
from numpy.lib import format as npy

from nodes.builtin.data.arrays.npz import Y_NAMES, NamedArray, order_columns
from nodes.builtin.data.dataset import PIXEL_SCALE, Dataset
from nodes.builtin.data.pipeline.scaling import Transform
from nodes.builtin.data.readers.in_memory import (
    InMemoryData,
    is_frame,
    is_pair,
    require_absent,
    to_array,
    writing,
)
from nodes.errors import DataError
from paramserver.base import Floats, private_opener

ARRAY_NAMES = ("x", "y", "x_test", "y_test")


def write_arrays(
    data: InMemoryData, path: Path, weights: Floats | None = None
) -> dict[str, object]:
    """Write in-memory data to a new .npz file.

    A `Dataset` is written already preprocessed, and the returned keys disable further preprocessing.

    Args:
        data: The dataset or arrays.
        path: The file to create.
        weights: The sample weights of the training arrays.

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
        keys["data.task"] = data.task
        keys["data.standardize"] = False
        keys["data.rescale_pixels"] = arrays["x"].dtype == np.uint8
        keys["data.standardize_target"] = False
        if data.task == "classification":
            keys["data.classes"] = data.outputs
        if not len(data.test):
            keys["data.test"] = 0.0  # the default would hold out a test split
    else:
        arrays = validate_arrays(data) | ({} if weights is None else {"sample_weight": weights})
        if names := _column_names(cast(Sequence[object], data)[1]):
            arrays[Y_NAMES] = np.array(names)
    require_absent(path)
    with writing(path), open(path, "xb", opener=private_opener) as file:
        np.savez(file, **arrays)  # type: ignore[arg-type]
    return keys


def validate_arrays(data: object, names: Sequence[str] = ()) -> dict[str, npt.NDArray[Any]]:
    """Return ``(x, y)`` or ``(x, y, x_test, y_test)`` as arrays by name, or raise `DataError`.

    The columns of labels that are a data frame are put in the order of ``names``, or else of ``y``.
    """
    if not isinstance(data, list | tuple) or len(data) not in (2, 4):
        raise DataError(
            "data: expected (x, y), (x, y, x_test, y_test) or a Dataset, "
            f"not {type(data).__name__}"
            + (f" of {len(data)}" if isinstance(data, list | tuple) else "")
            + (": pass a file as data__path=" if isinstance(data, str | Path) else "")
        )
    arrays = {name: to_array(given, name) for name, given in zip(ARRAY_NAMES, data, strict=False)}
    for name, y in zip(ARRAY_NAMES[1::2], data[1::2], strict=False):
        labels = NamedArray(f"data: {name}", arrays[name])
        arrays[name] = order_columns(
            labels, _column_names(y), names or _column_names(data[1])
        ).values
    return arrays


def _column_names(y: object) -> tuple[str, ...]:
    """Return the names of a data frame with several columns, unless they are only numbers."""
    columns: Iterable[object] = getattr(y, "column_names", getattr(y, "columns", ()))
    names = tuple(str(name).strip() for name in columns)
    return names if len(names) > 1 and not all(map(str.isdecimal, names)) else ()


def _dataset_arrays(data: Dataset) -> dict[str, npt.NDArray[Any]]:
    """Return the preprocessed splits by name. 8-bit pixels stay raw, since loading rescales them."""
    arrays: dict[str, npt.NDArray[Any]] = {}
    for suffix, split in {
        "": data.train,
        "_test": data.test,
        "_validation": data.validation,
    }.items():
        x = split.features()
        if x.dtype == np.uint8 and data.schema.transform != Transform(scale=PIXEL_SCALE):
            x = data.schema.transform.apply(x)
        if len(x):
            arrays |= {f"x{suffix}": x.reshape(len(x), *data.shape), f"y{suffix}": split.labels()}
        if split.weighted:
            arrays[f"sample_weight{suffix}"] = split.weights()
    return arrays


def write_minibatches(batches: Iterable[Any], path: Path) -> dict[str, object]:
    """Concatenate minibatches into a new .npz file, with only one of them in memory.

    Args:
        batches: At least one pair of features [rows, …] and labels [rows] or targets [rows, …]. The
            iterable is read once, and any error that it raises propagates unchanged. Targets that are
            data frames are matched by their columns' names.
        path: The file to create. Its directory needs free space of twice the data's size.

    Returns:
        The recipe values that load the file, by dotted key.

    Raises:
        DataError: An item is not such a pair, its shape or kind of values differs from the
            earlier ones, or there are no rows.
        UserError: The file already exists.
        NotReady: The disk is full, or the directory is not writable.
    """
    require_absent(path)
    with contextlib.ExitStack() as stack:
        with writing(path):
            x, y = (
                _Spool(
                    name, stack.enter_context(tempfile.TemporaryFile(dir=path.parent, buffering=0))
                )
                for name in "xy"
            )
        names: tuple[str, ...] = ()
        for number, batch in enumerate(batches):
            where = f"minibatch {number}"
            features, labels = _to_arrays(batch, where)
            if len(features):
                own = _column_names(batch[1])
                names = names or own
                labels = order_columns(NamedArray(f"data: y of {where}", labels), own, names).values
                with writing(path):
                    x.append(features, where)
                    y.append(labels, where)
        if not x.rows:
            raise DataError("data: the minibatches have no rows")
        with (
            writing(path),
            open(path, "xb", opener=private_opener) as file,
            zipfile.ZipFile(file, "w") as archive,
        ):
            x.copy_to(archive)
            y.copy_to(archive)
            if names:
                with archive.open(f"{Y_NAMES}.npy", "w") as member:
                    npy.write_array(member, np.array(names))
    return {"data.source": "npz", "data.path": str(path)}


def _to_arrays(batch: Any, where: str) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    if not is_pair(batch):
        size = f" of {len(batch)}" if isinstance(batch, list | tuple) else ""
        raise DataError(f"data: {where}: expected (x, y), not {type(batch).__name__}{size}")
    if is_frame(batch[0]):  # its columns would be matched by position, and lose their names
        raise DataError(
            f"data: {where}: x is a data frame: yield arrays, or data frames with the label column"
        )
    x, y = (to_array(part, f"{name} of {where}") for name, part in zip("xy", batch, strict=True))
    if not x.ndim or not y.ndim or len(x) != len(y):
        raise DataError(
            f"data: {where}: x has shape {list(x.shape)} and y {list(y.shape)}: both need one "
            "row per example"
        )
    return x, y


class _Spool:
    """Collects the parts of an array in a temporary file, until its length and dtype are known."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        self._name = name
        self._file = file
        self._shape: tuple[int, ...] = ()
        self._dtype: np.dtype[Any] = np.dtype(bool)
        self._parts = 0
        self.rows = 0

    def append(self, part: npt.NDArray[Any], where: str) -> None:
        if not self._parts:
            self._shape = part.shape[1:]
            self._dtype = part.dtype
        if part.shape[1:] != self._shape:
            raise DataError(
                f"data: {where}: a row of {self._name} has shape {list(part.shape[1:])}, but "
                f"earlier ones {list(self._shape)}: pad them to one shape"
            )
        if (part.dtype.kind in "US") != (self._dtype.kind in "US"):
            raise DataError(f"data: {where}: {self._name} mixes strings and numbers")
        self._dtype = np.promote_types(self._dtype, part.dtype)
        npy.write_array(self._file, part, allow_pickle=False)
        self._parts = self._parts + 1
        self.rows = self.rows + len(part)

    def copy_to(self, archive: zipfile.ZipFile) -> None:
        header = {
            "descr": npy.dtype_to_descr(self._dtype),
            "fortran_order": False,
            "shape": (self.rows, *self._shape),
        }
        self._file.seek(0)
        with archive.open(f"{self._name}.npy", "w", force_zip64=True) as member:
            npy.write_array_header_1_0(member, header)
            for _ in range(self._parts):
                member.write(npy.read_array(self._file).astype(self._dtype, copy=False).tobytes())
