"""The command ``paramserver runs list``: the runs in a directory or on a cluster."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import time
from collections.abc import Mapping
from pathlib import Path
from textwrap import indent
from typing import Annotated, Any, get_args

import typer
from pydantic import BaseModel, ConfigDict

from nodes.builtin import JOURNAL_FILE
from nodes.cli.runs.selection import (
    call,
    read_checkpoint_spec,
    read_hosted_row,
    read_rows,
)
from nodes.run import AUTH_FILE, RECIPE_FILE, find_records, parse_path, quote_remote, read_marker
from paramserver.base import echo, format_columns, gather_or_cancel, open_file, pluralize, run_loop
from paramserver.checkpoint import CHECKPOINTS_DIR, ObjectUrl
from paramserver.cli import ClusterOptions, Json, interruptible, print_result, resolve_cluster
from paramserver.config import (
    MAX_DOCUMENT_BYTES,
    Key,
    ManagerName,
    leaves,
    read_document,
)
from paramserver.errors import ConfigurationError, UserError
from paramserver.training import EVENTS_FILE, LOCK_FILE, RESULT_FILE, RUNS, is_locked

RUN_FILES = (LOCK_FILE, EVENTS_FILE, RESULT_FILE, CHECKPOINTS_DIR)
"""A directory that contains any of these is a run directory."""
TAIL_BYTES = 64 << 10
"""Bytes read from the end of an event log to find the last event."""
METRICS = {"accuracy": "accuracy", "test_loss": "test loss", "loss": "training loss"}
AUTH_KEY = tuple(AUTH_FILE.split("."))
REMOTE_MANAGERS = tuple(name for name in get_args(ManagerName) if name != "local")


class Outcome(BaseModel):
    """The fields of a run's result file that the listing shows."""

    model_config = ConfigDict(extra="ignore")

    recipe: str = ""
    status: str = "interrupted"
    epochs: int = 0
    accuracy: float | None = None
    test_loss: float | None = None
    loss: float | None = None


def list_runs(
    cluster: ClusterOptions,
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="A run directory, or a directory of runs.")
    ] = RUNS,
    json_: Json = False,
) -> None:
    """List runs, oldest first, with their status, metrics and resume command.

    By default, this lists the runs in ./runs and those that --output wrote to the current directory.
    It also asks the hosts of your runs over SSH that have not been downloaded yet.
    With --join, --zookeeper or --config, it lists the runs of that cluster.

    Examples:
        paramserver runs list
        paramserver runs list --join 127.0.0.1:7000
    """
    if cluster.join or cluster.zookeeper or cluster.config:
        if directory != RUNS:
            raise UserError("pass either a directory or a cluster, not both")
        target = resolve_cluster(cluster)
        rows = call(target, read_rows)
        if not rows:
            echo(f"cluster {target.cluster.name} has no runs")
        print_result(rows, format_columns([_cluster_cells(row) for row in rows]), json_=json_)
        return
    directory = parse_path(directory)
    if isinstance(directory, ObjectUrl):
        raise UserError(f"{directory}: only local directories and clusters can be listed")
    if directory != RUNS and not directory.is_dir():
        raise UserError(f"{directory}: no such directory")
    candidates = [directory, *directory.glob("*/")]
    matches = [path for path in candidates if any(map(_mtime, map(path.joinpath, RUN_FILES)))]
    if directory == RUNS:  # also runs that --output wrote to the current directory
        matches += [path for path in Path().glob("*/") if _mtime(path / EVENTS_FILE)]
    rows_by_path = {path.resolve(): _local_row(path) for path in matches}
    _add_runs_on_hosts(rows_by_path, anywhere=directory == RUNS)
    local = sorted(rows_by_path.values(), key=lambda row: (row["modified"], row["directory"]))
    if not local:
        echo(f"no runs in {directory}: start one with `paramserver train digits`")
    lines = []
    for row, line in zip(local, format_columns([*map(_local_cells, local)]), strict=True):
        lines.append(line)
        if row.get("waits_for"):
            lines.append(indent(quote_remote(f"waiting for {row['waits_for']}"), "    "))
        if row["resume"]:
            lines.append(f"    resume with: {row['resume']}")
        if row.get("diagnosis"):
            lines.append(f"    {row['diagnosis']}")
        if problem := row.get("obstacle") or row.get("write_error"):
            lines.append(indent(quote_remote(problem), "    "))
        if row.get("copied_step") is not None:
            lines.append(
                f"    at step {row['steps']}; {row['standby']} has a copy of step {row['copied_step']}"
            )
        if row.get("hosts"):
            lines.append(
                f"    on {', '.join(row['hosts'])}; get it with: paramserver runs attach {row['run']}"
            )
    print_result(local, lines, json_=json_)


def _add_runs_on_hosts(rows: dict[Path, dict[str, Any]], *, anywhere: bool) -> None:
    """Update ``rows`` with the current state of the runs that are still on SSH hosts.

    If ``anywhere`` is True, such runs are also added if their directories are not in ``rows`` yet.
    """
    records = [
        record
        for record in find_records()
        if not record.read().is_closed and (anywhere or record.read().directory in rows)
    ]
    if not records:
        return
    with interruptible():
        answers = run_loop(gather_or_cancel(map(read_hosted_row, records)))
    for record, answer in zip(records, answers, strict=True):
        info = record.read()
        row = rows.setdefault(info.directory, _local_row(info.short_directory))
        row |= answer
        row |= {"run": info.daemons.run, "hosts": list(info.hosts), "resume": None}


def _local_cells(row: Mapping[str, Any]) -> tuple[str, ...]:
    return _time(row["modified"]), row["recipe"], _status(row), _metric(row), row["directory"]


def _cluster_cells(row: Mapping[str, Any]) -> tuple[str, ...]:
    note = f"waiting for {row['waits_for']}" if row["waits_for"] else ""
    return (
        row["run"],
        _time(row["submitted"]),
        "detached" if row["detached"] else "attached",
        _status(row),
        _metric(row),
        f"on {row['driver']}" if row["driver"] else "",
        str(row["error"]) if row["status"] == "failed" else note,
    )


def _time(seconds: float | None) -> str:
    return "" if seconds is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def _status(row: Mapping[str, Any]) -> str:
    after = f" after {pluralize(row['epochs'], 'epoch')}" if row["epochs"] else ""
    return f"{row['status']}{after}"


def _metric(row: Mapping[str, Any]) -> str:
    """Format the first of `METRICS` that a run has."""
    known = (f"{name} {row[key]:.4f}" for key, name in METRICS.items() if row.get(key) is not None)
    return next(known, "")


def _local_row(path: Path) -> dict[str, Any]:
    """Describe the run in a directory, with the keys of ``paramserver runs list --json``."""
    running = is_locked(path)
    outcome = _outcome(path, running)
    recipe = _recipe(path)
    command = None
    if not running and outcome.status not in ("done", "detached"):
        spec = read_checkpoint_spec(path)
        if spec is not None:
            command = spec.RESUME_COMMAND.format(shlex.quote(str(path)))
    if command is not None and recipe.get(AUTH_KEY):  # a checkpoint has no credentials
        command += f" --set {AUTH_FILE}=FILE"
    manager = recipe.get(("launch", "on"))
    marker = read_marker(path)
    if marker is not None and marker.origin is not None:  # a script has no recipe
        manager = marker.origin.manager
    if command is not None and manager in REMOTE_MANAGERS:
        options = command.removesuffix(" SCRIPT ARGS")
        script = command.removeprefix(options)
        command = f"{options} --on {manager}{script}  # and your options for {manager}"
    if not running and outcome.status != "done" and _mtime(path / JOURNAL_FILE):
        command = f"paramserver search --resume {shlex.quote(str(path))}"
    return {
        **outcome.model_dump(),
        "recipe": outcome.recipe or str(recipe.get(("name",), "")),
        "directory": str(path),
        "modified": max(_mtime(path / name) for name in RUN_FILES),
        "resume": command,
    }


def _recipe(path: Path) -> dict[Key, object]:
    """Return the flattened recipe saved in a run directory; empty if it is unreadable."""
    with contextlib.suppress(ConfigurationError):
        return dict(leaves(read_document(path / RECIPE_FILE)))
    return {}


def _outcome(path: Path, running: bool) -> Outcome:
    """Return a run's result, or its progress at the last logged event if it has no result."""
    marker = read_marker(path)
    is_detached = marker is not None and marker.final is None
    if not running and not is_detached and os.path.lexists(path / RESULT_FILE):
        try:
            with open_file(path / RESULT_FILE) as file:
                return Outcome.model_validate_json(file.read(MAX_DOCUMENT_BYTES))
        except PermissionError:
            return Outcome(status="ended")  # only the run's owner can read how
        except OSError, ValueError:
            return Outcome(status=f"{RESULT_FILE} is corrupt")
    idle = "detached" if is_detached else "interrupted"
    status = "running" if running else idle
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
