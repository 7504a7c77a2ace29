"""Moves one slice between its primary and the storage, without stalling the event loop.

A slice's rows may take gigabytes, so they are stored in parts, ``INDEX-PART.safetensors``, each with
the ``keys`` and ``records`` of some rows of one store. The slice's own file is written last, and lists
them:

    parts    uint64 [parts, 3]: the store, the rows and the bytes of each
    hashes   uint8 [parts, 32]
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.checkpoint.messages import SliceFile
from paramserver.checkpoint.tables.calls import StorageCalls
from paramserver.checkpoint.tables.log import SliceFiles
from paramserver.config import RowBlock
from paramserver.errors import BadCheckpoint, BadMessage
from paramserver.shard import (
    RowPartition,
    RowSnapshot,
    ShardTable,
    Slice,
    SliceSnapshot,
    chunk_rows,
    load_rows,
    load_snapshot,
    read_pinned,
    require_room,
)

PART_BYTES = 16 << 20
_PARTS, _HASHES, _HASH_BYTES = "parts", "hashes", 32


class _Part(NamedTuple):
    store: int
    rows: int
    file: SliceFile


async def write_snapshot(
    calls: StorageCalls, files: SliceFiles, checkpoint: str, index: int, snapshot: SliceSnapshot
) -> SliceFile:
    """Store slice ``index`` of a checkpoint, and return its entry for the manifest.

    Raises:
        StorageFailed, OutOfMemory: See `StorageCalls.run`.
    """
    if snapshot.rows is None:
        return await calls.run(files.write_slice, checkpoint, index, snapshot)

    def write_part(number: int, store: int, blocks: Sequence[RowBlock]) -> _Part:
        keys = np.concatenate([block.keys for block in blocks])
        tensors = {"keys": keys, "records": np.concatenate([block.values for block in blocks])}
        file = files.write_slice(checkpoint, index, SliceSnapshot(0, 0, tensors), number)
        return _Part(store, len(keys), file)

    parts: list[_Part] = []
    async with aclosing(_batches(snapshot.rows)) as batches:
        async for store, blocks in batches:
            parts.append(await calls.run(write_part, len(parts), store, blocks))
    hashes = b"".join(bytes.fromhex(part.file.hash) for part in parts)
    listing: dict[str, npt.NDArray[Any]] = {
        _PARTS: np.array([(p.store, p.rows, p.file.size) for p in parts], np.uint64).reshape(-1, 3),
        _HASHES: np.frombuffer(hashes, np.uint8).reshape(-1, _HASH_BYTES),
    }
    snapshot = replace(snapshot, tensors={**snapshot.tensors, **listing})
    return await calls.run(files.write_slice, checkpoint, index, snapshot)


async def _batches(rows: RowSnapshot) -> AsyncGenerator[tuple[int, list[RowBlock]]]:
    """Split a snapshot's rows into parts of about `PART_BYTES`, each of which becomes one file.

    Yields the index of each part's row store, and the part's blocks of rows.
    """
    for store in range(len(rows.sizes)):
        blocks: list[RowBlock] = []
        async with aclosing(read_pinned(rows, store)) as chunks:
            async for block in chunks:
                blocks.append(block)
                if sum(one.nbytes for one in blocks) >= PART_BYTES:
                    yield store, blocks
                    blocks = []
        if blocks:
            yield store, blocks


async def restore_slice(
    calls: StorageCalls,
    files: SliceFiles,
    checkpoint: str,
    file: SliceFile,
    table: ShardTable,
    slice_: Slice,
    is_wanted: Callable[[], bool],
) -> bool:
    """Initialize a slice from its ``file``; return False once it no longer ``is_wanted``.

    Raises:
        BadCheckpoint: A file is missing, corrupt, or does not match the table.
        ShardFull: The rows do not fit in ``cluster.shard_memory``.
        StorageFailed, OutOfMemory, NonFinite: See `StorageCalls.run` and `load_snapshot`.
    """
    snapshot, rows = await calls.run(files.read_slice, checkpoint, slice_.index, file), None
    if table.spec.rows:
        rows = RowPartition(table.spec, table.memory)
        parts = _listed_parts(snapshot, slice_, len(rows.stores))
        left = sum(part.rows * rows.stores[part.store].row_bytes for part in parts)
        for number, (store, count, part_file) in enumerate(parts):
            if not is_wanted():
                return False
            require_room(table, rows, left)
            part = await calls.run(files.read_slice, checkpoint, slice_.index, part_file, number)
            await _load_part(table, slice_, rows, store, count, part)
            left -= count * rows.stores[store].row_bytes
        dense = {n: array for n, array in snapshot.tensors.items() if n not in (_PARTS, _HASHES)}
        snapshot = replace(snapshot, tensors=dense)
    if not is_wanted():
        return False
    load_snapshot(table, slice_, snapshot, rows)
    return True


def _listed_parts(snapshot: SliceSnapshot, slice_: Slice, stores: int) -> list[_Part]:
    parts, hashes = snapshot.tensors.get(_PARTS), snapshot.tensors.get(_HASHES)
    if (
        parts is None
        or hashes is None
        or (parts.dtype.name, parts.shape[1:]) != ("uint64", (3,))
        or (hashes.dtype.name, hashes.shape) != ("uint8", (len(parts), _HASH_BYTES))
        or (parts[:, 0] >= stores).any()
    ):
        raise _mismatch(slice_)
    return [
        _Part(store, rows, SliceFile(size, digest.tobytes().hex(), 0, 0))
        for (store, rows, size), digest in zip(parts.tolist(), hashes, strict=True)
    ]


async def _load_part(
    table: ShardTable,
    slice_: Slice,
    rows: RowPartition,
    store: int,
    count: int,
    part: SliceSnapshot,
) -> None:
    width = rows.widths[store]
    found = {name: (array.dtype.name, array.shape) for name, array in part.tensors.items()}
    if found != {"keys": ("uint64", (count,)), "records": ("float32", (count, width))}:
        raise _mismatch(slice_)
    block = RowBlock(part.tensors["keys"], part.tensors["records"])
    size = max(chunk_rows(width) // 4, 1)  # adding a row also moves several in a growing index
    if (block.keys[1:] <= block.keys[:-1]).any():
        raise _mismatch(slice_)
    for start in range(0, count, size):
        try:
            load_rows(table, slice_.index, rows, store, block.part(start, start + size))
        except BadMessage:
            raise _mismatch(slice_) from None
        await asyncio.sleep(0)
    table.restored_rows += count


def _mismatch(slice_: Slice) -> BadCheckpoint:
    return BadCheckpoint(f"the stored rows of slice {slice_.name} do not match its table")
