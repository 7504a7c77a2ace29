"""Writes safetensors files that are reproducible byte for byte."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy.typing as npt
from safetensors.numpy import save

from paramserver.base.files import open_atomic


def write_safetensors(
    path: Path, tensors: dict[str, npt.NDArray[Any]], metadata: Mapping[str, str]
) -> None:
    """Write contiguous arrays atomically, with metadata in the given order; the library's is random.

    Raises:
        NotReady: The file cannot be written.
    """
    content = memoryview(save(tensors))
    end = 8 + int.from_bytes(content[:8], "little")
    header = json.dumps({"__metadata__": metadata, **json.loads(bytes(content[8:end]))}).encode()
    header += b" " * (-len(header) % 8)  # aligns the tensors
    with open_atomic(path) as file:
        file.write(len(header).to_bytes(8, "little") + header)
        file.write(content[end:])
