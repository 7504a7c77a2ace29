"""Encodes one slice as safetensors files, and decodes it, without stalling the event loop.

File 0 of a slice has its dense arrays: ``weights``, ``state.0``, ``state.1`` and so on. A slice's rows
may take gigabytes, so they follow in further files of about `FILE_BYTES`. Each has the ``keys`` and the
``records`` of some rows of one row store, in ascending order of the keys.

The files of a full copy come first, and then those of each increment, in which a record of NaN deletes
its row. An increment does not list the rows that have expired, because finding them would take a scan
of the table. Their stamps reveal them when they are read.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import safetensors.numpy
from blake3 import blake3

from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.manifest import FileDigest, slice_file_name
from paramserver.checkpoint.messages import Increment, SliceFile, StoredSlice
from paramserver.checkpoint.storage.directory import Content
from paramserver.checkpoint.tensors import Tensors, encode_tensors
from paramserver.config import RowBlock
from paramserver.errors import BadCheckpoint, BadMessage
from paramserver.shard import (
    WEIGHTS_TENSOR,
    RowPartition,
    RowSnapshot,
    ShardTable,
    Slice,
    SliceSnapshot,
    ages,
    chunk_rows,
    load_rows,
    load_snapshot,
    read_pinned,
    require_room,
)

FILE_BYTES = 16 << 20


class SliceFiles(Protocol):
    """The interface for reading and writing the files of one checkpoint's slices.

    A file is identified by its slice's index and by its number within that slice.
    """

    async def write(self, index: int, number: int, pieces: Sequence[Content]) -> None:
        """Store a file, whose content is the concatenation of ``pieces``."""

    async def read(self, index: int, number: int, file: SliceFile) -> bytes:
        """Return a file's verified content; raise `BadCheckpoint` if it is missing or corrupt."""


@dataclass(frozen=True, slots=True)
class FolderFiles:
    """The `SliceFiles` in a checkpoint's ``folder``, which this process reads and writes itself.

    ``chain`` has the folders of the inherited files, as in the manifest.
    """

    calls: StorageCalls
    log: CheckpointLog
    folder: str
    chain: Sequence[str] = ()

    async def write(self, index: int, number: int, pieces: Sequence[Content]) -> None:
        """See `SliceFiles.write`."""
        key = f"{self.folder}/{slice_file_name(index, number)}"
        await self.calls.run(self.log.directory.write, key, *pieces, size=sum(map(len, pieces)))

    async def read(self, index: int, number: int, file: SliceFile) -> bytes:
        """See `SliceFiles.read`."""
        name = slice_file_name(index, number)
        digest = FileDigest(file.size, file.hash)
        if file.age > len(self.chain):
            raise BadMessage(f"the chain of {self.folder} lacks the folder of {name}")
        folder = (self.folder, *self.chain)[file.age]
        return await self.calls.run(self.log.read_file, folder, name, digest, size=file.size)


async def write_slice(
    calls: StorageCalls,
    files: SliceFiles,
    index: int,
    snapshot: SliceSnapshot,
    increment: Increment | None = None,
    *,
    weights_only: bool = False,
) -> StoredSlice:
    """Store the snapshot of slice ``index``, and return its entry, without any inherited files.

    Args:
        calls: Runs the encoding on a thread.
        files: Where to store the slice.
        index: The slice's index in its table.
        snapshot: The slice's pinned state.
        increment: The increment to write, if the snapshot knows those changes.
        weights_only: True to omit the optimizer state and the counters of IDs that have no row yet.

    Raises:
        StorageFailed, OutOfMemory: See `StorageCalls.run`.
    """
    tensors = snapshot.tensors
    rows = snapshot.rows
    if weights_only:
        tensors = {WEIGHTS_TENSOR: tensors[WEIGHTS_TENSOR]}
    pieces, file = await calls.run(_encode, tensors)
    await files.write(index, 0, pieces)
    written = [file]
    if rows is None:
        return StoredSlice(snapshot.updates, snapshot.step, written)
    tables = rows.partition.tables
    widths = [one.dim for one in tables] if weights_only else rows.partition.widths

    async def write_layer(first: int, *, changed: bool) -> None:
        number = first
        async with aclosing(_batches(rows, len(widths), changed=changed)) as batches:
            async for store, blocks in batches:
                pieces, file = await calls.run(_encode_rows, store, blocks, widths[store])
                await files.write(index, number, pieces)
                written.append(file._replace(layer=first if changed else 0))
                number += 1

    if increment is not None and increment.parent != rows.changed_since:
        increment = None
    if increment is not None:
        await write_layer(1 + increment.inherited[index], changed=True)
    else:
        await write_layer(1, changed=False)
    expiry = tuple(table.expire_after for table in tables)
    return StoredSlice(snapshot.updates, snapshot.step, written, increment is not None, expiry)


def _encode(tensors: Tensors, store: int = 0, rows: int = 0) -> tuple[Sequence[Content], SliceFile]:
    pieces = encode_tensors(tensors)
    hasher = blake3()
    for piece in pieces:
        hasher.update(piece)
    return pieces, SliceFile(sum(map(len, pieces)), hasher.hexdigest(), store, rows)


def _encode_rows(
    store: int, blocks: Sequence[RowBlock], width: int
) -> tuple[Sequence[Content], SliceFile]:
    keys = np.concatenate([block.keys for block in blocks])
    records = np.concatenate([block.values[:, :width] for block in blocks])
    return _encode(row_file_tensors(RowBlock(keys, records)), store, len(keys))


def row_file_tensors(block: RowBlock) -> Tensors:
    """Return the tensors of the file that stores a block of rows."""
    return {"keys": block.keys, "records": block.values}


def decode(content: bytes) -> Tensors:
    """Return the tensors in a file of a slice; raise `BadCheckpoint` if it is not a valid file."""
    try:
        return safetensors.numpy.load(content)
    except (safetensors.SafetensorError, KeyError) as error:
        raise BadCheckpoint(f"a stored slice is not a safetensors file: {error}") from None


def decode_rows(content: bytes, stored: StoredSlice, file: SliceFile, width: int) -> RowBlock:
    """Return the records in a ``file`` of the slice ``stored``; deleted and expired ones are NaN.

    Raises:
        BadCheckpoint: The file does not have ascending keys with records of ``width`` columns.
    """
    tensors = decode(content)
    found = {name: (array.dtype.name, array.shape) for name, array in tensors.items()}
    expected = {"keys": ("uint64", (file.rows,)), "records": ("float32", (file.rows, width))}
    if found != expected or (tensors["keys"][1:] <= tensors["keys"][:-1]).any():
        raise BadCheckpoint("the stored rows of a slice do not match its table")
    records = tensors["records"]
    if file.store < len(stored.expiry):
        expire_after = stored.expiry[file.store]
        if expire_after:
            expired = ages(records, stored.updates) >= expire_after
            records = np.where(expired[:, np.newaxis], np.float32(np.nan), records)
    return RowBlock(tensors["keys"], records)


async def _batches(
    rows: RowSnapshot, stores: int, *, changed: bool
) -> AsyncGenerator[tuple[int, list[RowBlock]]]:
    """Split the rows of a snapshot's first ``stores`` row stores into the content of files.

    Yields the index of each file's row store, and the file's blocks of rows.
    """
    for store in range(stores):
        blocks: list[RowBlock] = []
        async with aclosing(read_pinned(rows, store, changed=changed)) as chunks:
            async for block in chunks:
                blocks.append(block)
                if sum(one.nbytes for one in blocks) >= FILE_BYTES:
                    yield store, blocks
                    blocks = []
        if blocks:
            yield store, blocks


async def restore_slice(
    calls: StorageCalls,
    files: SliceFiles,
    stored: StoredSlice,
    table: ShardTable,
    slice_: Slice,
    is_wanted: Callable[[], bool],
) -> bool:
    """Initialize a slice from its files in a checkpoint.

    The function stops early and returns False if ``is_wanted()`` becomes False.

    Raises:
        BadCheckpoint: A file is missing, corrupt, or does not match the table.
        ShardFull: The rows do not fit in ``cluster.shard_memory``.
        StorageFailed, OutOfMemory, NonFinite: See `StorageCalls.run` and `load_snapshot`.
    """
    rows = RowPartition(table.spec, table.memory) if table.spec.rows else None
    row_files = stored.files[1:]
    if not stored.files or any(rows is None or one.store >= len(rows.stores) for one in row_files):
        raise _mismatch(slice_)
    if rows is not None:
        # An increment mostly replaces rows, so its need for room is known only once it is loaded.
        sizes = [
            0 if one.layer else one.rows * rows.stores[one.store].row_bytes for one in row_files
        ]
        left = sum(sizes)
        for number, (file, size) in enumerate(zip(row_files, sizes, strict=True), 1):
            if not is_wanted():
                return False
            require_room(table, rows, left)
            content = await files.read(slice_.index, number, file)
            block = await calls.run(decode_rows, content, stored, file, rows.widths[file.store])
            await _load_rows(table, slice_, rows, file.store, block)
            left -= size
            if file.layer:
                require_room(table, rows, left)
    tensors = await calls.run(decode, await files.read(slice_.index, 0, stored.files[0]))
    snapshot = SliceSnapshot(stored.updates, stored.step, tensors)
    if not is_wanted():
        return False
    load_snapshot(table, slice_, snapshot, rows)
    return True


async def _load_rows(
    table: ShardTable, slice_: Slice, rows: RowPartition, store: int, block: RowBlock
) -> None:
    width = rows.widths[store]
    count = len(block.keys)
    size = max(chunk_rows(width) // 4, 1)  # adding a row also moves several in a growing index
    for start in range(0, count, size):
        try:
            load_rows(table, slice_.index, rows, store, block.part(start, start + size))
        except BadMessage:
            raise _mismatch(slice_) from None
        await asyncio.sleep(0)
    table.restored_rows += count


def _mismatch(slice_: Slice) -> BadCheckpoint:
    return BadCheckpoint(f"the stored rows of slice {slice_.name} do not match its table")
