"""Stores parsed batches so that they can be read again: in memory at first, and then on disk."""

from __future__ import annotations

import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa

from paramserver.errors import NotReady

MEMORY_BYTES = 16 << 20


class Spool:
    """A temporary file that holds a sequence of Arrow batches.

    The schemas of the batches may differ, but must have no dictionary types.

    The file has no name, so that it disappears even if the process is killed.

    Args:
        directory: Where the file is created, or None for the system's temporary directory.
    """

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        folder = str(directory) if directory is not None else None
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES, dir=folder)  # noqa: SIM115
        self._batches: list[tuple[pa.Schema, int]] = []
        self.close = weakref.finalize(self, self._file.close)

    def append(self, batch: pa.RecordBatch) -> None:
        """Store a batch.

        Raises:
            NotReady: The disk is full.
        """
        try:
            size = self._file.write(batch.serialize())
            self._file.flush()
        except OSError as error:
            raise no_space_error(self._directory, error) from None
        schema = self._batches[-1][0] if self._batches else None
        self._batches.append((schema if schema == batch.schema else batch.schema, size))

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        offset = 0
        for schema, size in self._batches:
            self._file.seek(offset)
            offset += size
            yield pa.ipc.read_record_batch(pa.py_buffer(self._file.read(size)), schema)


def no_space_error(directory: Path | None, error: OSError) -> NotReady:
    """Return the error for a temporary file that cannot be written."""
    return NotReady(
        f"cannot write a temporary file in {directory or tempfile.gettempdir()}: {error.strerror}: "
        "free some disk space"
    )
