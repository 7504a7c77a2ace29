"""Copies a stored run into a run directory, without overwriting other work."""

from __future__ import annotations

import contextlib
import glob
import json
import shlex
from pathlib import Path

from nodes.run import RECIPE_FILE, RECIPE_HEADER
from paramserver.base import write_atomic
from paramserver.checkpoint import (
    CHECKPOINTS_DIR,
    MODEL_FILE,
    RunLog,
    is_ahead,
    newest_manifest,
    open_log,
)
from paramserver.errors import NotReady, UserError
from paramserver.training import (
    RESULT_FILE,
    Result,
    RunDirectory,
    RunState,
    StoredRuns,
    adopt_checkpoint,
)


def _header(run: str) -> bytes:
    return f"{RECIPE_HEADER}{run}.\n".encode()


def belongs_to(directory: Path, run: str) -> bool:
    """Return True if ``directory`` holds a download of ``run``, judging by its recipe file."""
    with contextlib.suppress(OSError), (directory / RECIPE_FILE).open("rb") as file:
        return file.read(len(_header(run))) == _header(run)
    return False


def check_directory(directory: Path, run: str) -> None:
    """Raise `UserError` unless ``directory`` is absent, empty, or an earlier download of ``run``."""
    if not belongs_to(directory, run) and glob.glob("*", root_dir=directory):
        raise UserError(
            f"{directory} is not empty, and is not run {run}'s: choose another --output"
        )


async def download_run(runs: StoredRuns, run: str, directory: Path) -> RunState:
    """Copy a run's files into ``directory``, and point the paths in its result at those copies.

    Raises:
        UserError: The directory has unrelated files, or holds a run that has trained further than the
            cluster's copy.
        NotReady: The directory cannot be written, or the storage is unreachable.
    """
    check_directory(directory, run)
    own = belongs_to(directory, run)
    with RunDirectory(directory, resuming=own) as locked:
        if (local := newest_manifest(directory)) is not None:
            stored = await runs.state(run)
            if stored is not None and is_ahead(local.folder, stored.checkpoint):
                raise UserError(
                    f"{directory} has checkpoint {local.folder}, which is ahead of the cluster's "
                    "copy of the run: choose another --output"
                )
        locked.keep()
        if not own:  # so that the download can be repeated, even if it has no recipe yet
            write_atomic(directory / RECIPE_FILE, _header(run))
        try:
            (directory / RESULT_FILE).unlink(missing_ok=True)
            state = await runs.download(run, directory)
            if (copy := adopt_checkpoint(directory, RunLog(open_log(directory)))) is not None:
                state = state.updated(checkpoint=copy.folder)
        except OSError as error:
            raise NotReady(f"cannot write {error.filename}: {error.strerror}") from error
        if state.ended:
            result = read_result(state, directory)
            write_atomic(directory / RESULT_FILE, result.to_json().encode() + b"\n")
    return state


def read_result(state: RunState, directory: Path) -> Result:
    """Return the result of a downloaded run that has ended.

    If no driver wrote a result file, the result is built from the run's stored state.
    """
    result = Result(state.run, "", epochs=state.epochs, steps=state.steps, loss=state.loss)
    with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
        result = Result(**json.loads((directory / RESULT_FILE).read_bytes()))
    result.status, result.error = state.status, result.error or state.error
    result.cause = state.cause
    result.output, result.exit_code = str(directory), state.exit_code
    if result.model_file:
        result.model_file = str(directory / MODEL_FILE)
    result.checkpoint = state.checkpoint
    if state.checkpoint:
        result.checkpoint = str(directory / CHECKPOINTS_DIR / state.checkpoint)
    command = shlex.join(["paramserver", "train", "--resume", str(directory)])
    result.resume = command if state.checkpoint is not None and state.status != "done" else None
    return result
