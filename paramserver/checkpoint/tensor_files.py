"""Reads safetensors files that another process may overwrite, truncate or delete at any moment.

Such a file is never memory-mapped, not even by the safetensors library. A mapping shows whatever
``cp`` or ``scp`` writes into the file later, and kills the process with SIGBUS if the file shrinks. So
`TensorFile` reads with system calls, and fails once the file has changed. A reader that needs a tensor
for longer takes a `TensorCopy`, which no other process can reach.
"""

from __future__ import annotations

import contextlib
import json
import math
import mmap
import os
import re
import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
import numpy.typing as npt
from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from paramserver.base import regular_file_size
from paramserver.errors import BadCheckpoint, NotReady
from paramserver.operating_system import MAP_UNRESERVED

COPY_BYTES = 4 << 20
MAX_HEADER_BYTES = 100_000_000
"""The largest header that the safetensors format allows."""
MAX_RESIDENT_BYTES = 32 << 20
"""The size of the largest `TensorCopy` that is in memory. A larger one is in a temporary file."""
DTYPES: dict[str, np.dtype[Any]] = {
    f"{code[0].upper()}{8 * int(code[1])}": np.dtype(f"<{code}")
    for code in ("f2", "f4", "f8", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "c8")
} | {"BOOL": np.dtype(np.bool_)}
METADATA = "__metadata__"

Spans = dict[str, tuple[int, int]]
"""The range of each tensor's bytes, counted from the start of the file."""
_Size = Annotated[int, Field(strict=True, ge=0, lt=1 << 63)]


class TensorInfo(NamedTuple):
    """A tensor's type as safetensors names it, such as "F32", and its shape."""

    dtype: str
    shape: tuple[int, ...]


class _Entry(BaseModel):
    """The description of one tensor in the header of a safetensors file.

    The first number in ``dtype``, as in "F32", is the number of bits per element.
    """

    dtype: Annotated[str, Field(pattern=r"^(BOOL|[A-Z]{1,2}[1-9][0-9]?(_[A-Z0-9]{1,10})?)$")]
    shape: Annotated[tuple[_Size, ...], Field(max_length=32)]
    data_offsets: tuple[_Size, _Size]

    @property
    def bits(self) -> int:
        width = re.search(r"\d+", self.dtype)
        return math.prod(self.shape) * (int(width[0]) if width else 8)


_ENTRIES = TypeAdapter(dict[str, _Entry])
_TEXTS = TypeAdapter(dict[str, str])


class TensorFile:
    """A thread-safe reader of a safetensors file, which raises an error if the file is modified.

    It stays readable if the file is deleted, or replaced by a rename.

    Attributes:
        path: The file.
        metadata: The header's metadata, in its order.
        tensors: The type and shape of each tensor.

    Raises:
        BadCheckpoint: The file cannot be read, and ``detail["errno"]`` says why; or it is not a valid
            safetensors file; or it has changed since it was opened. All reads raise the same.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with self._reading():
            regular_file_size(path)
            self._descriptor = os.open(path, os.O_RDONLY)
            weakref.finalize(self, os.close, self._descriptor)
            self._version = self._current_version()
        try:
            self.metadata, self.tensors, self._spans = self._read_header(self._version[0])
        except (ValueError, RecursionError) as error:
            reason = "its header is invalid" if isinstance(error, ValidationError) else error
            raise BadCheckpoint(f"{path}: corrupt, or not a safetensors file: {reason}") from None

    def _read_header(self, size: int) -> tuple[dict[str, str], dict[str, TensorInfo], Spans]:
        """Read the header of a file of ``size`` bytes, or raise `ValueError` if it is invalid."""
        start = 8 + int.from_bytes(self._read(0, min(8, size)).tobytes(), "little")
        if start > min(size, MAX_HEADER_BYTES):
            raise ValueError("it has no complete header")
        header = json.loads(self._read(8, start).tobytes().decode())
        texts = header.pop(METADATA, None) if isinstance(header, dict) else None
        metadata = _TEXTS.validate_python(texts or {})
        entries = _ENTRIES.validate_python(header)
        end = 0
        for name, entry in sorted(entries.items(), key=lambda item: item[1].data_offsets):
            first, last = entry.data_offsets
            if first != end or 8 * (last - first) != entry.bits:
                raise ValueError(f"tensor {name!r:.80} has invalid offsets")
            end = last
        if start + end != size:
            raise ValueError(f"it has {size:,} bytes, but its header describes {start + end:,}")
        tensors = {name: TensorInfo(entry.dtype, entry.shape) for name, entry in entries.items()}
        offsets = {name: entry.data_offsets for name, entry in entries.items()}
        return metadata, tensors, {name: (start + a, start + b) for name, (a, b) in offsets.items()}

    def json_metadata(self, key: str) -> dict[str, Any]:
        """Return the JSON object in one entry of the metadata; it is empty if there is none."""
        try:
            value = json.loads(self.metadata[key])
        except KeyError, ValueError, RecursionError:
            return {}
        return value if isinstance(value, dict) else {}

    def size(self, name: str) -> int:
        """Return the size of a tensor in bytes."""
        start, stop = self._spans[name]
        return stop - start

    def read_bytes(self, name: str, part: slice = slice(None)) -> npt.NDArray[np.uint8]:
        """Return a tensor's bytes, or a contiguous part of them, in a new array."""
        span = range(*self._spans[name])[part]
        return self._read(span.start, span.stop)

    def pieces(self, name: str) -> Iterator[npt.NDArray[np.uint8]]:
        """Yield a tensor's bytes, a few megabytes at a time."""
        first, last = self._spans[name]
        for start in range(first, last, COPY_BYTES):
            yield self._read(start, min(start + COPY_BYTES, last))

    def read(self, name: str) -> npt.NDArray[Any]:
        """Return a tensor in a new array. NumPy lacks bfloat16, so that becomes float32."""
        dtype, shape = self.tensors[name]
        if dtype == "BF16":
            widened = self.read_bytes(name).view("<u2").astype(np.uint32) << 16
            return widened.view(np.float32).reshape(shape)
        if dtype not in DTYPES:
            raise BadCheckpoint(f"{self.path}: tensor {name} has the unsupported type {dtype}")
        return self.read_bytes(name).view(DTYPES[dtype]).reshape(shape)

    def _read(self, start: int, stop: int) -> npt.NDArray[np.uint8]:
        content = np.empty(stop - start, np.uint8)
        done = 0
        with self._reading():
            while done < len(content):
                piece = content[done : done + COPY_BYTES].data
                if not (count := os.preadv(self._descriptor, [piece], start + done)):
                    break
                done += count
            # A write sets the time before it changes any byte, so this check must come last.
            if done < len(content) or self._current_version() != self._version:
                raise BadCheckpoint(f"{self.path}: was overwritten while it was read: try again")
        return content

    def _current_version(self) -> tuple[int, int]:
        status = os.fstat(self._descriptor)
        return status.st_size, status.st_mtime_ns

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            text = f"{self.path}: cannot be read: {error.strerror or error}"
            raise BadCheckpoint(text, errno=error.errno) from None


class TensorCopy:
    """A private copy of a tensor, which may be larger than the memory.

    A large copy is a memory-mapped temporary file that has no name, so it vanishes with the process.

    Args:
        file: The source.
        name: A tensor of one of the `DTYPES`.
        writable: For libraries without read-only arrays. `read` may discard changes.

    Attributes:
        array: The tensor.

    Raises:
        BadCheckpoint: See `TensorFile`.
        NotReady: The temporary directory has no room for the copy.
    """

    def __init__(self, file: TensorFile, name: str, *, writable: bool = False) -> None:
        self._map: mmap.mmap | None = None
        if file.size(name) <= MAX_RESIDENT_BYTES:
            self.array = file.read(name)
            self.array.flags.writeable = writable
            return
        try:
            with tempfile.TemporaryFile() as copy:
                copy.writelines(piece.data for piece in file.pieces(name))
                copy.flush()
                if writable:
                    self._map = mmap.mmap(copy.fileno(), 0, mmap.MAP_PRIVATE | MAP_UNRESERVED)
                else:
                    self._map = mmap.mmap(copy.fileno(), 0, access=mmap.ACCESS_READ)
        except OSError as error:
            raise NotReady(
                f"{file.path}: cannot make a temporary copy of tensor {name} "
                f"({file.size(name) / 2**20:,.0f} MiB): {error.strerror}: set TMPDIR to a directory "
                "with enough room"
            ) from None
        self._map.madvise(mmap.MADV_RANDOM)  # or each lookup would read megabytes ahead
        dtype, shape = file.tensors[name]
        self.array = np.frombuffer(self._map, DTYPES[dtype]).reshape(shape)

    def read(self, start: int, stop: int) -> npt.NDArray[Any]:
        """Copy ``[start, stop)`` along the first axis, without growing the resident memory."""
        part = self.array[start:stop]
        if self._map is None or not part.size:
            return part.copy()
        first = start * part.strides[0]
        page = first - first % mmap.PAGESIZE
        self._map.madvise(mmap.MADV_WILLNEED, page, first + part.nbytes - page)
        content = part.copy()
        self._map.madvise(mmap.MADV_DONTNEED, page, first + part.nbytes - page)
        return content


def read_json_metadata(path: Path, key: str) -> dict[str, Any]:
    """Return `TensorFile.json_metadata` of a file; it is empty if the file cannot be read."""
    try:
        return TensorFile(path).json_metadata(key)
    except BadCheckpoint:
        return {}
