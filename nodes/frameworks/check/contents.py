"""Reduces the files of a run to what can be compared. Nothing is unpickled.

Equal objects need not have equal pickles, because a pickle also records which strings are shared, and
the order of each dict. An archive may contain the time. Such files, including those of ``torch.save``,
are therefore taken apart into their arrays and numbers. Each part has the form "name=value".
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import pickletools
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.frameworks.check.comparison import Content
from nodes.frameworks.check.noise import TensorSummary
from nodes.frameworks.check.text import TextLine, is_timing
from paramserver.base import content_hash
from paramserver.checkpoint import TensorFile
from paramserver.errors import BadCheckpoint

MAX_TEXT_BYTES = 4 << 20
"""A larger text file is compared as a whole, and not line by line."""
SKETCH_SIZE = 4096
STORAGE_TYPES = {
    "torch DoubleStorage": "F64",
    "torch FloatStorage": "F32",
    "torch HalfStorage": "F16",
    "torch BFloat16Storage": "BF16",
    "torch LongStorage": "I64",
    "torch IntStorage": "I32",
}
"""The types of safetensors that correspond to the classes in a file of ``torch.save``."""
_Part = tuple[str, TensorSummary | None]


def read_weights(path: Path) -> dict[str, TensorSummary]:
    """Summarize each tensor of a safetensors file, or raise `BadCheckpoint` if it is not one."""
    file = TensorFile(path)
    return {
        name: _summarize(file.read_bytes(name), info.dtype) for name, info in file.tensors.items()
    }


def _summarize(data: npt.NDArray[np.uint8], dtype: str) -> TensorSummary:
    """Summarize the bytes of a tensor, whose type is named as in safetensors."""
    values: npt.NDArray[Any] = data
    epsilon = 0.0
    if dtype == "BF16":
        values = (data.view("<u2").astype(np.uint32) << 16).view(np.float32)
        epsilon = 2.0**-7
    elif dtype in ("F16", "F32", "F64"):
        values = data.view(f"float{dtype[1:]}")
        epsilon = float(np.finfo(values.dtype).eps)
    elif dtype in ("I32", "I64"):
        values = data.view(f"int{dtype[1:]}")
    # A sample would miss a difference in a few elements, such as some rows of an embedding.
    starts = range(0, values.size, SKETCH_SIZE)
    factors = np.random.default_rng(0).standard_normal(len(starts))
    sketch = np.zeros(min(values.size, SKETCH_SIZE))
    for start, factor in zip(starts, factors / np.linalg.norm(factors), strict=True):
        row = values[start : start + SKETCH_SIZE].astype(np.float64)
        sketch[: row.size] += factor * np.where(np.isfinite(row), row, 0.0)
    resolution = epsilon / math.sqrt(max(values.size, 1))
    return TensorSummary(hashlib.sha256(data.data).hexdigest(), sketch, resolution)


def read_content(path: Path) -> Content:
    """Read a file that a script has written, in the form in which runs are compared.

    A text file gives its lines. A safetensors, NumPy, zip or pickle file gives its parts, and any
    other file a single hash.
    """
    with path.open("rb") as file:
        start = file.read(MAX_TEXT_BYTES)
        file.seek(0)
        with contextlib.suppress(
            ValueError, RuntimeError, zipfile.BadZipFile, zlib.error, BadCheckpoint
        ):
            if path.suffix == ".safetensors":  # its metadata has no fixed order
                tensors = read_weights(path).items()
                return _content((f"{name}={one.digest}", one) for name, one in tensors)
            if start.startswith(np.lib.format.MAGIC_PREFIX):
                return _content(_array_parts(file, path.stem))
            if start.startswith(b"PK\x03\x04"):
                return _content(_archive_parts(path))
            if start.startswith(b"\x80"):
                content = _content(_pickle_parts(file, {}))
                if not file.read(1):
                    return content
            elif len(start) < MAX_TEXT_BYTES and b"\0" not in start:
                return Content([TextLine(line) for line in start.decode().rstrip().splitlines()])
        file.seek(0)
        return Content(parts=frozenset([_digest(file)]))


def _digest(file: Any) -> str:
    return "=" + hashlib.file_digest(file, "sha256").hexdigest()


def _content(parts: Iterable[_Part]) -> Content:
    found = dict(parts)
    tensors = {part: tensor for part, tensor in found.items() if tensor is not None}
    return Content(parts=frozenset(found), tensors=tensors)


def _array_parts(file: Any, name: str) -> Iterator[_Part]:
    """Yield the shape and the elements of each array in NumPy's format. Timings are only hashed."""
    if not is_timing(name.removesuffix("s")):
        with contextlib.suppress(ValueError):  # an array of objects
            while file.peek(1):
                array = np.lib.format.read_array(file, allow_pickle=False)
                dtype = f"{array.dtype.kind.upper()}{8 * array.itemsize}"
                tensor = _summarize(array.ravel().view(np.uint8), dtype)
                yield f"shape={array.shape}", None
                yield f"={tensor.digest}", tensor
            return
    file.seek(0)
    yield _digest(file), None


def _archive_parts(path: Path) -> Iterator[_Part]:
    storages: dict[str, str] = {}  # PyTorch writes the pickle before the tensors
    with zipfile.ZipFile(path) as archive:
        for name in archive.namelist():
            key = Path(name).stem
            with archive.open(name) as member:
                if name.endswith(".pkl"):
                    yield from _pickle_parts(member, storages)
                elif name.endswith(".npy"):
                    yield from _array_parts(member, key)
                elif key in storages:
                    tensor = _summarize(np.frombuffer(member.read(), np.uint8), storages[key])
                    yield f"={tensor.digest}", tensor
                elif not name.endswith("serialization_id"):  # PyTorch's hash of the other members
                    yield _digest(member), None


def _pickle_parts(file: Any, storages: dict[str, str]) -> Iterator[_Part]:
    """Yield the numbers and bytes in a pickle, each named after its key, if it has one.

    ``storages`` receives the type of each storage of PyTorch that the pickle refers to, by its key.
    """
    memo: dict[int, str | None] = {}
    name = ""
    string: str | None = None  # what the previous operation has pushed, if that is a string
    for operation, value, _ in pickletools.genops(file):
        if operation.name in ("PROTO", "FRAME"):
            continue
        if operation.name == "MEMOIZE" or operation.name.endswith("PUT"):
            memo[len(memo) if value is None else value] = string
            continue
        pushed = memo.get(value or 0) if operation.name.endswith("GET") else value
        follows_string = string is not None
        string = pushed if isinstance(pushed, str) else None
        if string is not None:
            if name in STORAGE_TYPES:
                storages[string] = STORAGE_TYPES[name]
            name = string
        elif isinstance(pushed, bytes | bytearray):
            yield f"={content_hash(bytes(pushed))}", None
        elif isinstance(pushed, int | float) and not is_timing(name):
            is_named = follows_string or isinstance(pushed, float)  # also in a list of losses
            part = f"{name if is_named else ''}={pushed!r}"
            is_finite = abs(pushed) < 1e100  # and so is its square
            yield part, TensorSummary(part, np.array([float(pushed) if is_finite else 0.0]))
