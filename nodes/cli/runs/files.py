"""The subcommands of ``paramserver runs`` that follow, copy, export and delete a run's files."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from nodes.cli import options
from nodes.cli.foreground import foreground
from nodes.cli.runs.selection import (
    RequiredRun,
    Run,
    call,
    find_record,
    parse_run,
    resolve_run,
    stored_row,
)
from nodes.run import (
    CheckpointConfig,
    OutputReader,
    RunRecord,
    RunWatcher,
    SshRun,
    delete_from_hosts,
    parse_path,
    require_idle,
    upload_run,
)
from paramserver.base import echo, escape_controls, run_loop
from paramserver.checkpoint import ObjectUrl, export_model, load_latest
from paramserver.cli import (
    ClusterOptions,
    Json,
    confirm_deletion,
    interruptible,
    print_result,
    resolve_cluster,
)
from paramserver.config import ScriptRunSpec
from paramserver.errors import NotReady, TryAgain, UserError
from paramserver.monitor import ProgressMode
from paramserver.remote import ClusterRuns, RunState
from paramserver.training import Result

Directory = Annotated[
    Path | None,
    typer.Option("--output", help="Where to copy it. Default: its directory, or runs/NAME."),
]


def logs(
    cluster: ClusterOptions,
    run: Run = None,
    follow: Annotated[bool, typer.Option("--follow", help="Continue until the run ends.")] = False,
) -> None:
    """Print what the drivers of a detached run have printed.

    Examples:
        paramserver runs logs NAME
        paramserver runs logs NAME --follow --join 127.0.0.1:7000
    """
    selected = resolve_run(run, cluster)
    output = OutputReader(lambda _, text: print(escape_controls(text), flush=True))
    if isinstance(selected.place, RunState):
        run_loop(output.show_downloaded(selected.directory))
    else:
        selected.call(lambda opened: RunWatcher(opened, output, follow=follow).watch())


def download(
    cluster: ClusterOptions, run: Run = None, output: Directory = None, json_: Json = False
) -> None:
    """Copy a detached run's directory to this machine, and print its path.

    A run that has not ended has no model yet. Its newest checkpoint is copied in either case.

    Examples:
        paramserver runs download NAME
        paramserver runs download NAME --join 127.0.0.1:7000
    """
    selected = resolve_run(run, cluster, output=output)
    name = selected.name
    directory = output or selected.directory
    if isinstance(selected.place, RunState) and directory.resolve() == selected.directory.resolve():
        state = selected.place
    else:
        with selected.copy_to(directory) as copy:
            state = selected.call(
                lambda opened: RunWatcher(opened, None, copy, follow=False).watch()
            )
    if state.status != "done":
        kept = f"checkpoint {state.checkpoint}" if state.checkpoint else "no checkpoint"
        echo(f"run {name} is {state.status}, and has {kept}".replace("is failed", "failed"))
    print_result({**stored_row(state), "output": str(directory)}, [str(directory)], json_=json_)


def upload(
    run: RequiredRun,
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
    json_: Json = False,
) -> None:
    """Write the model file of a run's newest checkpoint, or of a given one, and print its path.

    The run may be in progress, or may have been killed. Neither a cluster nor the training data is
    needed. For a run in an object store, the file goes to the current directory by default.
    Download a detached run first.

    Examples:
        paramserver runs export runs/NAME
    """
    from nodes.builtin import save_recipe_model
    from nodes.frameworks import export_script_model

    location = parse_path(run) if "/" in run or Path(run).is_dir() else parse_run(run)[1]
    checkpoint = load_latest(location)
    # The default is never the run's own model file, which stands for a run that has ended.
    home = Path() if isinstance(checkpoint.home, ObjectUrl) else checkpoint.home
    path = parse_path(output or home / f"step-{checkpoint.step}.safetensors")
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
    source = {"checkpoint": str(checkpoint.directory), "step": checkpoint.step}
    print_result({"model_file": str(path), **source}, [str(path)], json_=json_)


def delete(
    run: RequiredRun,
    cluster: ClusterOptions,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="End a run over SSH at once, without saving it.")
    ] = False,
    json_: Json = False,
) -> None:
    """Delete a run's model, checkpoint and logs from its cluster or its hosts. It must have ended.

    SSH hosts also delete its data from their caches. Its directory on this machine is kept.

    Examples:
        paramserver runs delete NAME
        paramserver runs delete NAME --join 127.0.0.1:7000
    """
    record = None if cluster.join or cluster.zookeeper or cluster.config else find_record(run)
    if force and record is None:
        raise UserError(f"--force: {run} is not a run over SSH")
    if record is None and cluster.join is None and cluster.load().cluster.zookeeper.address is None:
        raise UserError(
            f"{run} is not a run over SSH; for a cluster's storage, pass --join or --zookeeper; to "
            "delete a local run, remove its directory"
        )
    name, _ = parse_run(run)

    async def request(runs: ClusterRuns) -> None:
        if not await runs.hosts():
            raise UserError("no shard of the cluster has cluster.storage")
        await runs.delete(name)

    confirm_deletion(f"the stored model, checkpoints and logs of run {name}", yes=yes)
    if record is not None:
        with interruptible():
            run_loop(_delete_over_ssh(record, force=force))
    else:
        call(resolve_cluster(cluster, name), request)
    echo(f"deleted run {name} from its hosts; any directory of it on this machine is kept")
    print_result({"run": name}, [], json_=json_)


async def _delete_over_ssh(record: RunRecord, *, force: bool) -> None:
    """Delete a run and its cached data from its hosts. Without ``force``, it must have ended."""
    if not (force or record.read().is_closed):
        try:
            async with SshRun.connect(record) as opened:
                await opened.require_ended()
        except NotReady, TryAgain:  # its daemon cannot tell
            await require_idle(record.read())
    await delete_from_hosts(record, purge=True)


def attach(
    cluster: ClusterOptions,
    run: Run = None,
    output: Directory = None,
    json_: Json = False,
    progress: options.ShowProgress = ProgressMode.AUTO,
) -> None:
    """Follow a detached run to its end, and keep its directory on this machine up to date.

    Ctrl-C leaves the run running.

    Examples:
        paramserver runs attach NAME
        paramserver runs attach NAME --join 127.0.0.1:7000
    """
    selected = resolve_run(run, cluster, output=output)
    directory = output or selected.directory
    with foreground(Result(selected.name, ""), json_=json_, progress=progress) as command:
        attached = command.attach(has_submitted=False)
        if (
            isinstance(selected.place, RunState)
            and directory.resolve() == selected.directory.resolve()
        ):
            attached.replay(selected.place, directory)
        else:
            attached.follow(selected.open(), lambda _: selected.copy_to(directory))
