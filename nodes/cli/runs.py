"""The ``paramserver runs`` command: list the runs in a directory and how to resume them."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import time
from pathlib import Path
from typing import Annotated, NamedTuple, get_args

import typer
from pydantic import BaseModel, ConfigDict

from nodes.builtin.models.file import MODEL_FILE
from nodes.builtin.search.journal import JOURNAL_FILE
from nodes.run.locations import RECIPE_FILE
from nodes.run.settings import AUTH_FILE
from paramserver.base.files import open_file
from paramserver.base.wording import echo, format_columns, pluralize
from paramserver.checkpoint.runs.files import CHECKPOINTS_DIR, MANIFEST, MAX_MANIFEST_BYTES
from paramserver.cli.options import ConfigFile, Join, Secret, Sets, ZooKeeper
from paramserver.config.documents import MAX_DOCUMENT_BYTES, Key, leaves, read_document
from paramserver.config.launch import ManagerName
from paramserver.config.spec.run import SCRIPT_TASK
from paramserver.errors import ConfigurationError, UserError
from paramserver.training.driver.directory import LOCK_FILE, RUNS, is_locked
from paramserver.training.events import EVENTS_FILE
from paramserver.training.result import RESULT_FILE

RUN_FILES = (LOCK_FILE, EVENTS_FILE, RESULT_FILE, CHECKPOINTS_DIR)
"""A directory that contains any of these is a run directory."""
TAIL_BYTES = 64 << 10
"""Bytes read from the end of an event log to find the last event."""
AUTH_KEY = tuple(AUTH_FILE.split("."))
REMOTE_MANAGERS = tuple(name for name in get_args(ManagerName) if name != "local")
RUN_NAME = re.compile(r"(.+)-\d{8}-\d{6}-[0-9a-f]+")
"""Matches a generated run name; group 1 is the recipe name."""


class Outcome(BaseModel):
    """The fields of a run's result file that the listing shows."""

    model_config = ConfigDict(extra="ignore")

    recipe: str = ""
    status: str = "interrupted"
    epochs: int = 0
    accuracy: float | None = None
    test_loss: float | None = None
    loss: float | None = None

    def metric(self) -> str:
        """Format the first available of accuracy, test loss and training loss."""
        for name, value in (
            ("accuracy", self.accuracy),
            ("test loss", self.test_loss),
            ("training loss", self.loss),
        ):
            if value is not None:
                return f"{name} {value:.4f}"
        return ""


class Row(NamedTuple):
    """One listed run: its last modification time, table cells and resume command."""

    when: float
    cells: tuple[str, ...]
    command: str | None


def runs(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="A run directory, or a directory of runs.")
    ] = RUNS,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
    json_: Annotated[bool, typer.Option("--json", help="Print a cluster's runs as JSON.")] = False,
) -> None:
    """List runs, oldest first, with their status, metrics and resume command.

    By default, lists the runs in ./runs and those that --output wrote to the current directory.
    With --join, --zookeeper or --config, lists the runs of that cluster.
    """
    if join or zookeeper or config:
        from nodes.cli.detached import list_runs, standing_cluster

        if directory != RUNS:
            raise UserError("pass either a directory or a cluster, not both")
        list_runs(standing_cluster(join, zookeeper, secret_file, config, set_), json_=json_)
        return
    if json_:
        raise UserError("--json lists the runs of a cluster: add --join or --zookeeper")
    if directory != RUNS and not directory.is_dir():
        raise UserError(f"{directory}: no such directory")
    candidates = [directory, *directory.glob("*/")]
    matches = [path for path in candidates if any(map(_mtime, map(path.joinpath, RUN_FILES)))]
    if directory == RUNS:  # also runs that --output wrote to the current directory
        matches += [path for path in Path().glob("*/") if _mtime(path / EVENTS_FILE)]
    rows = sorted(map(_row, matches))
    if not rows:
        echo(f"no runs in {directory}: start one with `paramserver train digits`")
    for row, line in zip(rows, format_columns([row.cells for row in rows]), strict=True):
        print(line)
        if row.command is not None:
            print(f"    resume with: {row.command}")


def latest_run(recipe: str) -> Path | None:
    """Return the directory in ./runs with the recipe's newest model, or None."""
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
    if command is not None and recipe.get(
        AUTH_KEY
    ):  # credentials are never taken from a checkpoint
        command += f" --set {AUTH_FILE}=FILE"
    if command is not None and (manager := recipe.get(("launch", "on"))) in REMOTE_MANAGERS:
        command += f" --on {manager}  # and your options for {manager}"
    if resumes and not recipe and _is_script_run(path):
        command = f"paramserver run --resume {shlex.quote(str(path))} SCRIPT ARGS"
    if not running and outcome.status != "done" and _mtime(path / JOURNAL_FILE):
        command = f"paramserver search --resume {shlex.quote(str(path))}"
    return Row(when, cells, command)


def _is_script_run(path: Path) -> bool:
    """Return True if a run's checkpoints say that ``paramserver run`` wrote them."""
    for manifest in path.glob(f"{CHECKPOINTS_DIR}/*/{MANIFEST}"):
        corrupt = ValueError, RecursionError, LookupError, TypeError
        with contextlib.suppress(OSError, *corrupt), open_file(manifest) as file:
            return bool(json.loads(file.read(MAX_MANIFEST_BYTES))["spec"]["task"] == SCRIPT_TASK)
    return False


def _recipe(path: Path) -> dict[Key, object]:
    """Return the flattened recipe saved in a run directory; empty if it is unreadable."""
    with contextlib.suppress(ConfigurationError):
        return dict(leaves(read_document(path / RECIPE_FILE)))
    return {}


def _outcome(path: Path, running: bool) -> Outcome:
    """Return a run's result, or its progress at the last logged event if it has no result."""
    if not running and os.path.lexists(path / RESULT_FILE):
        try:
            with open_file(path / RESULT_FILE) as file:
                return Outcome.model_validate_json(file.read(MAX_DOCUMENT_BYTES))
        except (OSError, ValueError):
            return Outcome(status=f"{RESULT_FILE} is corrupt")
    status = "running" if running else "interrupted"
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
    """Return a file's modification time, or 0 if it does not exist."""
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0
