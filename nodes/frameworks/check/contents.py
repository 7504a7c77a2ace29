"""Reduces the files of a run to what can be compared. Nothing is unpickled.

Equal objects need not have equal pickles, because a pickle also records which strings are shared, and
the order of each dict. An archive may contain the time. Such files, including those of ``torch.save``,
are therefore taken apart into their arrays and numbers. Each part has the form "name=value".
"""

from __future__ import annotations

import contextlib
import hashlib
import pickletools
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from nodes.frameworks.check.comparison import Content, TensorSummary
from nodes.frameworks.check.text import TextLine, is_timing
from paramserver.base import content_hash
from paramserver.checkpoint import TensorFile
from paramserver.errors import BadCheckpoint

MAX_TEXT_BYTES = 4 << 20
"""A larger text file is compared as a whole, and not line by line."""
SAMPLE_SIZE = 4096


def read_weights(path: Path) -> dict[str, TensorSummary]:
    """Summarize each tensor of a safetensors file, or raise `BadCheckpoint` if it is not one."""
    file, weights = TensorFile(path), {}
    for name, info in file.tensors.items():
        sample = np.zeros(0, np.float32)
        if info.dtype in ("F64", "F32", "F16", "BF16"):
            values = file.read(name).ravel()
            sample = values[:: max(values.size // SAMPLE_SIZE, 1)].astype(np.float32)
        weights[name] = TensorSummary(
            hashlib.sha256(file.read_bytes(name).data).hexdigest(), sample
        )
    return weights


def read_content(path: Path) -> Content:
    """Read a file that a script has written, in the form in which runs are compared.

    A text file gives its lines. A safetensors, zip or pickle file gives hashes of its parts, and any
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
                return Content(parts=frozenset(f"{name}={one.digest}" for name, one in tensors))
            if start.startswith(b"PK\x03\x04"):
                return Content(parts=frozenset(_archive_parts(path)))
            if start.startswith(b"\x80"):
                parts = frozenset(_pickle_parts(file))
                if not file.read(1):
                    return Content(parts=parts)
            elif len(start) < MAX_TEXT_BYTES and b"\0" not in start:
                return Content([TextLine(line) for line in start.decode().rstrip().splitlines()])
        file.seek(0)
        return Content(parts=frozenset([_digest(file)]))


def _digest(file: Any) -> str:
    return "=" + hashlib.file_digest(file, "sha256").hexdigest()


def _archive_parts(path: Path) -> Iterator[str]:
    with zipfile.ZipFile(path) as archive:
        for name in archive.namelist():
            with archive.open(name) as member:
                if name.endswith(".pkl"):
                    yield from _pickle_parts(member)
                elif not name.endswith("serialization_id"):  # PyTorch's hash of the other members
                    yield _digest(member)


def _pickle_parts(file: Any) -> Iterator[str]:
    """Yield the numbers and bytes in a pickle, each named after its key, if it has one."""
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
        string = pushed if isinstance(pushed, str) and operation.name != "GLOBAL" else None
        if string is not None:
            name = string
        elif isinstance(pushed, bytes | bytearray):
            yield f"={content_hash(bytes(pushed))}"
        elif isinstance(pushed, int | float) and not is_timing(name):
            yield f"{name if follows_string else ''}={pushed!r}"
