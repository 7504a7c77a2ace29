"""The subcommands of ``paramserver runs`` that list a follow run's versions, and return to one."""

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
        typer.Option("--exclude", metavar="FILE", help="Never learn this file again. Repeatable."),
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
