"""The subcommands of ``paramserver runs`` for a follow run's versions and held files."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from nodes.cli.runs.selection import parse_run
from nodes.run import parse_path
from paramserver.base import echo, format_columns, run_loop
from paramserver.checkpoint import (
    Checkpoint,
    ListedVersion,
    VersionReader,
    export_model,
    load_latest,
)
from paramserver.cli import Json, print_result
from paramserver.errors import UserError

FollowRun = Annotated[
    str, typer.Argument(metavar="RUN", help="A run with --follow: its name, directory or URL.")
]


def _list_versions(run: str) -> tuple[Path, Sequence[ListedVersion]]:
    """Return a run's location, and its versions, the newest first."""
    location = parse_path(run) if "/" in run or Path(run).is_dir() else parse_run(run)[1]
    reader = VersionReader(location)
    listed = reader.list()
    for error in reader.unreadable:
        echo(f"warning: {error}")
    if not listed:
        raise UserError(f"{run} has no versions: `paramserver train --follow` commits one per file")
    return location, listed


def versions(run: FollowRun, json_: Json = False) -> None:
    """List the versions that a run with --follow has kept, the oldest first.

    The scores are those of a version's file before it was learned.

    Examples:
        paramserver runs versions clicks
    """
    listed = _list_versions(run)[1][::-1]
    metrics = sorted({name for one in listed for name in one.version.score})
    rows = [["VERSION", "COMMITTED", "FILE", *map(str.upper, metrics), "NOTE"]]
    for one in listed:
        version = one.version
        notes: list[str] = [one.state] if one.state != "ok" else []
        if version.restored_from is not None:
            notes.append(f"restored from {version.restored_from}")
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(version.time))
        scores = [
            f"{version.score[name]:.4f}" if name in version.score else "-" for name in metrics
        ]
        file = version.file or "(first fit)"
        rows.append([str(version.number), when, file, *scores, ", ".join(notes)])
    documents = [{**one.version.model_dump(mode="json"), "state": one.state} for one in listed]
    lines = format_columns(rows, f"><<{'>' * len(metrics)}<")
    print_result({"versions": documents}, lines, json_=json_)


def rollback(
    run: FollowRun,
    to: Annotated[int, typer.Option("--to", metavar="N", help="The version to return to.")],
    exclude: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH",
            help="Never learn this file, or the files now in this folder. Repeatable.",
        ),
    ] = None,
    timeout: Annotated[
        float, typer.Option(min=0, help="Seconds to wait for a run in progress to end its file.")
    ] = 600.0,
    json_: Json = False,
) -> None:
    """Return a run with --follow to a version, which is committed again under a new number.

    The run may be in progress or stopped. It then learns the later files again, except for those that
    are excluded. Services with --follow take up the new version by themselves.

    Examples:
        paramserver runs rollback clicks --to 41 --exclude events/day-42.csv
        paramserver runs rollback clicks --to 41 --exclude events/dt=2026-03-02
    """
    from nodes.builtin import FileFeed, name_in, save_recipe_model, stored_recipe
    from paramserver.training import roll_back

    location, _ = _list_versions(run)
    recipe = stored_recipe(load_latest(location))  # the folder may have moved since that version
    assert recipe.data.path is not None
    names = [name_in(recipe.data.path, parse_path(file)) or file for file in exclude or ()]

    def rewind(position: int, excluded: Sequence[str]) -> None:
        FileFeed(recipe, location).rewind(position, excluded)

    def export(checkpoint: Checkpoint, path: Path) -> None:
        run_loop(export_model(checkpoint, path, save_recipe_model))

    number = roll_back(location, to, names, rewind=rewind, export=export, timeout=timeout)
    line = f"version {number} restores version {to}"
    if names:
        line += f", and excludes {', '.join(names)}"
    print_result({"version": number, "restored_from": to, "excluded": names}, [line], json_=json_)


def review(
    run: FollowRun,
    accept: Annotated[
        list[str] | None,
        typer.Option(metavar="PATH", help="Learn this held file, or this folder's. Repeatable."),
    ] = None,
    exclude: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH", help="Never learn this held file, or this folder's. Repeatable."
        ),
    ] = None,
    json_: Json = False,
) -> None:
    """List the files that a run with --follow has held back as unusual, and accept or exclude them.

    The run may be in progress or stopped. It learns accepted files next, and no longer holds files
    that resemble them.

    Examples:
        paramserver runs review clicks
        paramserver runs review clicks --accept events/dt=2026-03-02
    """
    from nodes.builtin import FileFeed, name_in, stored_recipe

    location, _ = _list_versions(run)
    recipe = stored_recipe(load_latest(location))

    def name_of(path: str) -> str:
        assert recipe.data.path is not None
        name = name_in(recipe.data.path, parse_path(path))
        return path if name is None else name

    accepted, excluded, left = FileFeed(recipe, location).review(
        [name_of(path) for path in accept or ()], [name_of(path) for path in exclude or ()]
    )
    files = [{"file": name, "state": "accepted", "reason": ""} for name in accepted]
    files += [{"file": name, "state": "excluded", "reason": ""} for name in excluded]
    for name, verdict in left.items():
        state = "held" if verdict.is_held else "learned"
        files.append({"file": name, "state": state, "reason": str(verdict.anomaly)})
    rows = [list(file.values()) for file in files]
    lines = format_columns([["FILE", "STATE", "REASON"], *rows])
    print_result({"files": files}, lines if files else ["no file awaits a review"], json_=json_)
