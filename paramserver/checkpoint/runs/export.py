"""Assembles a model file from the files of slices, with only a few of them in memory at a time."""

from __future__ import annotations

import contextlib
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats
from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.messages import SliceFile, StoredSlice
from paramserver.checkpoint.rows import add_rows, dense_part
from paramserver.checkpoint.runs.chains import read_rows
from paramserver.checkpoint.runs.saved import Checkpoint
from paramserver.checkpoint.slices.files import decode, row_file_tensors
from paramserver.checkpoint.storage.directory import Content
from paramserver.checkpoint.tensors import Tensors
from paramserver.config import KEY_BYTES, RowBlock, TableSpec
from paramserver.errors import BadCheckpoint, storage_error
from paramserver.shard import WEIGHTS_TENSOR

MAX_IN_MEMORY = 64 << 20
"""Weights of more bytes than this are collected in a temporary file."""


class ModelExport:
    """Collects the weights of a table's slices, which arrive in any order, and writes a model file.

    The dense weights go to their offsets in a temporary file, and the rows are appended after them. A
    model file must declare its number of rows first, so it can only be written once all have arrived.
    Use the export as a context manager, which deletes the temporary file.

    Args:
        spec: The table.
        scratch: The directory for the temporary file.
        calls: Runs the blocking calls.

    Attributes:
        slices: The slices whose files were collected. The caller sets this attribute.
    """

    def __init__(self, spec: TableSpec, scratch: Path, calls: StorageCalls) -> None:
        self._spec = spec
        self._scratch = scratch
        self._calls = calls
        self._spool = tempfile.SpooledTemporaryFile(MAX_IN_MEMORY, dir=str(scratch))  # noqa: SIM115
        self._lock = threading.Lock()
        self._end = 4 * spec.size
        self._offsets: dict[tuple[int, int], tuple[int, int]] = {}  # of rows, with their width
        self.slices: Sequence[StoredSlice] = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):
            self._spool.close()

    async def write(self, index: int, number: int, pieces: Sequence[Content]) -> None:
        """Collect file ``number`` of slice ``index``; see `SliceFiles.write`."""
        await self._calls.run(lambda: self._add(index, number, decode(b"".join(pieces))))

    async def read_from(self, checkpoint: Checkpoint, *, rows: bool) -> None:
        """Read a checkpoint's dense weights into this export, and its rows if ``rows`` is True."""
        manifest = checkpoint.manifest
        run = self._calls.run
        self._spec = manifest.table_spec()  # an earlier attempt may have had other slices
        for index, stored in enumerate(manifest.slices):
            content = await run(checkpoint.read_slice_file, index, 0, size=stored.files[0].size)
            await self.write(index, 0, [content])
        # The merged blocks ascend through all slices, so they are collected as the files of one.
        files = [SliceFile(0, "", 0, 0)]
        largest = max((file.size for one in manifest.slices for file in one.files), default=0)
        for store in range(len(self._spec.rows) if rows else 0):
            read_next = partial(next, read_rows(checkpoint, store), None)
            while block := await run(read_next, size=largest * (1 + len(manifest.chain))):
                await run(self._add, 0, len(files), row_file_tensors(block))
                files.append(SliceFile(0, "", store, len(block.keys)))
        self.slices = [StoredSlice(0, 0, files)]

    def _add(self, index: int, number: int, tensors: Tensors) -> None:
        start, stop = self._spec.bounds[index : index + 2]
        found = {name: (array.dtype.name, array.shape) for name, array in tensors.items()}
        if not number:
            is_valid = found.get(WEIGHTS_TENSOR) == ("float32", (stop - start,))
        else:
            shape = tensors["records"].shape if "records" in tensors else ()
            expected = {"keys": ("uint64", shape[:1]), "records": ("float32", shape)}
            is_valid = len(shape) == 2 and found == expected
        if not is_valid:
            raise BadCheckpoint(f"the stored weights of slice {index} do not match their table")
        with self._access():
            if self._end > MAX_IN_MEMORY:
                self._spool.rollover()
            if number:
                self._offsets[index, number] = self._spool.seek(self._end), shape[1]
                self._end += sum(self._spool.write(tensors[n].data) for n in ("keys", "records"))
            else:
                self._spool.seek(4 * start)
                self._spool.write(tensors[WEIGHTS_TENSOR].data)

    def weights(self) -> Floats:
        """Return the dense weights, float32 [size]. Large ones are memory-mapped. Blocks."""
        if 4 * self._spec.size <= MAX_IN_MEMORY:
            return self._read(0, np.empty(self._spec.size, np.float32))
        with self._access():
            self._spool.flush()
            return np.asarray(np.memmap(self._spool, np.float32, "c", shape=self._spec.size))

    def save(self, path: Path, save_dense: Callable[[Path], None]) -> None:
        """Atomically write a model file: what ``save_dense`` writes, with the rows added. Blocks.

        Raises:
            NotReady: The file cannot be written.
        """
        if not self._spec.rows:
            save_dense(path)
            return
        tables = enumerate(self._spec.sparse_tables)
        rows = {name: _CollectedRows(self, store, table.dim) for store, (name, table) in tables}
        with dense_part(path) as dense:
            save_dense(dense)
            add_rows(dense, rows, path)

    def row_files(self, store: int) -> Iterator[tuple[tuple[int, int], SliceFile]]:
        """Yield ((slice index, file number), entry) for each collected file of one sparse table.

        ``store`` is the table's position in `TableSpec.sparse_tables`. The files come in the order of
        their keys, and `read_rows` reads them.
        """
        for index, stored in enumerate(self.slices):
            for number, file in enumerate(stored.files):
                if number and file.store == store:
                    yield (index, number), file

    def read_rows(self, name: tuple[int, int], count: int) -> RowBlock:
        """Return the ``count`` rows of a file that `row_files` has named. Blocks."""
        offset, width = self._offsets[name]
        keys = self._read(offset, np.empty(count, np.uint64))
        values = np.empty((count, width), np.float32)
        return RowBlock(keys, self._read(offset + KEY_BYTES * count, values))

    def _read(self, offset: int, out: npt.NDArray[Any]) -> npt.NDArray[Any]:
        with self._access():
            self._spool.seek(offset)
            self._spool.readinto(out.reshape(-1).view(np.uint8).data)
        return out

    @contextlib.contextmanager
    def _access(self) -> Iterator[None]:
        try:
            with self._lock:
                yield
        except OSError as error:
            raise storage_error(
                f"cannot write a model in {self._scratch}: {error.strerror}", error
            ) from error


async def export_model(
    checkpoint: Checkpoint, path: Path, save: Callable[[Checkpoint, Path, Floats], None]
) -> None:
    """Write the model file of a checkpoint, without a cluster. This blocks the event loop.

    Args:
        checkpoint: The checkpoint.
        path: The model file, which is replaced atomically.
        save: Writes the dense weights, float32 [size], as the run's task does.

    Raises:
        BadCheckpoint: The checkpoint is damaged.
        NotReady: The checkpoint cannot be read, or the file cannot be written.
    """
    manifest = checkpoint.manifest
    calls = StorageCalls(None, checkpoint.spec.recovery_timeout)
    with (
        contextlib.closing(calls),
        ModelExport(manifest.table_spec(), path.parent, calls) as export,
    ):
        try:
            await export.read_from(checkpoint, rows=True)
        except BadCheckpoint as error:
            raise checkpoint.with_advice(error) from None
        export.save(path, lambda dense: save(checkpoint, dense, export.weights()))


@dataclass(frozen=True, slots=True)
class _CollectedRows:
    """The `RowBlocks` of one sparse table in an export."""

    export: ModelExport
    store: int
    dim: int

    def __len__(self) -> int:
        return sum(file.rows for _, file in self.export.row_files(self.store))

    def blocks(self) -> Iterator[RowBlock]:
        for name, file in self.export.row_files(self.store):
            keys, records = self.export.read_rows(name, file.rows)
            yield RowBlock(keys, records[:, : self.dim])
