"""Keeps parsed batches for further passes, in memory while they are few and then on disk."""

from __future__ import annotations

import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa

from paramserver.errors import NotReady

MEMORY_BYTES = 64 << 20


class Spool:
    """A sequence of batches, whose schemas may differ.

    The file has no name, so that it disappears even if the process is killed.

    Args:
        directory: Where the file is created, or None for the system's temporary directory.
    """

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        folder = str(directory) if directory is not None else None
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES, dir=folder)  # noqa: SIM115
        self._offsets: list[int] = []
        self._end = 0
        self.close = weakref.finalize(self, self._file.close)

    def append(self, batch: pa.RecordBatch) -> None:
        """Store a batch.

        Raises:
            NotReady: The disk is full.
        """
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, batch.schema) as writer:
            writer.write_batch(batch)
        try:
            size = self._file.write(sink.getvalue())
            self._file.flush()
        except OSError as error:
            raise no_space_error(self._directory, error) from None
        self._offsets.append(self._end)
        self._end += size

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        for start, end in zip(self._offsets, [*self._offsets[1:], self._end], strict=False):
            self._file.seek(start)
            yield pa.ipc.open_stream(self._file.read(end - start)).read_next_batch()


def no_space_error(directory: Path | None, error: OSError) -> NotReady:
    """Return the error for a temporary file that cannot be written."""
    return NotReady(
        f"cannot write a temporary file in {directory or tempfile.gettempdir()}: {error.strerror}: "
        "free some disk space"
    )
