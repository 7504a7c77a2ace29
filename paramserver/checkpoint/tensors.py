"""Writes safetensors files that are reproducible byte for byte, and streams tensors of any size.

The format is https://github.com/huggingface/safetensors#format. Its library needs a whole tensor
in memory to write it, and copies what it reads.
"""

from __future__ import annotations

import contextlib
import json
import math
import mmap
import sys
from collections.abc import Iterator, Mapping
from io import BufferedWriter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from paramserver.base.files import open_atomic, regular_file_size
from paramserver.errors import BadCheckpoint

COPY_BYTES = 4 << 20
_DTYPES: dict[str, np.dtype[Any]] = {"F32": np.dtype("<f4"), "U64": np.dtype("<u8")}
_METADATA = "__metadata__"
_MAP_NORESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000 if sys.platform == "linux" else 0)
"""Without it, Linux refuses a copy-on-write mapping that exceeds its memory. Python 3.13 names it."""


def write_safetensors(
    path: Path, tensors: dict[str, npt.NDArray[Any]], metadata: Mapping[str, str]
) -> None:
    """Write contiguous arrays atomically, with metadata in the given order; the library's is random.

    Raises:
        NotReady: The file cannot be written.
    """
    content = memoryview(save(tensors))
    end = 8 + int.from_bytes(content[:8], "little")
    with open_atomic(path) as file:
        file.write(_encode_header({_METADATA: metadata, **json.loads(bytes(content[8:end]))}))
        file.write(content[end:])


def _encode_header(header: Mapping[str, object]) -> bytes:
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)  # aligns the tensors
    return len(text).to_bytes(8, "little") + text


class TensorInfo(NamedTuple):
    """A tensor's type as safetensors names it, such as "F32", and its shape."""

    dtype: str
    shape: tuple[int, ...]


class MappedTensors:
    """A memory-mapped safetensors file. It stays readable if the file is replaced or deleted.

    Args:
        path: The file.
        writable: Lets `view` return copy-on-write arrays, for libraries without read-only ones.
            Changes never reach the file, and `read` may discard them.

    Attributes:
        path: The file.
        metadata: The header's metadata, in its order.
        tensors: The type and shape of each tensor.

    Raises:
        BadCheckpoint: The file cannot be read, or is not a valid safetensors file.
    """

    def __init__(self, path: Path, *, writable: bool = False) -> None:
        self.path = path
        try:
            regular_file_size(path)
            with path.open("rb") as file:
                if writable:
                    self._map = mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE | _MAP_NORESERVE)
                else:
                    self._map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
                # The library checks all sizes and offsets, of this very file even if it is replaced.
                with safe_open(f"/dev/fd/{file.fileno()}", "numpy"):
                    pass
            start = 8 + int.from_bytes(self._map[:8], "little")
            header = json.loads(self._map[8:start])
        except OSError as error:
            raise BadCheckpoint(f"{path}: cannot be read: {error.strerror or error}") from None
        except (SafetensorError, ValueError, RecursionError) as error:
            raise BadCheckpoint(f"{path}: corrupt, or not a safetensors file: {error}") from None
        self._map.madvise(mmap.MADV_RANDOM)  # or each lookup would read megabytes ahead
        self.metadata: dict[str, str] = header.pop(_METADATA, None) or {}
        self.tensors = {n: TensorInfo(t["dtype"], tuple(t["shape"])) for n, t in header.items()}
        self._spans: dict[str, tuple[int, int]] = {
            name: (start + tensor["data_offsets"][0], start + tensor["data_offsets"][1])
            for name, tensor in header.items()
        }

    def size(self, name: str) -> int:
        """Return the size of a tensor in bytes."""
        start, stop = self._spans[name]
        return stop - start

    def view(self, name: str) -> npt.NDArray[Any]:
        """Return an F32 or U64 tensor without reading it.

        Raises:
            BadCheckpoint: It is not aligned, so NumPy would copy all of it for each search.
        """
        (dtype, shape), (start, _) = self.tensors[name], self._spans[name]
        if start % _DTYPES[dtype].itemsize:
            raise BadCheckpoint(f"{self.path}: corrupt: tensor {name} is not aligned")
        return np.frombuffer(self._map, _DTYPES[dtype], math.prod(shape), start).reshape(shape)

    def read(self, name: str, start: int, stop: int) -> npt.NDArray[Any]:
        """Copy ``[start, stop)`` along the first axis of an F32 or U64 tensor."""
        dtype, (_, *shape) = self.tensors[name]
        stride = math.prod(shape) * _DTYPES[dtype].itemsize
        content = self.read_bytes(name, start * stride, stop * stride)
        return np.frombuffer(content, _DTYPES[dtype]).reshape(stop - start, *shape)

    def read_bytes(self, name: str, start: int, stop: int) -> bytes:
        """Copy a range of a tensor's bytes, and leave none of the file's pages in this process."""
        first, last = self._spans[name]
        start, stop = first + start, min(first + stop, last)
        if start >= stop:
            return b""
        page = start - start % mmap.PAGESIZE
        self._map.madvise(mmap.MADV_WILLNEED, page, stop - page)
        content = self._map[start:stop]
        self._map.madvise(mmap.MADV_DONTNEED, page, stop - page)
        return content


class TensorWriter:
    """Fills the tensors that `extend_safetensors` has declared, in pieces and in any interleaving."""

    def __init__(self, file: BufferedWriter, spans: Mapping[str, tuple[int, int]]) -> None:
        self._file = file
        self._left = dict(spans)

    def append(self, name: str, piece: npt.NDArray[Any] | bytes) -> None:
        """Write the next elements of a tensor.

        Raises:
            ValueError: They exceed its declared size.
        """
        start, stop = self._left[name]
        content = piece if isinstance(piece, bytes) else np.ascontiguousarray(piece).tobytes()
        if start + len(content) > stop:
            raise ValueError(f"tensor {name} is larger than declared")
        self._file.seek(start)
        self._file.write(content)
        self._left[name] = (start + len(content), stop)

    @property
    def incomplete(self) -> list[str]:
        """The names of the tensors that still lack elements."""
        return [name for name, (start, stop) in self._left.items() if start < stop]


@contextlib.contextmanager
def extend_safetensors(
    source: Path, target: Path, added: Mapping[str, TensorInfo]
) -> Iterator[TensorWriter]:
    """Atomically write a copy of a safetensors file with more tensors, which the block appends.

    Args:
        source: The file whose metadata and tensors are copied.
        target: The new file; it may be ``source``. It is unchanged if the block raises.
        added: The F32 and U64 tensors to add. They replace those of the same names.

    Yields:
        The writer of the added tensors.

    Raises:
        BadCheckpoint: ``source`` is not a valid safetensors file.
        NotReady: ``target`` cannot be written.
        ValueError: The block did not fill all tensors.
    """
    base = MappedTensors(source)
    kept = [name for name in base.tensors if name not in added]
    tensors = {**base.tensors, **added}
    sizes = {name: base.size(name) for name in kept}
    sizes |= {n: math.prod(t.shape) * _DTYPES[t.dtype].itemsize for n, t in added.items()}
    header: dict[str, object] = {_METADATA: base.metadata}
    spans, end = {}, 0
    # The format allows no padding, so sizes that are multiples of 8 go first, then those of 4.
    for name in sorted(sizes, key=lambda name: (-math.gcd(sizes[name], 8), name)):
        spans[name] = (end, end := end + sizes[name])
        header[name] = {**tensors[name]._asdict(), "data_offsets": spans[name]}
    encoded = _encode_header(header)
    with open_atomic(target) as file:
        file.write(encoded)
        offset = len(encoded)
        writer = TensorWriter(file, {n: (offset + a, offset + b) for n, (a, b) in spans.items()})
        for name in kept:
            for start in range(0, sizes[name], COPY_BYTES):
                writer.append(name, base.read_bytes(name, start, start + COPY_BYTES))
        yield writer
        if writer.incomplete:
            raise ValueError(f"tensor {writer.incomplete[0]} is smaller than declared")
