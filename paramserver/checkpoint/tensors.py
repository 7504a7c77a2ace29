"""The safetensors codec of model files, checkpoints and blocks of examples.

The format is https://github.com/huggingface/safetensors#format: the length of a JSON header, the
header, and the tensors' bytes. The safetensors library copies every tensor that it writes or reads,
holds the GIL meanwhile, and orders the metadata randomly. This module copies nothing, streams tensors
of any size, and writes the same bytes for the same input. `tensor_files` reads and validates files that
are not known to be intact.
"""

from __future__ import annotations

import contextlib
import json
import math
import mmap
from collections.abc import Callable, Iterable, Iterator, Mapping
from io import BufferedWriter
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base import open_atomic
from paramserver.checkpoint.tensor_files import DTYPES, METADATA, Spans, TensorFile, TensorInfo

HEADER_ALIGNMENT = 64
"""The header is padded to a multiple of this many bytes, so that the data starts on a cache line."""
_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}


Tensors = Mapping[str, npt.NDArray[Any]]


def _encode_header(
    tensors: Mapping[str, TensorInfo], sizes: Mapping[str, int], metadata: Mapping[str, str]
) -> bytes:
    """Return the header of a file whose tensors follow each other in the order of ``sizes``."""
    header: dict[str, object] = {METADATA: dict(metadata)} if metadata else {}
    end = 0
    for name, size in sizes.items():
        header[name] = {**tensors[name]._asdict(), "data_offsets": (end, end + size)}
        end += size
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-(8 + len(text)) % HEADER_ALIGNMENT)
    return len(text).to_bytes(8, "little") + text


def _decode_header(
    content: bytes | mmap.mmap,
) -> tuple[dict[str, str], dict[str, TensorInfo], Spans]:
    """Return the metadata and the tensors of a file that is known to be valid."""
    start = 8 + int.from_bytes(content[:8], "little")
    header = json.loads(content[8:start])
    metadata = header.pop(METADATA, None) or {}
    tensors = {name: TensorInfo(t["dtype"], tuple(t["shape"])) for name, t in header.items()}
    offsets = {name: tensor["data_offsets"] for name, tensor in header.items()}
    return metadata, tensors, {name: (start + a, start + b) for name, (a, b) in offsets.items()}


def _view(content: bytes | mmap.mmap, info: TensorInfo, start: int) -> npt.NDArray[Any]:
    flat = np.frombuffer(content, DTYPES[info.dtype], math.prod(info.shape), start)
    return flat.reshape(info.shape)


def encode_tensors(
    tensors: Tensors, metadata: Mapping[str, str] | None = None
) -> list[bytes | memoryview]:
    """Return the consecutive parts of a safetensors file. They share the memory of contiguous arrays.

    The result does not depend on the order of ``tensors``. The metadata keeps its order.
    """
    # The format allows no padding, so wider types come first, which aligns every tensor.
    arrays = sorted(tensors.items(), key=lambda item: (-item[1].itemsize, item[0]))
    infos = {name: TensorInfo(_DTYPE_NAMES[array.dtype], array.shape) for name, array in arrays}
    header = _encode_header(infos, {name: array.nbytes for name, array in arrays}, metadata or {})
    return [header, *(array.ravel().view(np.uint8).data for _, array in arrays if array.size)]


def view_tensors(content: bytes | mmap.mmap) -> Tensors:
    """Return read-only views of the tensors in a file that `encode_tensors` wrote.

    This does not validate the header, so the caller must have verified the file's hash.
    """
    _, tensors, spans = _decode_header(content)
    return {name: _view(content, info, spans[name][0]) for name, info in tensors.items()}


def view_metadata(content: bytes) -> dict[str, str]:
    """Return the metadata of a file that is known to be valid."""
    return _decode_header(content)[0]


def write_safetensors(path: Path, tensors: Tensors, metadata: Mapping[str, str]) -> None:
    """Atomically write the file that `encode_tensors` returns.

    Raises:
        NotReady: The file cannot be written.
    """
    with open_atomic(path) as file:
        file.writelines(encode_tensors(tensors, metadata))


def stream_safetensors(
    path: Path,
    tensors: Mapping[str, tuple[TensorInfo, int]],
    metadata: Mapping[str, str],
    read: Callable[[str], Iterable[npt.NDArray[np.uint8]]],
    *,
    durable: bool = True,
) -> None:
    """Atomically write a file with tensors of any type, of which only a piece is in memory at a time.

    Args:
        path: The file.
        tensors: The type, shape and size in bytes of each tensor.
        metadata: The header's metadata.
        read: Returns the bytes of the named tensor, in pieces.
        durable: See `open_atomic`.

    Raises:
        NotReady: The file cannot be written.
    """
    sizes = _aligned({name: size for name, (_, size) in tensors.items()})
    with open_atomic(path, durable=durable) as file:
        file.write(_encode_header({name: tensors[name][0] for name in sizes}, sizes, metadata))
        for name in sizes:
            for piece in read(name):
                file.write(piece.data)


def _aligned(sizes: Mapping[str, int]) -> dict[str, int]:
    """Order the tensors in ``sizes`` so that each starts at an aligned offset.

    The format allows no padding, so sizes that are multiples of 8 come first, then multiples of 4.
    """
    return dict(sorted(sizes.items(), key=lambda item: (-math.gcd(item[1], 8), item[0])))


class TensorWriter:
    """Fills the tensors that `extend_safetensors` has declared, in pieces and in any interleaving.

    Attributes:
        metadata: The file's metadata.
    """

    def __init__(self, file: BufferedWriter, spans: Spans, metadata: Mapping[str, str]) -> None:
        self._file = file
        self.metadata = metadata
        self._left = dict(spans)

    def append(self, name: str, piece: npt.NDArray[Any]) -> None:
        """Write the next elements of a tensor.

        Raises:
            ValueError: They exceed its declared size.
        """
        start, stop = self._left[name]
        content = np.ascontiguousarray(piece).tobytes()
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
    """Atomically write a copy of a safetensors file with more tensors.

    This is a context manager. The body of the ``with`` statement writes the added tensors.

    Args:
        source: The file whose metadata and tensors are copied.
        target: The new file; it may be ``source``. It is unchanged if the body raises an error.
        added: The tensors to add. They replace those of the same names.

    Yields:
        The writer of the added tensors.

    Raises:
        BadCheckpoint: ``source`` is not a valid safetensors file.
        NotReady: ``target`` cannot be written.
        ValueError: The body did not fill all tensors.
    """
    base = TensorFile(source)
    kept = [name for name in base.tensors if name not in added]
    tensors = {**base.tensors, **added}
    sizes = {name: base.size(name) for name in kept}
    sizes |= {n: math.prod(t.shape) * DTYPES[t.dtype].itemsize for n, t in added.items()}
    header = _encode_header(tensors, _aligned(sizes), base.metadata)
    with open_atomic(target) as file:
        file.write(header)
        writer = TensorWriter(file, _decode_header(header)[2], base.metadata)
        for name in kept:
            for piece in base.pieces(name):
                writer.append(name, piece)
        yield writer
        if writer.incomplete:
            raise ValueError(f"tensor {writer.incomplete[0]} is smaller than declared")
