"""The command ``paramserver runs``: the runs in a folder, and how to go on with each."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import time
from pathlib import Path
from typing import Annotated, NamedTuple

import typer
from pydantic import BaseModel, ConfigDict

from nodes.models.file import MODEL_FILE
from nodes.recipe.loading import AUTH_FILE, RECIPE_FILE
from paramserver.base.files import open_file
from paramserver.base.wording import echo, format_columns, pluralize
from paramserver.checkpoint.files import CHECKPOINTS_DIR
from paramserver.config.documents import MAX_DOCUMENT_BYTES, Key, leaves, read_document
from paramserver.errors import ConfigurationError, UserError
from paramserver.training.driver.directory import LOCK_FILE, RUNS, is_locked
from paramserver.training.events.event_log import EVENTS_FILE
from paramserver.training.result import RESULT_FILE

RUN_FILES = (LOCK_FILE, EVENTS_FILE, RESULT_FILE, CHECKPOINTS_DIR)
"""A folder with one of these is a run's."""
TAIL_BYTES = 64 << 10
"""Bytes at the end of a log of events that hold its last one."""
AUTH_KEY = tuple(AUTH_FILE.split("."))
RUN_NAME = re.compile(r"(.+)-\d{8}-\d{6}-[0-9a-f]+")
"""The name that a run gets from its recipe."""


class Outcome(BaseModel):
    """What is shown of a run's result; other keys are passed over."""

    model_config = ConfigDict(extra="ignore")

    recipe: str = ""
    status: str = "broken off"
    epochs: int = 0
    accuracy: float | None = None
    test_loss: float | None = None
    loss: float | None = None

    def metric(self) -> str:
        """Return the best figure that there is of how good the model is."""
        for name, value in (
            ("accuracy", self.accuracy),
            ("test loss", self.test_loss),
            ("training loss", self.loss),
        ):
            if value is not None:
                return f"{name} {value:.4f}"
        return ""


class Row(NamedTuple):
    """One run: when it was last heard of, what is shown, and the command that goes on with it."""

    when: float
    cells: tuple[str, ...]
    command: str | None


def runs(
    directory: Annotated[
        Path,
        typer.Argument(metavar="FOLDER", help="The folder of several runs, or of one."),
    ] = RUNS,
) -> None:
    """List runs, the latest last: when, recipe, end, accuracy or loss, and how to go on.

    Unless a folder is given, those in ./runs and those that --output put into this folder.
    """
    if directory != RUNS and not directory.is_dir():
        raise UserError(f"{directory}: there is no such folder")
    candidates = [directory, *directory.glob("*/")]
    matches = [path for path in candidates if any(map(_mtime, map(path.joinpath, RUN_FILES)))]
    if directory == RUNS:  # those that --output put beside it
        matches += [path for path in Path().glob("*/") if _mtime(path / EVENTS_FILE)]
    rows = sorted(map(_row, matches))
    if not rows:
        echo(f"there is no run in {directory}: `paramserver train digits` makes a first one")
    for row, line in zip(rows, format_columns([row.cells for row in rows]), strict=True):
        print(line)
        if row.command is not None:
            print(f"    go on with: {row.command}")


def latest_run(recipe: str) -> Path | None:
    """Return the folder in ./runs with the newest model of a recipe, None if there is none."""
    matches = [
        (when, path)
        for path in RUNS.glob("*/")
        if (named := RUN_NAME.fullmatch(path.name)) is not None
        and named[1] == recipe
        and (when := _mtime(path / MODEL_FILE))
    ]
    return max(matches)[1] if matches else None


def _row(path: Path) -> Row:
    running = is_locked(path)
    outcome = _outcome(path, running)
    recipe = _recipe(path)
    when = max(_mtime(path / name) for name in RUN_FILES)
    cells = (
        time.strftime("%Y-%m-%d %H:%M", time.localtime(when)),
        outcome.recipe or str(recipe.get(("name",), "")),
        outcome.status + (f" after {pluralize(outcome.epochs, 'epoch')}" if outcome.epochs else ""),
        outcome.metric(),
        str(path),
    )
    resumes = not running and outcome.status != "done" and any(path.glob(f"{CHECKPOINTS_DIR}/*"))
    command = f"paramserver train --resume {shlex.quote(str(path))}" if resumes else None
    if command is not None and recipe.get(AUTH_KEY):  # no checkpoint may choose credentials
        command += f" --set {AUTH_FILE}=FILE"
    return Row(when, cells, command)


def _recipe(path: Path) -> dict[Key, object]:
    """Return the values of the recipe that a run wrote into its folder; none if it cannot be read."""
    with contextlib.suppress(ConfigurationError):
        return dict(leaves(read_document(path / RECIPE_FILE)))
    return {}


def _outcome(path: Path, running: bool) -> Outcome:
    """Return how a run ended, by its result; of one without, how far it came by its last event."""
    if not running and os.path.lexists(path / RESULT_FILE):
        try:
            with open_file(path / RESULT_FILE) as file:
                return Outcome.model_validate_json(file.read(MAX_DOCUMENT_BYTES))
        except (OSError, ValueError):
            return Outcome(status=f"{RESULT_FILE} is damaged")
    status = "under way" if running else "broken off"
    with contextlib.suppress(
        OSError, ValueError, RecursionError, LookupError, TypeError, AttributeError
    ):
        with open_file(path / EVENTS_FILE) as file:
            file.seek(max((path / EVENTS_FILE).stat().st_size - TAIL_BYTES, 0))
            event = json.loads(file.read().rpartition(b"\n")[0].rpartition(b"\n")[2])
        loss = event["metrics"].get("loss") if event.get("kind") != "validation" else None
        return Outcome(status=status, epochs=event["epoch"], loss=loss)
    return Outcome(status=status)


def _mtime(path: Path) -> float:
    """Return when a file was written last, 0 if it is not there."""
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0
