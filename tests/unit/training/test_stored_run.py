"""The storage of a detached run: fencing, cleanup, and untrusted names."""

from __future__ import annotations

import contextlib
import itertools
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from paramserver.errors import InvalidDocument, LockLost, UserError
from paramserver.storage.directory import Content, LocalDirectory
from paramserver.training.detached.stored import (
    Claim,
    Index,
    StoredRun,
    open_runs,
    parse,
    part_of,
    recent_states,
)
from paramserver.training.detached.writer import RunWriter

SUBMISSION = part_of(b"submission", 0)


class Freezing(LocalDirectory):
    """A storage whose user is frozen before each call, for as long as ``meanwhile`` runs."""

    meanwhile: Callable[[], None] = staticmethod(lambda: None)

    def write(self, key: str, *parts: Content) -> None:
        self.meanwhile()
        super().write(key, *parts)

    def list(self, prefix: str) -> dict[str, int]:
        self.meanwhile()
        return super().list(prefix)

    def delete(self, keys: Sequence[str]) -> None:
        self.meanwhile()
        super().delete(keys)


def take_over(stored: StoredRun, directory: Path) -> RunWriter:
    state = stored.claim(stored.latest_term()[0] + 1, Claim(owner=("shard", 1)))
    assert state is not None
    stored.write_state(state)
    directory.mkdir()
    writer = RunWriter(stored, state, directory)
    writer.restore()
    return writer


def save_checkpoint(writer: RunWriter, step: int) -> None:
    shutil.rmtree(writer.directory / "checkpoints", ignore_errors=True)
    (folder := writer.directory / f"checkpoints/run-1-{step:09d}").mkdir(parents=True)
    (folder / "model").write_text(f"step {step}")


def checkpoints(writer: RunWriter) -> list[str]:
    return [path.read_text() for path in writer.directory.glob("checkpoints/*/model")]


def freeze_at(call: int, root: Path, *, trains: bool) -> bool:
    """Replace a driver before one call of its second sync; return False if it has no such call."""
    storage, stored = Freezing(root / "storage"), StoredRun(LocalDirectory(root / "storage"), "run")
    stored.submit(SUBMISSION, None, 0.0)
    old = take_over(StoredRun(storage, "run"), root / "old")
    save_checkpoint(old, 1)
    old.sync({})
    calls, successors = itertools.count(), list[RunWriter]()

    def meanwhile() -> None:
        if next(calls) == call:
            successors.append(take_over(stored, root / "new"))
            if trains:
                save_checkpoint(successors[0], 3)
                successors[0].sync({})

    storage.meanwhile = meanwhile
    save_checkpoint(old, 2)
    with contextlib.suppress(LockLost):
        old.sync({"steps": 2})
    if successors:
        with pytest.raises(LockLost):
            old.sync({"status": "done"}, final=True)
        assert stored.state() == successors[0].state
        assert checkpoints(take_over(stored, root / "third")) == checkpoints(successors[0]) != []
    return bool(successors)


@pytest.mark.parametrize("trains", [False, True])
def test_a_driver_frozen_at_any_point_cannot_harm_its_successor(
    tmp_path: Path, trains: bool
) -> None:
    calls = next(n for n in itertools.count() if not freeze_at(n, tmp_path / str(n), trains=trains))
    assert calls >= 6


def test_only_one_peer_gets_a_term_and_old_parts_are_deleted(tmp_path: Path) -> None:
    storage = LocalDirectory(tmp_path / "storage")
    stored = StoredRun(storage, "run")
    stored.submit(SUBMISSION, None, 0.0)
    writer = take_over(stored, tmp_path / "driver")
    with pytest.raises(LockLost):
        stored.claim(writer.state.term, Claim(owner=("other", 1)))
    for step in range(1, 4):
        save_checkpoint(writer, step)
        writer.sync({})
    assert len(storage.list("detached/outputs")) == 2  # the model, and the index


def test_submitting_is_idempotent_and_a_late_release_changes_nothing(tmp_path: Path) -> None:
    storage = LocalDirectory(tmp_path / "storage")
    stored = StoredRun(storage, "run.part")
    state = stored.submit(SUBMISSION, ("submitter", 1), 0.0)
    assert stored.submit(SUBMISSION, ("submitter", 1), 1.0) == state
    with pytest.raises(UserError, match="already training"):
        stored.submit(part_of(b"another", 0), None, 2.0)
    writer = take_over(stored, tmp_path / "driver")
    with pytest.raises(LockLost):
        stored.release(state.term)
    assert (open_runs(storage), recent_states(storage)) == (["run.part"], [writer.state])
    stored.release(writer.state.term)
    assert (open_runs(storage), recent_states(storage)) == ([], [])


@pytest.mark.parametrize(
    "name", ["/etc/passwd", "../x", "checkpoints/../x", "a/b", ".lock", "x\\n"]
)
def test_a_file_name_cannot_leave_the_directory(name: str) -> None:
    with pytest.raises(InvalidDocument):
        parse(Index, f'{{"files": {{"{name}": []}}}}', "the index")
