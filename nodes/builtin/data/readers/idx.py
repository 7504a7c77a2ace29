"""Reads IDX files (the MNIST format), optionally gzipped.

An IDX file has a magic number (two zero bytes, a type code, the number of dimensions), the
dimensions as big-endian 32-bit integers, then the elements (Y. LeCun, "The MNIST database of
handwritten digits").
"""

from __future__ import annotations

import gzip
import math
import struct
from io import BufferedReader, BytesIO
from pathlib import Path
from typing import IO, cast

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.error_messages import translate_file_errors
from nodes.builtin.data.readers.decompression import max_decompressed_size, read_bounded
from nodes.errors import DataError
from paramserver.base import open_file, regular_file_size

UINT8_TYPE_CODE = 0x08


def read_idx(path: Path, dimensions: int) -> npt.NDArray[np.uint8]:
    """Read a uint8 IDX file with ``dimensions`` dimensions.

    The header is checked against the file size before memory is allocated. The result is read-only.

    Raises:
        DataError: The file is missing, of another type, truncated or longer than its header says.
    """
    gzipped = path.suffix == ".gz"
    with translate_file_errors(path):
        size = regular_file_size(path)
        with open_file(path) as raw, gzip.open(raw) if gzipped else raw as file:
            return _read(file, path, dimensions, max_decompressed_size(size) if gzipped else size)


def find_images_file(path: Path) -> Path:
    """Return ``path`` if it is not a directory, otherwise the IDX image file in it.

    If there are several, as in the MNIST directory, the test images (t10k) are preferred.
    """
    if not path.is_dir():
        return path
    files = sorted(
        entry for entry in path.iterdir() if "images" in entry.name and "idx3" in entry.name
    )
    files = [entry for entry in files if entry.name.startswith("t10k")] or files
    if not files:
        raise DataError(f"{path}: contains no IDX image file, such as t10k-images-idx3-ubyte")
    if len({entry.name.removesuffix(".gz") for entry in files}) > 1:
        raise DataError(f"{path}: contains several IDX image files: pass the path of one")
    return files[0]


def find_labels_file(images: Path) -> Path:
    """Return the IDX label file whose name matches that of an IDX image file."""
    name = images.name.removesuffix(".gz").replace("images", "labels").replace("idx3", "idx1")
    for path in (images.with_name(name), images.with_name(f"{name}.gz")):
        if path != images and path.is_file():
            return path
    raise DataError(
        f"{images}: label file not found: expected {name} or {name}.gz in the same directory"
    )


def _read(
    file: BufferedReader | BytesIO | gzip.GzipFile, path: Path, dimensions: int, max_size: int
) -> npt.NDArray[np.uint8]:
    length = 4 + 4 * dimensions
    header = file.read(length)
    if len(header) < length:
        raise DataError(f"{path}: truncated: {len(header)} bytes, shorter than its header")
    zeros, kind, count = struct.unpack(">HBB", header[:4])
    if zeros or kind != UINT8_TYPE_CODE or count != dimensions:
        raise DataError(
            f"{path}: not an IDX file of unsigned bytes with {dimensions} dimensions "
            f"(it starts with {header[:4].hex()})"
        )
    shape = struct.unpack(f">{dimensions}I", header[4:])
    total = math.prod(shape)
    if total + length > max_size:
        hint = ": if the file is complete, decompress it first" if path.suffix == ".gz" else ""
        raise DataError(
            f"{path}: truncated: header declares {total} bytes, more than the file can hold{hint}"
        )
    values = np.frombuffer(read_bounded(cast(IO[bytes], file), total), np.uint8)
    if len(values) < total:
        raise DataError(f"{path}: truncated: {len(values)} of {total} bytes")
    if file.read(1):
        raise DataError(f"{path}: corrupt: longer than the {total} bytes that its header declares")
    return values.reshape(shape)
