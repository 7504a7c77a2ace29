"""The commands that list, follow, download, stop and delete the runs of a standing cluster."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import re
import shlex
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer

from nodes.builtin.driver.detached.downloading import (
    belongs_to,
    check_directory,
    download_run,
    read_result,
)
from nodes.builtin.recipe.config import Recipe
from nodes.cli import options
from nodes.cli.train import Foreground, foreground
from paramserver.base.identity import new_identity
from paramserver.base.loop import run_loop
from paramserver.base.timing import POLL_INTERVAL
from paramserver.base.wording import echo, escape_controls, format_columns, pluralize
from paramserver.cli.operate import ClusterTarget, connect_operator
from paramserver.cli.options import (
    ConfigFile,
    Join,
    Secret,
    Sets,
    ZooKeeper,
    check_single_cluster,
    load_listener,
)
from paramserver.cli.signals import interruptible
from paramserver.cluster.coordination.documents import Document
from paramserver.cluster.coordination.layout import is_name
from paramserver.cluster.coordination.records import Records
from paramserver.cluster.map import read_map
from paramserver.config.secrets import read_secret
from paramserver.config.sections import PeerConfig
from paramserver.config.spec.run import RunSpec
from paramserver.config.untrusted import parse_strict
from paramserver.errors import BadVersion, InvalidDocument, TryAgain, UserError, error_class
from paramserver.monitor.events.progress_lines import ProgressMode
from paramserver.monitor.events.run_page import RunPage
from paramserver.peer.peer import Peer
from paramserver.training.detached.client import StoredRuns, connect_stored_runs
from paramserver.training.detached.messages import Part
from paramserver.training.detached.stored import RunState
from paramserver.training.detached.writer import LOG_FILE
from paramserver.training.driver.directory import RUNS
from paramserver.training.driver.ownership import discard, read_submitted, withdraw
from paramserver.training.result import Result

Run = Annotated[str, typer.Argument(metavar="NAME", help="The run; `runs --join` lists them.")]
Directory = Annotated[
    Path | None, typer.Option("--output", help="The run's directory. Default: runs/NAME.")
]
LOG_NAME = re.compile(LOG_FILE.format(r"(\d+)"))


def standing_cluster(
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
    run: str | None = None,
) -> ClusterTarget:
    """Return the cluster that the options select; raise `UserError` if they select none."""
    check_single_cluster(join, zookeeper)
    if run is not None and (not is_name(run) or run.startswith(".")):
        raise UserError(f"{run!r:.200} is not the name of a run")
    flags = {"cluster.secret_file": secret_file, "cluster.zookeeper.address": zookeeper}
    loaded = load_listener(config, set_, {**flags}).config
    if join is None and loaded.cluster.zookeeper.address is None:
        raise UserError("name the cluster: add --join or --zookeeper")
    return ClusterTarget(loaded.cluster, read_secret(loaded, join), join, run)


def _on_cluster(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options of `standing_cluster`, whose result is its first argument."""
    own = inspect.signature(command, eval_str=True)
    shared = dict(inspect.signature(standing_cluster, eval_str=True).parameters)
    del shared["run"]

    def wrapper(run: str, **arguments: Any) -> None:
        selection = {name: arguments.pop(name) for name in shared}
        command(standing_cluster(**selection, run=run), run, **arguments)

    _, *parameters = *own.parameters.values(), *shared.values()
    wrapper.__doc__ = command.__doc__
    wrapper.__annotations__ = {one.name: one.annotation for one in parameters}
    wrapper.__signature__ = own.replace(parameters=parameters)  # type: ignore[attr-defined]
    return wrapper


def _connect(target: ClusterTarget) -> contextlib.AbstractAsyncContextManager[StoredRuns]:
    return connect_stored_runs(target.cluster, target.join, target.secret)


class Found(NamedTuple):
    """What a cluster knows about a run.

    Attributes:
        state: Its state in the storage.
        document: Its document in the coordinator.
        spec: The specification in that document.
        driven: True if the driver that it names is a member of the cluster.
    """

    state: RunState | None
    document: Document | None
    spec: RunSpec | None
    driven: bool


async def _look_up(runs: StoredRuns, name: str, *, stored: bool = True) -> Found:
    state = await runs.state(name) if stored else None
    document, spec = await read_submitted(runs.coordinator.records, name)
    members = await runs.coordinator.members.read()
    driven = spec is not None and any(one.id == spec.driver for one in members)
    return Found(state, document, spec, driven)


async def _find(runs: StoredRuns, name: str) -> Found:
    """Look a run up; raise `UserError` if the cluster does not know it."""
    found = await _look_up(runs, name, stored=bool(await runs.hosts()))
    if found.state is None and found.spec is None:
        raise UserError(f"the cluster has no run {name}: `paramserver runs` with --join lists them")
    return found


def list_runs(target: ClusterTarget, *, json_: bool) -> None:
    """Print a cluster's runs: the detached ones, the oldest first, and then the attached ones."""

    async def read() -> list[dict[str, object]]:
        async with _connect(target) as runs:
            states = await runs.states() if await runs.hosts() else []
            rows = {state.run: _stored_row(state) for state in states}
            members = {member.id for member in await runs.coordinator.members.read()}
            for name in await runs.coordinator.records.config_documents():
                stored = next((state for state in states if state.run == name), None)
                if not is_name(name) or (
                    stored is not None and not stored.attached and not stored.ended
                ):
                    continue
                if (spec := (await read_submitted(runs.coordinator.records, name))[1]) is not None:
                    rows[name] = _attached_row(spec, alive=spec.driver in members)
            return [*rows.values()]

    rows = run_loop(read())
    if json_:
        print(json.dumps(rows))
        return
    if not rows:
        echo(f"cluster {target.cluster.name} has no runs")
    for line in format_columns([_cells(row) for row in rows]):
        print(escape_controls(line))


def _stored_row(state: RunState) -> dict[str, object]:
    keys = ("run", "status", "waits_for", "error", "submitted", "epochs", "steps", "loss")
    row = {key: getattr(state, key) for key in keys}
    return {**row, "detached": not state.attached, "driver": None if state.ended else state.host}


def _attached_row(spec: RunSpec, *, alive: bool) -> dict[str, object]:
    paused = not alive and spec.pause_timeout is not None
    waits_for = f"a driver, for up to {spec.pause_timeout or spec.recovery_timeout:g} s in all"
    return {
        "run": spec.name,
        "status": "paused" if paused else "running",
        "waits_for": None if alive else waits_for,
        **dict.fromkeys(("error", "submitted", "epochs", "steps", "loss")),
        "detached": False,
        "driver": spec.driver[0] if alive and spec.driver else None,
    }


def _cells(row: Mapping[str, object]) -> tuple[str, ...]:
    submitted, epochs, loss = row["submitted"], row["epochs"], row["loss"]
    note = f"waiting for {row['waits_for']}" if row["waits_for"] else ""
    return (
        str(row["run"]),
        time.strftime("%Y-%m-%d %H:%M", time.localtime(submitted))
        if isinstance(submitted, float)
        else "",
        "detached" if row["detached"] else "attached",
        f"{row['status']}"
        + (f" after {pluralize(epochs, 'epoch')}" if isinstance(epochs, int) and epochs else ""),
        f"training loss {loss:.4f}" if isinstance(loss, float) else "",
        f"on {row['driver']}" if row["driver"] else "",
        str(row["error"]) if row["status"] == "failed" else note,
    )


@_on_cluster
def logs(
    target: ClusterTarget,
    run: Run,
    follow: Annotated[bool, typer.Option("--follow", help="Continue until the run ends.")] = False,
) -> None:
    """Print what the drivers of a detached run have printed."""

    async def show() -> None:
        async with _connect(target) as runs:
            await _require_stored(runs, run)
            await _show_logs(
                runs, run, lambda line: print(escape_controls(line), flush=True), follow=follow
            )

    with interruptible():
        run_loop(show())


async def _require_stored(runs: StoredRuns, run: str) -> None:
    state = (await _find(runs, run)).state
    if state is None or state.attached:
        raise UserError(
            f"run {run} is not detached: its files are on the machine that submitted it"
        )


async def _show_logs(
    runs: StoredRuns, run: str, write: Callable[[str], None], *, follow: bool
) -> None:
    """Pass each complete line of the drivers' output to ``write`` once, in the order of the tenures."""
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


@_on_cluster
def download(
    target: ClusterTarget,
    run: Run,
    output: Directory = None,
    json_: options.Json = False,
) -> None:
    """Copy a detached run's directory from the cluster, and print its path.

    A run that has not ended has no model yet, and the weights of its periodic checkpoints stay in
    the cluster's storage.
    """
    directory = output or RUNS / run

    async def copy() -> RunState:
        async with _connect(target) as runs:
            await _require_stored(runs, run)
            return await download_run(runs, run, directory)

    with interruptible():
        state = run_loop(copy())
    if state.status != "done":
        kept = f"checkpoint {state.checkpoint}" if state.checkpoint else "no checkpoint"
        echo(f"run {run} is {state.status}, and has {kept}".replace("is failed", "failed"))
    print(json.dumps({**_stored_row(state), "output": str(directory)}) if json_ else directory)


@_on_cluster
def attach(
    target: ClusterTarget,
    run: Run,
    output: Directory = None,
    json_: options.Json = False,
    progress: options.ShowProgress = ProgressMode.AUTO,
) -> None:
    """Follow a detached run to its end and download it, or drive a paused run from here.

    Ctrl-C leaves a detached run running. A paused run needs its directory and its prepared data, so
    attach on the machine that submitted it.
    """
    directory = output or RUNS / run

    async def follow() -> RunState | RunSpec:
        async with _connect(target) as runs:
            state, _, spec, driven = await _find(runs, run)
            stored = state is not None and not (
                state.ended and spec is not None and not spec.tenure
            )
            if driven and (state is None or state.attached or not stored):
                raise UserError(
                    f"run {run} already has a driver: it is attached to another process"
                )
            if spec is not None and not stored:
                return spec
            check_directory(directory, run)  # now, not after hours of training
            await _show_logs(runs, run, echo, follow=True)
            return await download_run(runs, run, directory)

    result = Result(run, "")
    with foreground(result, json_=json_, progress=progress) as command:
        with interruptible():
            found = run_loop(follow())
        if isinstance(found, RunSpec):
            _pick_up(command, result, found, target, directory)
            return
        ended = read_result(found, directory)
        for field in fields(result):
            setattr(result, field.name, getattr(ended, field.name))
        if result.status == "failed":
            raise error_class(result.exit_code)(result.error or "the run failed")


@_on_cluster
def stop(target: ClusterTarget, run: Run) -> None:
    """Stop a run gracefully, so that its driver saves its model. A paused run is discarded."""

    async def request() -> None:
        async with _connect(target) as runs:
            found = await _find(runs, run)
            if found.state is not None and not found.state.ended:
                await runs.stop(run)
                found = await _wait_for_stop(runs, run, found)
                if found.state is None or found.state.ended:
                    kept = ": `paramserver download` copies it" if found.state is not None else ""
                    echo(f"run {run} has ended{kept}")
                    return
            await _stop_attached(runs, target, run, found)

    with interruptible():
        run_loop(request())


async def _wait_for_stop(runs: StoredRuns, run: str, found: Found) -> Found:
    """Wait until a stored run has ended, or its submitter drives it: that reads no storage."""
    said = None
    while (state := found.state) and not state.ended and not (state.attached and found.driven):
        if state.attached:
            notice = f"stopping run {run}: waiting for a driver"
        elif state.waits_for == "a driver":
            notice = f"stopping run {run}: waiting for a shard to start its driver"
        else:
            notice = f"stopping run {run}; it stops even if you interrupt this command"
        if notice != said:
            echo(said := notice)
        await asyncio.sleep(POLL_INTERVAL)
        found = await _look_up(runs, run)
    return found


async def _stop_attached(runs: StoredRuns, target: ClusterTarget, run: str, found: Found) -> None:
    """Stop a run that no shard drives."""
    records, reason = runs.coordinator.records, "`paramserver stop`"
    if found.document is None or found.spec is None:
        echo(f"run {run} has already ended")
    elif not found.driven:
        try:
            await discard(
                records, found.document, found.spec, f"run {run} was discarded by {reason}"
            )
        except BadVersion:
            raise TryAgain(f"run {run} has just been picked up: repeat this command") from None
        echo(f"run {run} had no driver: discarded its state in the cluster")
    elif await _is_queued(records, run):
        text = f"run {run} was taken out of the queue"
        await records.put_withdrawal(run, found.spec.attempt, f"{text} by {reason}")
        echo(text)
    elif found.state is not None and found.state.ended and found.state.tenure == found.spec.tenure:
        echo(f"run {run} has already ended")  # its driver is about to withdraw it
    else:
        addresses = [one.address for one in await runs.coordinator.members.read()]
        async with connect_operator(target, addresses) as operator:
            await operator.stop(reason)
        echo(f"run {run} is stopping: the process that submitted it saves its model")


async def _is_queued(records: Records, run: str) -> bool:
    with contextlib.suppress(InvalidDocument):
        document = await records.map_document()
        return document is not None and read_map(document.value).queued(run) is not None
    return False


@_on_cluster
def delete(target: ClusterTarget, run: Run) -> None:
    """Delete a run's model, checkpoint and logs from the cluster's storage. It must have ended."""

    async def request() -> None:
        async with _connect(target) as runs:
            if not await runs.hosts():
                raise UserError(f"no shard of cluster {target.cluster.name} has cluster.storage")
            await runs.delete(run)

    with interruptible():
        run_loop(request())
    echo(f"deleted run {run}")


def _pick_up(
    command: Foreground, result: Result, spec: RunSpec, target: ClusterTarget, directory: Path
) -> None:
    """Become the driver of a paused run."""
    from nodes.builtin.data import Dataset
    from nodes.builtin.driver.detached.successor import SuccessorSession
    from nodes.errors import DataError

    if spec.pause_timeout is None:
        raise UserError(f"run {spec.name} cannot be picked up: resume it from its last checkpoint")
    if not belongs_to(directory, spec.name):
        raise UserError(
            f"{directory} is not the directory of the paused run {spec.name}: attach on the machine "
            "that submitted it, and name its directory with --output"
        )
    recipe = parse_strict(Recipe, spec.recipe)

    @contextlib.asynccontextmanager
    async def connect(_: object, page: RunPage) -> AsyncIterator[Peer]:
        cluster = target.cluster.model_copy(update={"port": 0})
        me = new_identity(None, "driver")
        peer = Peer(
            PeerConfig(cluster=cluster), me, target.secret, join=target.join, candidate=False
        )
        async with peer.running(), page.attach(peer):
            await peer.maps.wait_for_newer(0, cluster.timeout)
            try:
                yield peer
            finally:
                if session.started:  # otherwise it stays paused
                    await withdraw(peer, spec.name, spec.tenure + 1)

    def prepare() -> None:
        try:
            dataset = Dataset.open(spec.data_fingerprint, name=recipe.name)
        except DataError:
            raise UserError(
                f"the prepared data of run {spec.name} is not in this machine's cache: "
                f"resume it with `paramserver train --resume {shlex.quote(str(directory))}`"
            ) from None
        session.take_over(recipe, dataset, spec.tenure + 1)

    session = SuccessorSession(result, directory, connect)
    command.run(session, prepare, linger=0.0)
