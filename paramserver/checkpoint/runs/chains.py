"""Builds and reads chains of incremental checkpoints. The functions that read files block.

A *chain* starts with a full copy of a table's rows. Each later checkpoint of the chain writes only an
*increment*, with the new records of the rows that have changed since the checkpoint before, and
*inherits* that checkpoint's files of rows. Its manifest lists the inherited files too, so it depends on
no other manifest. Dense weights are always written in full.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from paramserver.checkpoint.manifest import Manifest
from paramserver.checkpoint.messages import StoredSlice
from paramserver.checkpoint.runs.saved import Checkpoint
from paramserver.checkpoint.slices.files import decode_rows
from paramserver.config import RowBlock, merge_blocks
from paramserver.shard import is_absent, store_widths

MAX_INCREMENTS = 50
"""The most incremental checkpoints that may follow a full one.

It limits how many checkpoints one damaged file can make unusable.
"""
MAX_INCREMENT_FILES = 2000
"""Once the incremental checkpoints since the last full one have this many files, the next checkpoint is
a full one.

The limit keeps manifests small, because each lists all those files.
"""


def can_extend(manifest: Manifest) -> bool:
    """Return True if the checkpoint after ``manifest`` may be incremental instead of full.

    A full checkpoint is needed once `MAX_INCREMENTS` or `MAX_INCREMENT_FILES` is reached, or once the
    increments have as many bytes as the last full copy. That bounds both the storage and the time of a
    restore.
    """
    files = [file for stored in manifest.slices for file in stored.files[1:]]
    increments = [file.size for file in files if file.layer]
    is_short = len(manifest.chain) < MAX_INCREMENTS and len(increments) < MAX_INCREMENT_FILES
    return is_short and sum(increments) < sum(file.size for file in files if not file.layer)


def extend(
    parent: Manifest, written: Sequence[StoredSlice]
) -> tuple[list[StoredSlice], tuple[str, ...]]:
    """Return `Manifest.slices` and `Manifest.chain` for an incremental checkpoint after ``parent``.

    ``written`` lists the files that the shards have just written. A slice that was written as an
    increment also gets its files of rows from ``parent``. Any other slice is a full copy already.
    """
    slices = []
    for old, new in zip(parent.slices, written, strict=True):
        inherited = old.files[1:] if new.has_increment else []
        aged = [file._replace(age=file.age + 1) for file in inherited]
        slices.append(new._replace(files=[new.files[0], *aged, *new.files[1:]]))
    length = max(file.age for stored in slices for file in stored.files)
    return slices, (parent.folder, *parent.chain)[:length]


def read_rows(checkpoint: Checkpoint, store: int) -> Iterator[RowBlock]:
    """Yield the records of a row store in ascending order of keys, without deleted or expired ones.

    One file of the full copy and one of each increment are in memory at a time.

    Args:
        checkpoint: The checkpoint.
        store: The index of a sparse table, or of admission counters; see `store_widths`.

    Raises:
        BadCheckpoint: A file is damaged.
    """
    for index, stored in enumerate(checkpoint.manifest.slices):
        newest_first = sorted({file.layer for file in stored.files}, reverse=True)
        layers = [_read_layer(checkpoint, index, store, layer) for layer in newest_first]
        for block in _merge(layers):
            present = ~is_absent(block.values)
            if present.all():
                yield block
            elif present.any():
                yield RowBlock(block.keys[present], block.values[present])


def _read_layer(checkpoint: Checkpoint, index: int, store: int, layer: int) -> Iterator[RowBlock]:
    """Yield a store's records in the full copy, or in one increment, of slice ``index``."""
    stored = checkpoint.manifest.slices[index]
    width = store_widths(checkpoint.manifest.table_spec())[store]
    for number, file in enumerate(stored.files[1:], 1):
        if (file.store, file.layer) == (store, layer) and file.rows:
            yield decode_rows(checkpoint.read_slice_file(index, number), stored, file, width)


def _merge(layers: Sequence[Iterator[RowBlock]]) -> Iterator[RowBlock]:
    """Merge streams of non-empty blocks with ascending keys into one such stream.

    If several streams have a key, its record is taken from the first of them.
    """
    firsts = {layer: next(layer, None) for layer in layers}
    heads = {layer: block for layer, block in firsts.items() if block is not None}
    del firsts  # or the first blocks would stay in memory until the end
    while heads:
        # No stream has a key up to this one in a later block.
        last = min(block.keys[-1] for block in heads.values())
        ends = {layer: int(one.keys.searchsorted(last, "right")) for layer, one in heads.items()}
        yield merge_blocks([heads[layer].part(0, end) for layer, end in ends.items()])
        for layer, end in ends.items():
            count = len(heads[layer].keys)
            if end < count:
                heads[layer] = heads[layer].part(end, count)
            elif (block := next(layer, None)) is not None:
                heads[layer] = block
            else:
                del heads[layer]
