"""Read .npz and .npy files. Nothing in them is unpickled or evaluated.

numpy's own reader takes as much memory as a header asks for, so the header is held against the file's
size first.
"""

from __future__ import annotations

import contextlib
import math
import struct
import tokenize
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any

import numpy as np
import numpy.typing as npt
from numpy.lib import format as npy

from nodes.data.readers.decompression import most_unpacked
from nodes.errors import DataError
from paramserver.base.files import open_file, regular_file_size

MAX_HEADER = 1000
"""Characters; numpy writes fewer than 800 for numbers in as many dimensions as it can have."""

_KINDS = {"O": "objects", "M": "dates", "m": "durations", "V": "records"}
"""What is not read; numbers and text are."""
_MALFORMED = (
    *(ValueError, TypeError, SyntaxError, tokenize.TokenError),
    *(MemoryError, RecursionError, Warning),
)
"""All that numpy makes of a header that is none; warnings only where they are errors."""


def array_names(path: Path) -> list[str]:
    """Return the names of the arrays in an .npz file, as numpy gives them; errors as in `read_npz`."""
    with _archive(path) as archive:
        return [name[:-4] for name in archive.namelist() if name.endswith(".npy")]


def read_npz(path: Path, names: Iterable[str]) -> dict[str, npt.NDArray[Any]]:
    """Read the arrays ``names``: numbers or text.

    Raises DataError, one line with file and array, if one is missing, damaged or holds something else.
    """
    with _archive(path) as archive:
        return {name: _member(path, archive, name) for name in names}


@contextlib.contextmanager
def _archive(path: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with open_file(path) as file, zipfile.ZipFile(file) as archive:
            yield archive
    except FileNotFoundError:
        raise DataError(f"{path}: no such file") from None
    except OSError as error:
        raise DataError(f"{path}: cannot be read: {error.strerror or error}") from None
    except (
        *(zipfile.BadZipFile, zlib.error, struct.error, EOFError, KeyError),
        *(RuntimeError, ValueError, OverflowError),
    ) as error:  # all that zipfile makes of files that are none
        why = str(error) or "it ends too early"
        raise DataError(f"{path}: not a whole .npz file: {why}") from None


def read_npy(path: Path) -> npt.NDArray[Any]:
    """Read a file that holds one array; errors as in `read_npz`."""
    try:
        with open_file(path) as file:
            return _array(str(path), file, regular_file_size(path))
    except FileNotFoundError:
        raise DataError(f"{path}: no such file") from None
    except OSError as error:
        raise DataError(f"{path}: cannot be read: {error.strerror}") from None


def _member(path: Path, archive: zipfile.ZipFile, name: str) -> npt.NDArray[Any]:
    what = f"{path}: array {name!r}"
    info = archive.getinfo(f"{name}.npy")
    if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise DataError(
            f"{what} is packed in a way that numpy never does: save it with numpy.savez"
        )
    packed = min(info.compress_size, regular_file_size(path))
    if info.compress_type == zipfile.ZIP_STORED and info.file_size > packed:
        raise DataError(
            f"{what} is truncated: it says {info.file_size:,} bytes, and has {packed:,}"
        )
    if info.file_size > most_unpacked(packed):
        raise DataError(
            f"{what} would grow from {packed:,} bytes to {info.file_size:,}: save it with "
            "numpy.savez, which does not pack"
        )
    with archive.open(info) as file:
        return _array(what, file, info.file_size)


def _array(what: str, file: IO[bytes], size: int) -> npt.NDArray[Any]:
    """Read one array from ``size`` bytes."""
    shape, dtype = _header(what, file)
    if math.prod(shape) * dtype.itemsize != size - file.tell():
        raise DataError(f"{what} is {list(shape)} of {dtype}, but not so long")
    file.seek(0)
    try:
        array: npt.NDArray[Any] = npy.read_array(file, max_header_size=MAX_HEADER)
    except MemoryError:
        raise DataError(f"{what} takes {size:,} bytes of memory, more than there is") from None
    except ValueError as error:
        raise DataError(f"{what} cannot be read: {error}") from None
    return array


def _header(what: str, file: IO[bytes]) -> tuple[tuple[int, ...], np.dtype[Any]]:
    try:
        if npy.read_magic(file) != (1, 0):  # later versions are for records, and longer
            raise ValueError
        shape, _, dtype = npy.read_array_header_1_0(file, max_header_size=MAX_HEADER)
        if any(type(extent) is not int or extent < 0 for extent in shape):
            raise ValueError
    except _MALFORMED:
        raise DataError(f"{what}: not a valid .npy header of one array of numbers") from None
    if dtype.kind == "c":
        raise DataError(f"{what} holds complex numbers, not real ones")
    if dtype.kind in _KINDS:
        hint = ": save it with .astype(float), or labels with .astype(str)" * (dtype.kind == "O")
        raise DataError(f"{what} holds {_KINDS[dtype.kind]}, not numbers{hint}")
    return shape, dtype
