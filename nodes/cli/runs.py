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

TRACES = (LOCK_FILE, EVENTS_FILE, RESULT_FILE, CHECKPOINTS_DIR)
"""A folder with one of these is a run's."""
TAIL = 64 << 10
"""Bytes at the end of a log of events that hold its last one."""
AUTH_KEY = tuple(AUTH_FILE.split("."))
NAMED = re.compile(r"(.+)-\d{8}-\d{6}-[0-9a-f]+")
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

    def figure(self) -> str:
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
    folder: Annotated[
        Path,
        typer.Argument(metavar="FOLDER", help="The folder of several runs, or of one."),
    ] = RUNS,
) -> None:
    """List runs, the latest last: when, recipe, end, accuracy or loss, and how to go on.

    Unless a folder is given, those in ./runs and those that --output put into this folder.
    """
    if folder != RUNS and not folder.is_dir():
        raise UserError(f"{folder}: there is no such folder")
    places = [folder, *folder.glob("*/")]
    found = [place for place in places if any(map(_changed, map(place.joinpath, TRACES)))]
    if folder == RUNS:  # those that --output put beside it
        found += [place for place in Path().glob("*/") if _changed(place / EVENTS_FILE)]
    rows = sorted(map(_row, found))
    if not rows:
        echo(f"there is no run in {folder}: `paramserver train digits` makes a first one")
    for row, line in zip(rows, format_columns([row.cells for row in rows]), strict=True):
        print(line)
        if row.command is not None:
            print(f"    go on with: {row.command}")


def latest_run(recipe: str) -> Path | None:
    """Return the folder in ./runs with the newest model of a recipe, None if there is none."""
    found = [
        (when, place)
        for place in RUNS.glob("*/")
        if (named := NAMED.fullmatch(place.name)) is not None
        and named[1] == recipe
        and (when := _changed(place / MODEL_FILE))
    ]
    return max(found)[1] if found else None


def _row(place: Path) -> Row:
    at_work = is_locked(place)
    outcome = _outcome(place, at_work)
    recipe = _recipe(place)
    when = max(_changed(place / name) for name in TRACES)
    cells = (
        time.strftime("%Y-%m-%d %H:%M", time.localtime(when)),
        outcome.recipe or str(recipe.get(("name",), "")),
        outcome.status + (f" after {pluralize(outcome.epochs, 'epoch')}" if outcome.epochs else ""),
        outcome.figure(),
        str(place),
    )
    resumes = not at_work and outcome.status != "done" and any(place.glob(f"{CHECKPOINTS_DIR}/*"))
    command = f"paramserver train --resume {shlex.quote(str(place))}" if resumes else None
    if command is not None and recipe.get(AUTH_KEY):  # no checkpoint may choose credentials
        command += f" --set {AUTH_FILE}=FILE"
    return Row(when, cells, command)


def _recipe(place: Path) -> dict[Key, object]:
    """Return the values of the recipe that a run wrote into its folder; none if it cannot be read."""
    with contextlib.suppress(ConfigurationError):
        return dict(leaves(read_document(place / RECIPE_FILE)))
    return {}


def _outcome(place: Path, at_work: bool) -> Outcome:
    """Return how a run ended, by its result; of one without, how far it came by its last event."""
    if not at_work and os.path.lexists(place / RESULT_FILE):
        try:
            with open_file(place / RESULT_FILE) as file:
                return Outcome.model_validate_json(file.read(MAX_DOCUMENT_BYTES))
        except (OSError, ValueError):
            return Outcome(status=f"{RESULT_FILE} is damaged")
    status = "under way" if at_work else "broken off"
    with contextlib.suppress(
        OSError, ValueError, RecursionError, LookupError, TypeError, AttributeError
    ):
        with open_file(place / EVENTS_FILE) as file:
            file.seek(max((place / EVENTS_FILE).stat().st_size - TAIL, 0))
            event = json.loads(file.read().rpartition(b"\n")[0].rpartition(b"\n")[2])
        loss = event["metrics"].get("loss") if event.get("kind") != "validation" else None
        return Outcome(status=status, epochs=event["epoch"], loss=loss)
    return Outcome(status=status)


def _changed(path: Path) -> float:
    """Return when a file was written last, 0 if it is not there."""
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0
