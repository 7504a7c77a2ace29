"""Damage to a detached run's own files does not change the run, end it or hide it in silence."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.errors import BlobUnavailable, InvalidDocument, LockLost
from paramserver.remote.detached.stored import StoredRun, open_runs, recent_states
from paramserver.remote.detached.writer import RunWriter
from paramserver.training.events import EVENTS_FILE
from tests.harness.file_damage import DAMAGES, damage_each
from tests.unit.paramserver.remote.test_stored_run import SUBMISSION, take_over


def start(directory: Path) -> tuple[LocalDirectory, RunWriter]:
    (directory / "storage").mkdir()
    stored = StoredRun(storage := LocalDirectory(directory / "storage"), "run")
    stored.write_part(SUBMISSION, b"submission")
    stored.submit(SUBMISSION, 0.0)
    writer = take_over(stored, directory / "driver")
    (writer.directory / EVENTS_FILE).write_text("events")
    writer.sync({"steps": 234})
    return storage, writer


@pytest.mark.parametrize("how", DAMAGES)
def test_a_run_continues_whichever_file_is_damaged(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    storage, old = start(tmp_path)
    for number, (key, _) in enumerate(damage_each(storage, how)):
        caplog.clear()
        assert (open_runs(storage), recent_states(storage)) == (["run"], [old.state]), key
        new = take_over(old.stored, tmp_path / str(number))
        assert new.state == old.state.updated(tenure=old.state.tenure + 1), key
        with pytest.raises(LockLost):
            old.sync({"status": "done"})
        if "/outputs/" in key:
            assert "continues without that file" in caplog.text
            assert not any(new.directory.iterdir())
        else:
            assert (new.directory / EVENTS_FILE).read_text() == "events"
        with pytest.raises(BlobUnavailable) if "/inputs/" in key else contextlib.nullcontext():
            new.read(SUBMISSION)


@pytest.mark.parametrize("how", DAMAGES)
def test_an_ended_run_keeps_its_outcome(tmp_path: Path, how: str) -> None:
    storage, writer = start(tmp_path)
    writer.sync({"status": "done"}, final=True)
    writer.stored.close(writer.state.tenure)
    for key, _ in damage_each(storage, how):
        assert (open_runs(storage), recent_states(storage)) == ([], [writer.state]), key


def test_a_run_without_an_intact_state_is_listed_with_the_reason(tmp_path: Path) -> None:
    storage, writer = start(tmp_path)
    for key in storage.list("detached/states"):
        storage.write(key, (storage.read(key, 1 << 16) or b"").replace(b": 234,", b": 235,"))
    with pytest.raises(InvalidDocument, match="states/run/2"):
        writer.stored.state()
    (listed,) = recent_states(storage)
    assert (listed.run, listed.status) == ("run", "failed")
    assert "states/run/2" in str(listed.error)
