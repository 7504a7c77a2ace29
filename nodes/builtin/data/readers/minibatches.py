"""Writes an iterable of ``(x, y)`` minibatches to an .npz file, one minibatch at a time."""

from __future__ import annotations

import contextlib
import os
import tempfile
import zipfile
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any

import numpy as np
import numpy.typing as npt
from numpy.lib import format as npy

from nodes.builtin.data.readers.arrays import is_frame, is_ray_dataset, to_array
from nodes.errors import DataError
from paramserver.errors import NotReady, UserError


def is_batched(data: object) -> bool:
    """Return True for an iterable of minibatches or of tables. Does not start to iterate."""
    if isinstance(data, list | tuple):  # as opposed to (x, y) and (x, y, x_test, y_test)
        return bool(data) and all(
            _is_pair(item) and all(getattr(part, "ndim", 0) for part in item) for item in data
        )
    whole = isinstance(data, str | bytes) or hasattr(data, "__array__") or is_frame(data)
    return isinstance(data, Iterable) and not whole and not is_ray_dataset(data)


def peek(batches: Iterable[Any]) -> tuple[bool, Iterator[Any]]:
    """Return whether ``batches`` has minibatches and not tables, and an iterator over all of it."""
    rest = iter(batches)
    first = list(islice(rest, 1))
    return any(isinstance(item, list | tuple) for item in first), chain(first, rest)


def write_minibatches(batches: Iterable[Any], path: Path) -> dict[str, object]:
    """Concatenate minibatches into a new .npz file, with only one of them in memory.

    Args:
        batches: At least one pair of features [rows, …] and labels [rows] or targets [rows, …]. It
            is read once, and its own errors pass unchanged.
        path: The file to create. Its directory needs room for the data twice.

    Returns:
        The recipe values that load the file, by dotted key.

    Raises:
        DataError: An item is not such a pair, its shape or kind of values differs from the
            earlier ones, or there are no rows.
        UserError: The file already exists.
        NotReady: The disk is full, or the directory is not writable.
    """
    if os.path.lexists(path):  # before a long stream is read
        raise UserError(f"{path} already exists: use another run directory")
    with contextlib.ExitStack() as stack:
        with _writing(path):
            x, y = (
                _Spool(
                    name, stack.enter_context(tempfile.TemporaryFile(dir=path.parent, buffering=0))
                )
                for name in "xy"
            )
        for number, batch in enumerate(batches):
            where = f"minibatch {number}"
            features, labels = _to_arrays(batch, where)
            if len(features):
                with _writing(path):
                    x.append(features, where)
                    y.append(labels, where)
        if not x.rows:
            raise DataError("data: the minibatches have no rows")
        with _writing(path), zipfile.ZipFile(path, "x") as archive:
            x.copy_to(archive)
            y.copy_to(archive)
    return {"data.source": "npz", "data.path": str(path)}


def _is_pair(item: object) -> bool:
    return isinstance(item, list | tuple) and len(item) == 2


def _to_arrays(batch: Any, where: str) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    if not _is_pair(batch):
        size = f" of {len(batch)}" if isinstance(batch, list | tuple) else ""
        raise DataError(f"data: {where}: expected (x, y), not {type(batch).__name__}{size}")
    if is_frame(batch[0]):  # its columns would be matched by position, and lose their names
        raise DataError(
            f"data: {where}: x is a table: yield arrays, or tables that include the label column"
        )
    x, y = (to_array(part, f"{name} of {where}") for name, part in zip("xy", batch, strict=True))
    if not x.ndim or not y.ndim or len(x) != len(y):
        raise DataError(
            f"data: {where}: x has shape {list(x.shape)} and y {list(y.shape)}: both need one "
            "row per example"
        )
    return x, y


@contextlib.contextmanager
def _writing(path: Path) -> Iterator[None]:
    """Remove the incomplete file after an error, and translate an OSError."""
    try:
        yield
    except BaseException as error:
        path.unlink(missing_ok=True)
        if isinstance(error, OSError):
            raise NotReady(
                f"cannot write {path}: {error.strerror}: check the free space and permissions"
            ) from error
        raise


class _Spool:
    """The parts of one array in a temporary file, until its length and common dtype are known."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        self._name, self._file = name, file
        self._shape: tuple[int, ...] = ()
        self._dtype: np.dtype[Any] = np.dtype(bool)
        self._parts = 0
        self.rows = 0

    def append(self, part: npt.NDArray[Any], where: str) -> None:
        if not self._parts:
            self._shape, self._dtype = part.shape[1:], part.dtype
        if part.shape[1:] != self._shape:
            raise DataError(
                f"data: {where}: a row of {self._name} has shape {list(part.shape[1:])}, but "
                f"earlier ones {list(self._shape)}: pad them to one shape"
            )
        if (part.dtype.kind in "US") != (self._dtype.kind in "US"):
            raise DataError(f"data: {where}: {self._name} mixes strings and numbers")
        self._dtype = np.promote_types(self._dtype, part.dtype)
        npy.write_array(self._file, part, allow_pickle=False)
        self._parts, self.rows = self._parts + 1, self.rows + len(part)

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
