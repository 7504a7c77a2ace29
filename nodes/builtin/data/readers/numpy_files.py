"""Reads untrusted .npz and .npy files without unpickling or evaluating anything.

numpy allocates as much memory as a header declares, so headers are first checked against the file
size. A large array is mapped from a temporary copy, because a mapping of the file itself would kill the
process if the file were overwritten.
"""

from __future__ import annotations

import contextlib
import lzma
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

from nodes.builtin.data.error_messages import translate_file_errors
from nodes.builtin.data.readers import decompression
from nodes.errors import DataError
from paramserver.base import open_file, regular_file_size

MAX_HEADER_CHARS = 1000
"""The .npy header size limit. numpy writes fewer than 800 characters for any numeric array."""

_UNSUPPORTED_KINDS = {"O": "objects", "M": "dates", "m": "durations", "V": "records"}
"""Descriptions of the unsupported dtype kinds."""
_HEADER_ERRORS = (
    *(ValueError, TypeError, SyntaxError, tokenize.TokenError),
    *(MemoryError, RecursionError, Warning),
)
"""The exceptions that numpy raises for an invalid header, including warnings turned into errors."""


def array_names(path: Path) -> list[str]:
    """Return the names of the arrays in an .npz file. An unreadable file raises `DataError`."""
    with _open_archive(path) as archive:
        return [name[:-4] for name in archive.namelist() if name.endswith(".npy")]


def array_shape(path: Path, name: str) -> tuple[int, ...]:
    """Return the shape of an array in an .npz file, reading only the array's header."""
    with _open_archive(path) as archive, archive.open(f"{name}.npy") as file:
        return _read_header(f"{path}: array {name!r}", file)[0]


def read_npz(path: Path, names: Iterable[str]) -> dict[str, npt.NDArray[Any]]:
    """Read the named numeric or string arrays from an .npz file.

    Raises:
        DataError: The file or an array is missing or corrupt, or has an unsupported dtype.
    """
    with _open_archive(path) as archive:
        return {name: _read_member(path, archive, name) for name in names}


@contextlib.contextmanager
def _open_archive(path: Path) -> Iterator[zipfile.ZipFile]:
    with translate_file_errors(path):
        try:
            with open_file(path) as file, zipfile.ZipFile(file) as archive:
                yield archive
        except (
            *(zipfile.BadZipFile, zlib.error, lzma.LZMAError, struct.error, EOFError, KeyError),
            *(RuntimeError, ValueError, OverflowError),
        ) as error:  # what zipfile raises for corrupt archives
            reason = str(error) or "unexpected end of file"
            raise DataError(f"{path}: corrupt, or not an .npz file: {reason}") from None


def read_npy(path: Path) -> npt.NDArray[Any]:
    """Read an .npy file; raises the same errors as `read_npz`."""
    with translate_file_errors(path), open_file(path) as file:
        return _read_array(str(path), file, regular_file_size(path))


def _read_member(path: Path, archive: zipfile.ZipFile, name: str) -> npt.NDArray[Any]:
    location = f"{path}: array {name!r}"
    info = archive.getinfo(f"{name}.npy")
    if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise DataError(
            f"{location} uses an unsupported compression method: save it with numpy.savez"
        )
    compressed = min(info.compress_size, regular_file_size(path))
    if info.compress_type == zipfile.ZIP_STORED and info.file_size > compressed:
        raise DataError(
            f"{location} is truncated: expected {info.file_size:,} bytes, found {compressed:,}"
        )
    if info.file_size > decompression.max_decompressed_size(compressed):
        raise DataError(
            f"{location} exceeds the decompression limit ({compressed:,} to {info.file_size:,} "
            "bytes): save it uncompressed with numpy.savez"
        )
    with archive.open(info) as file:
        return _read_array(location, file, info.file_size)


def _read_array(location: str, file: IO[bytes], size: int) -> npt.NDArray[Any]:
    """Read one array in .npy format from a stream of ``size`` bytes."""
    shape, fortran_order, dtype = _read_header(location, file)
    start = file.tell()
    if math.prod(shape) * dtype.itemsize != size - start:
        raise DataError(f"{location}: data size does not match the header ({dtype} {list(shape)})")
    file.seek(0)
    try:
        if size > decompression.MAX_READ_BYTES:
            values = np.frombuffer(
                decompression.read_bounded(file, size), dtype, math.prod(shape), start
            )
            return values.reshape(shape, order="F" if fortran_order else "C")
        array: npt.NDArray[Any] = npy.read_array(file, max_header_size=MAX_HEADER_CHARS)
    except MemoryError:
        raise DataError(f"{location}: out of memory allocating {size:,} bytes") from None
    except ValueError as error:
        raise DataError(f"{location} cannot be read: {error}") from None
    return array


def _read_header(location: str, file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    try:
        if npy.read_magic(file) != (1, 0):  # only structured dtypes need later versions
            raise ValueError
        shape, fortran_order, dtype = npy.read_array_header_1_0(
            file, max_header_size=MAX_HEADER_CHARS
        )
        if any(type(extent) is not int or extent < 0 for extent in shape):
            raise ValueError
    except _HEADER_ERRORS:
        raise DataError(f"{location}: invalid .npy header") from None
    if dtype.kind == "c":
        raise DataError(f"{location} contains complex numbers, expected real numbers")
    if dtype.kind in _UNSUPPORTED_KINDS:
        hint = ""
        if dtype.kind == "O":
            hint = ": save it with .astype(float), or labels with .astype(str)"
        raise DataError(
            f"{location} contains {_UNSUPPORTED_KINDS[dtype.kind]}, expected numbers{hint}"
        )
    return shape, fortran_order, dtype
