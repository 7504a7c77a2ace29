"""The subcommands of ``paramserver runs`` that follow, copy, export and delete a run's files."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Annotated

import typer

from nodes.builtin import check_directory, download_run, read_result
from nodes.cli import options
from nodes.cli.runs.selection import RUN_HELP, Run, call, find, parse_run, resolve_run, stored_row
from nodes.cli.train import foreground
from nodes.run import CheckpointConfig, parse_path, upload_run
from paramserver.base import POLL_INTERVAL, echo, escape_controls, run_loop
from paramserver.checkpoint import ObjectUrl, VersionReader, export_model, load_latest
from paramserver.cli import ClusterOptions, Json, confirm_deletion, print_result
from paramserver.config import ScriptRunSpec
from paramserver.errors import UserError
from paramserver.monitor import ProgressMode
from paramserver.training import LOG_FILE, ClusterRuns, Result, RunState
from paramserver.training.detached.messages import Part

Directory = Annotated[
    Path | None,
    typer.Option("--output", help="Its directory. Default: RUN if that is one, or runs/NAME."),
]
LOG_NAME = re.compile(LOG_FILE.format(r"(\d+)"))


def logs(
    cluster: ClusterOptions,
    run: Run = None,
    follow: Annotated[bool, typer.Option("--follow", help="Continue until the run ends.")] = False,
) -> None:
    """Print what the drivers of a detached run have printed.

    Examples:
        paramserver runs logs NAME --follow --join 127.0.0.1:7000
    """
    name, _, target = resolve_run(run, cluster)

    async def show(runs: ClusterRuns) -> None:
        await _require_stored(runs, name)
        await _show_logs(
            runs, name, lambda line: print(escape_controls(line), flush=True), follow=follow
        )

    call(target, show)


async def _require_stored(runs: ClusterRuns, run: str) -> None:
    state = (await find(runs, run)).state
    if state is None:
        raise UserError(
            f"run {run} is not detached: its files are on the machine that submitted it"
        )


async def _show_logs(
    runs: ClusterRuns, run: str, write: Callable[[str], None], *, follow: bool
) -> None:
    """Download the output of a detached run's drivers, and pass it to ``write`` line by line.

    The output of earlier drivers comes first. With ``follow``, continue until the run ends.
    """
    shown: dict[str, int] = {}

    async def show_new(files: Mapping[str, Sequence[Part]]) -> None:
        tenures = {int(found[1]): name for name in files if (found := LOG_NAME.fullmatch(name))}
        for _, name in sorted(tenures.items()):
            start, end, text = shown.get(name, 0), 0, bytearray()
            for part in files[name]:
                if (end := end + part.size) > start:
                    text += (await runs.read_part(run, part))[max(start - end + part.size, 0) :]
            del text[text.rfind(b"\n") + 1 :]
            shown[name] = start + len(text)
            for line in text.decode(errors="replace").splitlines():
                write(line)

    waited_for = None
    while not (state := await runs.read(run, show_new)).ended and follow:
        if state.waits_for not in (None, waited_for):
            echo(f"run {run} is waiting for {state.waits_for}")
        waited_for = state.waits_for
        await asyncio.sleep(POLL_INTERVAL)


def download(
    cluster: ClusterOptions, run: Run = None, output: Directory = None, json_: Json = False
) -> None:
    """Copy a detached run's directory from the cluster, and print its path.

    A run that has not ended has no model yet. Its newest checkpoint is copied in either case.

    Examples:
        paramserver runs download NAME --join 127.0.0.1:7000
    """
    name, directory, target = resolve_run(run, cluster)
    directory = output or directory

    async def copy(runs: ClusterRuns) -> RunState:
        await _require_stored(runs, name)
        return await download_run(runs, name, directory)

    state = call(target, copy)
    if state.status != "done":
        kept = f"checkpoint {state.checkpoint}" if state.checkpoint else "no checkpoint"
        echo(f"run {name} is {state.status}, and has {kept}".replace("is failed", "failed"))
    print_result({**stored_row(state), "output": str(directory)}, [str(directory)], json_=json_)


def upload(
    run: Annotated[str, typer.Argument(metavar="RUN", help=RUN_HELP)],
    url: Annotated[Path, typer.Argument(metavar="URL", help="Such as s3://bucket/runs/first.")],
    json_: Json = False,
) -> None:
    """Copy a run's directory to an object store, or finish an upload that failed.

    Examples:
        paramserver runs upload NAME s3://bucket/NAME
    """
    directory = Path(run) if Path(run).is_dir() else parse_run(run)[1]
    uploaded = upload_run(directory, url, CheckpointConfig().upload_timeout)
    print_result({"url": str(uploaded)}, [f"uploaded to {uploaded}"], json_=json_)


def export(
    run: Annotated[
        str, typer.Argument(metavar="RUN", help="A run or a checkpoint: a path or URL.")
    ],
    output: Annotated[
        Path | None, typer.Option("--output", help="A new file. Default: RUN/step-N.safetensors.")
    ] = None,
    version: Annotated[
        int | None,
        typer.Option(
            "--version", min=1, help="A version of `train --follow`. Default: the newest."
        ),
    ] = None,
    json_: Json = False,
) -> None:
    """Write the model file of a run's newest checkpoint, or of a given one, and print its path.

    The run may be in progress, or may have been killed. Neither a cluster nor the training data is
    needed. For a run in an object store, the file goes to the current directory by default.
    Download a detached run first. The default name of a version is version-N.safetensors.

    Examples:
        paramserver runs export runs/NAME
    """
    from nodes.builtin import save_recipe_model
    from nodes.frameworks import export_script_model

    location = parse_path(run) if "/" in run or Path(run).is_dir() else parse_run(run)[1]
    checkpoint = load_latest(location) if version is None else VersionReader(location).open(version)
    # After a rollback, several versions have the same step.
    unit, number = "step", checkpoint.step
    if checkpoint.version is not None:
        unit, number = "version", checkpoint.version.number
    # The default is never the run's own model file, which stands for a run that has ended.
    home = Path() if isinstance(checkpoint.home, ObjectUrl) else checkpoint.home
    path = parse_path(output or home / f"{unit}-{number}.safetensors")
    if isinstance(path, ObjectUrl) or path.is_dir() or not path.parent.is_dir():
        raise UserError(f"--output: {path} is not a file in an existing local directory")
    if path.suffix != ".safetensors":
        raise UserError(f"--output {path}: must end in .safetensors")
    if output is not None and path.exists():
        raise UserError(f"--output {path}: already exists: delete it, or choose another name")
    if isinstance(checkpoint.spec, ScriptRunSpec):
        export_script_model(checkpoint, path)
    else:
        run_loop(export_model(checkpoint, path, save_recipe_model))
    source = {"checkpoint": str(checkpoint.directory), "step": checkpoint.step, unit: number}
    print_result({"model_file": str(path), **source}, [str(path)], json_=json_)


def delete(
    run: Annotated[str, typer.Argument(metavar="RUN", help=RUN_HELP)],
    cluster: ClusterOptions,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    json_: Json = False,
) -> None:
    """Delete a run's model, checkpoint and logs from the cluster's storage. It must have ended.

    Its directory on this machine is kept.

    Examples:
        paramserver runs delete NAME --join 127.0.0.1:7000
    """
    if cluster.join is None and cluster.load().cluster.zookeeper.address is None:
        raise UserError(
            "this command deletes a run from a cluster's storage: pass --join or --zookeeper; to "
            "delete a local run, remove its directory"
        )
    name, _, target = resolve_run(run, cluster)

    async def request(runs: ClusterRuns) -> None:
        if not await runs.hosts():
            raise UserError(f"no shard of cluster {target.cluster.name} has cluster.storage")
        await runs.delete(name)

    confirm_deletion(f"the cluster's model, checkpoints and logs of run {name}", yes=yes)
    call(target, request)
    echo(f"deleted run {name}")
    print_result({"run": name}, [], json_=json_)


def attach(
    cluster: ClusterOptions,
    run: Run = None,
    output: Directory = None,
    json_: Json = False,
    progress: options.ShowProgress = ProgressMode.AUTO,
) -> None:
    """Follow a detached run to its end and download it, or drive a paused run from here.

    Ctrl-C leaves a detached run running. A paused run needs its directory and its prepared data, so
    attach on the machine that submitted it.

    Examples:
        paramserver runs attach NAME --join 127.0.0.1:7000
    """
    name, directory, target = resolve_run(run, cluster)
    directory = output or directory

    async def follow(runs: ClusterRuns) -> RunState:
        await _require_stored(runs, name)
        check_directory(directory, name)  # now, not after hours of training
        await _show_logs(runs, name, echo, follow=True)
        return await download_run(runs, name, directory)

    result = Result(name, "")
    with foreground(result, json_=json_, progress=progress):
        found = call(target, follow)
        ended = read_result(found, directory)
        for field in fields(result):
            setattr(result, field.name, getattr(ended, field.name))
        result.raise_if_failed()
