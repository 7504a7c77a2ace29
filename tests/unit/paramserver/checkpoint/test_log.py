"""The log of checkpoints: one writer wins, losses are noticed, and nothing needed is deleted."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from paramserver.checkpoint import log as logs
from paramserver.checkpoint.log import MIN_KEPT, CheckpointLog, LogPosition
from paramserver.checkpoint.manifest import Manifest
from paramserver.checkpoint.storage.directory import Content, Directory, LocalDirectory
from paramserver.checkpoint.tables.catalog import list_tables, table_log
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadCheckpoint, Fenced, NotReady, Rejected, StorageFailed
from tests.harness.checkpoints import DAMAGE, FIRST_SLICE, write_file, write_slices

TABLE = TableSpec(size=4)


class MemoryDirectory(Directory):
    """Files in a dictionary. ``before`` is called before each read, and before each file's change."""

    location = "memory"

    def __init__(self, files: dict[str, bytes] | None = None) -> None:
        self.files = files if files is not None else {}
        self.before: Callable[[], object] = lambda: None

    def write(self, key: str, *parts: Content) -> None:
        self.before()
        self.files[key] = b"".join(parts)

    def create(self, key: str, content: bytes) -> bool:
        self.before()
        is_new = key not in self.files
        self.files.setdefault(key, content)
        return is_new

    def read(self, key: str, limit: int, offset: int = 0) -> bytes | None:
        self.before()
        return self.files[key][offset : offset + limit] if key in self.files else None

    def list(self, prefix: str) -> dict[str, int]:
        self.before()
        start = f"{prefix}/" if prefix else ""
        return {key: len(one) for key, one in self.files.items() if key.startswith(start)}

    def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            self.before()
            self.files.pop(key, None)


@pytest.fixture
def memory() -> MemoryDirectory:
    return MemoryDirectory()


@pytest.fixture
def log(memory: MemoryDirectory) -> CheckpointLog:
    return CheckpointLog(memory)


def prepare(
    log: CheckpointLog, segment: int, value: int, owner: str = "a"
) -> tuple[LogPosition, Manifest]:
    """Write the slice of a checkpoint, and return what commits it."""
    position, _ = log.head(segment, owner)
    slices = write_slices(log, folder := f"{position}-{value}", TABLE, value)
    fields = {"table": "t", "owner": owner, "time": float(value), "shards": 1}
    return position, Manifest(spec=TABLE, folder=folder, slices=tuple(slices), **fields)


def save(log: CheckpointLog, segment: int, value: int) -> tuple[str, str]:
    """Commit a checkpoint and collect old ones; return the keys of its manifest and of its slice."""
    position, manifest = prepare(log, segment, value)
    log.commit(position, manifest)
    log.collect(MIN_KEPT)
    return f"log/{position}.json", f"{manifest.folder}/{FIRST_SLICE}"


def value_at(log: CheckpointLog, position: LogPosition | None) -> int:
    assert position is not None
    manifest = log.read(position)
    content = log.read_file(manifest.folder, FIRST_SLICE, manifest.files[FIRST_SLICE])
    return int(safetensors.numpy.load(content)["weights"][0])


def newest(log: CheckpointLog, segment: int) -> int:
    """Take the log over, and return the value that a restore would load."""
    return value_at(log, log.open(segment).newest)


def values(log: CheckpointLog) -> list[int]:
    """Return the values of all checkpoints, the oldest first. All must be intact."""
    return [value_at(log, position) for position in reversed(log.listing().checkpoints)]


def check_fencing(storage: Directory) -> None:
    """Check a storage's conditional writes through the log; also used for buckets."""
    log = table_log(storage, "t")
    save(log, 0, 1)
    winner = prepare(log, 0, 2)
    loser = prepare(log, 0, 3)
    log.commit(*winner)
    with pytest.raises(NotReady, match="another process has committed"):
        log.commit(*loser)
    stale = prepare(log, 0, 4)
    assert newest(log, 2) == 2
    for write in (lambda: log.commit(*stale), lambda: log.open(0), lambda: log.open(1)):
        with pytest.raises(Fenced):
            write()
    ([table], errors) = list_tables(storage, ())
    assert (table.segment, errors) == (2, [])
    save(log, 2, 5)
    save(log, 2, 6)
    assert len(storage.list("tables")) == 6, "older checkpoints, seals and leftovers are deleted"
    assert newest(log, 3) == 6


def test_only_the_newest_segment_commits(tmp_path: Path) -> None:
    check_fencing(LocalDirectory(tmp_path))


def test_stalled_writer_is_refused_after_its_seal_was_collected(log: CheckpointLog) -> None:
    save(log, 0, 1)
    position, manifest = prepare(log, 0, 2)
    save(log, 1, 3)
    save(log, 1, 4)
    assert f"log/{position}.json" not in log.directory.list("log")
    write_slices(log, manifest.folder, TABLE, 2)
    with pytest.raises(Fenced):
        log.commit(position, manifest)
    assert values(log) == [3, 4]


@pytest.mark.parametrize("later", [(), (3,), (3, 4, 5)])
def test_writer_frozen_at_any_point_cannot_harm_its_successor(later: tuple[int, ...]) -> None:
    def freeze_at(call: int) -> bool:
        successor = CheckpointLog(shared := MemoryDirectory())
        memory = MemoryDirectory(shared.files)
        save(old := CheckpointLog(memory), 0, 0)
        save(old, 0, 1)
        calls = itertools.count()
        loaded = list[int]()
        is_acknowledged = False

        def take_over() -> None:
            if next(calls) == call:
                loaded.append(newest(successor, 1))
                assert loaded == [2] or not is_acknowledged
                for value in later:
                    save(successor, 1, value)

        memory.before = take_over
        with contextlib.suppress(Fenced):
            old.commit(*prepare(old, 0, 2))
            is_acknowledged = True
            assert loaded in ([], [2]), "a checkpoint was acknowledged that the successor lacks"
            old.collect(MIN_KEPT)
        if loaded:
            expected = [loaded[0] - 1, *loaded, *later][-MIN_KEPT:]
            kept = successor.listing().checkpoints[:MIN_KEPT]
            assert [value_at(successor, position) for position in reversed(kept)] == expected
        return bool(loaded)

    assert next(call for call in itertools.count() if not freeze_at(call)) > 15


def test_two_owners_of_one_segment_cannot_both_write(log: CheckpointLog) -> None:
    log.commit(*prepare(log, 1, 1, "a"))
    with pytest.raises(Fenced):
        log.head(1, "b")
    log.commit(*prepare(log, 2, 2, "b"))


class Crash(BaseException):
    """Ends a writer without running any of its error handling."""


def test_crash_at_any_step_leaves_only_intact_checkpoints() -> None:
    def crash_at(call: int) -> bool:
        log = CheckpointLog(memory := MemoryDirectory())
        calls = itertools.count()
        save(log, 0, 1)
        save(log, 0, 2)

        def crash() -> None:
            if next(calls) == call:
                raise Crash

        memory.before = crash
        is_acknowledged = False
        with contextlib.suppress(Crash):
            log.commit(*prepare(log, 2, 3))
            is_acknowledged = True
            log.collect(MIN_KEPT)
            return False
        assert values(log) in ([1, 2, 3], [2, 3], *([] if is_acknowledged else [[1, 2]]))
        save(log, 3, 4)
        save(log, 3, 5)
        assert (values(log), len(memory.files)) == ([4, 5], 6), "the leftovers are collected"
        return True

    assert next(call for call in itertools.count() if not crash_at(call)) > 15


def test_seal_is_not_a_checkpoint(log: CheckpointLog) -> None:
    save(log, 0, 1)
    listing = log.open(3)
    assert (listing.checkpoints, listing.next) == ([(0, 0)], (3, 0))
    assert newest(log, 3) == 1


@pytest.mark.parametrize("how", DAMAGE)
def test_damaged_manifest_is_not_taken_for_a_seal_or_for_no_checkpoint(
    tmp_path: Path, how: str
) -> None:
    log = CheckpointLog(LocalDirectory(tmp_path))
    save(log, 0, 1)
    key, _ = save(log, 0, 2)
    DAMAGE[how](tmp_path / key)
    assert log.head(0, "a") == ((0, 2), None), "its writer goes on, and skips no checkpoint"
    with pytest.raises(BadCheckpoint, match=f"{key} is damaged"):
        newest(log, 1)


def test_only_an_acknowledged_and_complete_checkpoint_can_stand_in_for_a_new_one(
    log: CheckpointLog, memory: MemoryDirectory
) -> None:
    manifest, slice_ = save(log, 0, 1)
    assert log.head(0, "a")[1] == log.read(LogPosition(0, 0))
    for key in (manifest.replace(".json", ".ack"), slice_):
        content = memory.files.pop(key)
        assert log.head(0, "a")[1] is None
        memory.files[key] = content
    log.give_up(LogPosition(0, 0))
    assert log.head(0, "a")[1] is None


def test_checkpoint_whose_files_went_elsewhere_is_not_committed(log: CheckpointLog) -> None:
    with pytest.raises(StorageFailed, match="just written are missing"):
        log.commit(*prepare(CheckpointLog(MemoryDirectory()), 0, 1))
    assert log.directory.list("") == {}


def test_checkpoint_in_progress_is_not_collected(log: CheckpointLog) -> None:
    save(log, 0, 1)
    prepared = prepare(log, 0, 2)
    log.collect(MIN_KEPT)
    log.commit(*prepared)
    assert newest(log, 0) == 2


@pytest.mark.parametrize("damage", ["manifest", "slice", "given up"])
def test_damaged_checkpoint_does_not_count_as_kept(
    log: CheckpointLog, memory: MemoryDirectory, damage: str
) -> None:
    save(log, 0, 1)
    manifest, slice_ = save(log, 0, 2)
    if damage == "given up":
        log.give_up(LogPosition(0, 1))
    else:
        memory.files[manifest if damage == "manifest" else slice_] = b""
    before = dict(memory.files)
    log.collect(1)
    assert memory.files == before, "nothing is deleted while the newest checkpoint is damaged"
    save(log, 0, 3)
    assert memory.files.items() >= before.items()
    save(log, 0, 4)
    assert (values(log), len(memory.files)) == ([3, 4], 6)


def test_collector_spares_files_that_are_not_its_own(
    log: CheckpointLog, memory: MemoryDirectory
) -> None:
    manifest, slice_ = save(log, 0, 0)
    folder = slice_.partition("/")[0]
    copies = (
        f"{manifest}.bak",
        f"{folder}.tar",
        f"{folder}.bak/x",
        f"{folder}-keep/x",
        f"{folder}/a/x",
    )
    others = dict.fromkeys(("notes.txt", "log/notes.txt", "copy/0-1/x", *copies), b"mine")
    memory.files |= others
    for value in range(1, 4):
        save(log, value, value)
    assert memory.files.keys() >= others.keys()
    assert values(log) == [2, 3]
    log.drop(fence=False)
    assert memory.files == others


def test_folder_whose_records_are_lost_is_not_taken_for_a_failed_write(
    log: CheckpointLog, memory: MemoryDirectory
) -> None:
    for value in range(3):
        log.commit(*prepare(log, 0, value))
    before = dict(memory.files)
    lost = {key: memory.files.pop(key) for key in before if key.startswith("log/000000-0000000001")}
    log.collect(3)
    assert memory.files | lost == before


def test_repeated_commit_keeps_the_files_of_the_first(log: CheckpointLog) -> None:
    """Two uploads of one run have the same owner, and so choose the same folder."""
    log.commit(*(prepared := prepare(log, 0, 1)))
    with pytest.raises(NotReady):
        log.commit(*prepared)
    assert values(log) == [1]


@pytest.mark.parametrize("size", [0, 3, 4, 8, 9])
def test_file_is_verified_at_any_size(
    log: CheckpointLog, memory: MemoryDirectory, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr(logs, "READ_BYTES", 4)
    digest = write_file(log, "f", "x", content := np.arange(size, dtype=np.uint8).tobytes())
    assert log.read_file("f", "x", digest) == content
    for other in {content + b"\0", content[:-1], content[:4], content[::-1]} - {content}:
        memory.files["f/x"] = other
        with pytest.raises(BadCheckpoint, match="f/x is damaged"):
            log.read_file("f", "x", digest)


def test_dropped_table_stays_dropped(memory: MemoryDirectory) -> None:
    log = table_log(memory, "t")
    save(log, 0, 1)
    prepared = prepare(log, 0, 2)
    log.drop()
    assert list_tables(memory, {"t"}) == ([], [])
    with pytest.raises(Rejected, match="dropped"):
        log.commit(*prepared)
    assert list_tables(memory, ()) == ([], [])
    assert memory.files == {}
