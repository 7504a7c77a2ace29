"""The log of a table's checkpoints: one writer wins, and a restore fences the earlier ones."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from paramserver.checkpoint.storage.directory import Directory, LocalDirectory
from paramserver.checkpoint.tables.files import Manifest, decode_slice, encode_slice
from paramserver.checkpoint.tables.log import LogPosition, TableLog, list_tables
from paramserver.config.spec.table import TableSpec
from paramserver.errors import Fenced, NotReady, Rejected
from paramserver.shard.pinning import SliceSnapshot


@pytest.fixture
def storage(tmp_path: Path) -> Directory:
    return LocalDirectory(tmp_path)


def prepare(log: TableLog, segment: int, value: int) -> tuple[LogPosition, Manifest]:
    """Write the slice of a checkpoint, and return what commits it."""
    position = log.open(segment).next
    snapshot = SliceSnapshot(value, 0, {"weights": np.full(4, value, np.float32)})
    file = log.write_slice(checkpoint := f"{position}-{value}", 0, snapshot)
    fields = {"table": "t", "attempt": segment, "time": 0.0, "shards": 1}
    return position, Manifest(
        spec=TableSpec(size=4), checkpoint=checkpoint, slices=[file], **fields
    )


def save(log: TableLog, segment: int, value: int) -> None:
    log.commit(*prepare(log, segment, value))
    log.collect(1)


def newest(log: TableLog, segment: int) -> float:
    _, position, manifest = log.open(segment)
    assert position is not None
    assert manifest is not None
    return float(log.read_slice(manifest.checkpoint, 0, manifest.slices[0]).tensors["weights"][0])


def check_fencing(storage: Directory) -> None:
    """Check a storage's conditional writes through the log; also used for buckets."""
    log = TableLog(storage, "t")
    save(log, 0, 1)
    winner, loser = prepare(log, 0, 2), prepare(log, 0, 3)
    log.commit(*winner)
    with pytest.raises(NotReady, match="another shard has committed"):
        log.commit(*loser)
    stale = prepare(log, 0, 4)
    assert newest(log, 2) == 2
    for write in (lambda: log.commit(*stale), lambda: log.open(0), lambda: log.open(1)):
        with pytest.raises(Fenced):
            write()
    ([table], errors) = list_tables(storage, ())
    assert (table.segment, errors) == (2, [])
    save(log, 2, 5)
    assert len(storage.list("tables")) == 2, "older checkpoints, seals and leftovers are deleted"
    assert newest(log, 3) == 5


def test_only_the_newest_segment_commits(storage: Directory) -> None:
    check_fencing(storage)


def test_stalled_writer_is_refused_after_its_seal_was_collected(storage: Directory) -> None:
    log = TableLog(storage, "t")
    save(log, 0, 1)
    position, manifest = prepare(log, 0, 2)
    save(log, 1, 3)
    log.write_slice(
        manifest.checkpoint, 0, SliceSnapshot(2, 0, {"weights": np.full(4, 2, np.float32)})
    )
    with pytest.raises(Fenced):
        log.commit(position, manifest)
    assert newest(log, 2) == 3


def test_checkpoint_in_progress_is_not_collected(storage: Directory) -> None:
    log = TableLog(storage, "t")
    save(log, 0, 1)
    prepared = prepare(log, 0, 2)
    log.collect(1)
    log.commit(*prepared)
    assert newest(log, 0) == 2


def test_dropped_table_stays_dropped(storage: Directory) -> None:
    log = TableLog(storage, "t")
    save(log, 0, 1)
    prepared = prepare(log, 0, 2)
    log.drop()
    assert list_tables(storage, {"t"}) == ([], [])
    with pytest.raises(Rejected, match="dropped"):
        log.commit(*prepared)
    assert list_tables(storage, ()) == ([], [])
    assert storage.list("tables") == {}


@pytest.mark.parametrize("rows", [0, 3])
def test_slice_holds_arrays_of_any_type_and_size(rows: int) -> None:
    tensors = {
        "seen": np.arange(rows, dtype=np.uint8),
        "ids": np.arange(rows, dtype=np.int64) << 40,
        "rows": np.ones((rows, 16), np.float32),
    }
    parts, entry = encode_slice(SliceSnapshot(7, 5, tensors))
    content = b"".join(parts)
    snapshot = decode_slice(content, entry)
    assert (entry.size, snapshot.updates, snapshot.step) == (len(content), 7, 5)
    for name, array in tensors.items():
        np.testing.assert_array_equal(snapshot.tensors[name], array, strict=True)
