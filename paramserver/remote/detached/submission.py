"""Splits a run's input files into the parts in which they are sent and stored."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from operator import call
from pathlib import Path
from threading import Lock
from typing import Any, BinaryIO

from paramserver.errors import UserError
from paramserver.files import MAX_REQUESTS, OnProgress
from paramserver.remote.detached.messages import MAX_PART_BYTES, FilePart
from paramserver.remote.detached.stored import PART_BYTES, Submission, part_of

InputFile = Callable[[], bytes] | Path
"""A path, or a blocking function that returns the same content each time."""
KeepPart = Callable[[FilePart, bytes | Path], Awaitable[object]]
"""Takes a part with its content, or with a file to which it may be hard-linked."""


@dataclass(frozen=True)
class CachedInput:
    """An `InputFile` that is in a cache at ``path``, so that a copy of it can be a hard link.

    The file is never modified, and ``read`` returns its verified content.
    """

    read: Callable[[], bytes]
    path: Path

    def __call__(self) -> bytes:
        """Return the content."""
        return self.read()


class InputParts:
    """Hashes input files, and later reads those of their parts again that a host lacks.

    Args:
        on_progress: Receives the size of each part that was hashed.
        keep: Receives each of those parts.

    Attributes:
        places: The file and the offset of each part so far, in the order of the files.
    """

    def __init__(self, on_progress: OnProgress, keep: KeepPart | None) -> None:
        self.places: dict[FilePart, tuple[InputFile, int]] = {}
        self._on_progress = on_progress
        self._keep = keep
        # A large file is produced once for all of its parts, which several threads read.
        self._load: Callable[[Callable[[], bytes]], bytes] = lru_cache(MAX_REQUESTS)(call)
        self._loading = Lock()

    async def split(self, recipe: dict[str, Any], files: Mapping[str, InputFile]) -> FilePart:
        """Hash the files of a run, and return the part that contains its `Submission`."""
        parts = {}
        for name, source in files.items():
            size = MAX_PART_BYTES if isinstance(source, CachedInput) else PART_BYTES
            parts[name] = await self._split(source, size)
        document = Submission(recipe=recipe, files=parts).model_dump_json().encode()
        if len(document) > MAX_PART_BYTES:
            raise UserError("the run has too much data to hand to the cluster")
        (submission,) = await self._split(lambda: document, MAX_PART_BYTES)
        return submission

    async def _split(self, source: InputFile, size: int) -> tuple[FilePart, ...]:
        parts = []
        with await asyncio.to_thread(self._open, source) as file:
            while content := await asyncio.to_thread(file.read, size):
                part = part_of(content, 0)
                parts.append(part)
                self.places[part] = (source, file.tell() - part.size)
                is_whole_file = file.tell() < size
                path = source.path if isinstance(source, CachedInput) and is_whole_file else None
                if self._keep is not None:
                    await self._keep(part, path or content)
                self._on_progress(part.size)
        return tuple(parts)

    def read(self, part: FilePart) -> bytes:
        """Return the content of a part, which its receiver verifies. This method blocks."""
        source, offset = self.places[part]
        with self._open(source) as file:
            file.seek(offset)
            return file.read(part.size)

    def _open(self, source: InputFile) -> BinaryIO:
        with self._loading:
            return source.open("rb") if isinstance(source, Path) else io.BytesIO(self._load(source))
