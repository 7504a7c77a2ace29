"""What a run's driver does when a checkpoint cannot be written, or cannot be read back."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from paramserver.checkpoint import MIN_KEPT, Checkpoint, CheckpointLog, StorageCalls, load_latest
from paramserver.checkpoint.messages import StoragePath
from paramserver.checkpoint.runs import checkpointer
from paramserver.checkpoint.slices.files import FolderFiles
from paramserver.errors import BadCheckpoint, StorageFailed, storage_error
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.training.driver.table_saver import TableSaver
from tests.harness.cluster import recipe_of, train


async def checkpoint_once(output: Path) -> tuple[Path | None, str | None]:
    """Train briefly, and return the outcome of a periodic checkpoint in place of the last one."""
    outcomes = []

    async def checkpoint(saver: TableSaver, *_: object) -> None:
        outcomes.append(await saver.checkpoint())

    with mock.patch.object(TableSaver, "save_final", checkpoint):
        await train(recipe_of(train__epochs=1, checkpoint__keep=5), output, both=1)
    return outcomes[0]


@pytest.mark.parametrize(("code", "kept"), [(errno.ENOSPC, MIN_KEPT), (errno.EIO, 5)])
async def test_only_a_full_disk_lowers_the_number_of_checkpoints(
    tmp_path: Path, code: int, kept: int
) -> None:
    failure = storage_error(
        f"cannot write a run called {os.strerror(errno.ENOSPC)}", OSError(code, "")
    )
    with (
        mock.patch.object(FolderFiles, "write", side_effect=failure),
        mock.patch.object(CheckpointLog, "collect", return_value=None) as collect,
    ):
        assert await checkpoint_once(tmp_path) == (None, str(failure))
    assert min(call.args[0] for call in collect.call_args_list) == kept


async def test_checkpoint_is_relayed_at_once_if_a_shard_has_lost_its_mount(tmp_path: Path) -> None:
    def unmounted(_: StorageCalls, path: StoragePath | None) -> CheckpointLog | None:
        directory = mock.Mock(**{"write.side_effect": StorageFailed("not mounted")})
        return CheckpointLog(directory) if path is not None else None

    with (
        mock.patch.object(checkpointer, "_path_of", return_value=StoragePath("0a", "run")),
        mock.patch.object(StorageCalls, "run_log", unmounted),
    ):
        directory, error = await checkpoint_once(tmp_path)
    assert (directory is not None, error) == (True, None)


async def test_damage_to_the_last_checkpoint_is_reported_and_spares_the_model(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with mock.patch.object(
        Checkpoint, "read_slice_file", side_effect=BadCheckpoint("a slice is damaged")
    ):
        result, weights = await train(recipe_of(train__epochs=1), tmp_path, both=1)
    assert (result.status, weights.size > 0) == ("done", True)
    assert "a slice is damaged" in caplog.text


async def test_checkpoint_of_the_same_step_is_repeated_only_for_a_new_setting(
    tmp_path: Path,
) -> None:
    folders = []
    progress = TableRun.progress

    def with_rate(run: TableRun, now: float) -> dict[str, Any]:
        return progress(run, now) | {"learning_rate": 0.5}

    async def checkpoint(saver: TableSaver, *_: object) -> None:
        for state in (progress, progress, with_rate):
            with mock.patch.object(TableRun, "progress", state):
                folders.append((await saver.checkpoint())[0])

    with mock.patch.object(TableSaver, "save_final", checkpoint):
        await train(recipe_of(train__epochs=1), tmp_path, both=1)
    assert folders[0] == folders[1] != folders[2]
    assert load_latest(tmp_path).run["learning_rate"] == 0.5
