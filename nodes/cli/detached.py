"""The commands that list, follow, download and stop the runs of a standing cluster."""

from __future__ import annotations

import asyncio
import contextlib
import glob
import json
import re
import shlex
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Annotated

import typer

from nodes.cli import options
from nodes.cli.train import Foreground, foreground
from nodes.recipe.config import Recipe
from nodes.recipe.loading import RECIPE_FILE, RECIPE_HEADER
from paramserver.base.files import write_atomic
from paramserver.base.identity import new_identity
from paramserver.base.loop import run_loop
from paramserver.base.timing import POLL_INTERVAL
from paramserver.base.wording import echo, escape_controls, format_columns, pluralize
from paramserver.checkpoint.files import CHECKPOINTS_DIR, MODEL_FILE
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
from paramserver.config.secrets import read_secret
from paramserver.config.sections import PeerConfig
from paramserver.config.untrusted import parse_strict
from paramserver.coordination.layout import is_name
from paramserver.errors import UserError, error_class
from paramserver.peer.peer import Peer
from paramserver.spec.run import RunSpec
from paramserver.training.detached.client import StoredRuns, connect_stored_runs
from paramserver.training.detached.stored import RunState
from paramserver.training.detached.writer import LOG_FILE
from paramserver.training.driver.directory import RUNS, RunDirectory
from paramserver.training.driver.ownership import read_submitted, withdraw
from paramserver.training.events.progress_lines import ProgressMode
from paramserver.training.events.run_page import RunPage
from paramserver.training.result import RESULT_FILE, Result
from paramserver.wire.messages.detached import Part

Run = Annotated[str, typer.Argument(metavar="NAME", help="The run; `runs --join` lists them.")]
Directory = Annotated[
    Path | None, typer.Option("--output", help="The run's directory. Default: runs/NAME.")
]
LOG_NAME = re.compile(LOG_FILE.format(r"(\d+)"))


def standing_cluster(
    join: str | None,
    zookeeper: str | None,
    secret_file: Path | None,
    config: Path | None,
    sets: list[str] | None,
    run: str | None = None,
) -> ClusterTarget:
    """Return the cluster that the options select; raise `UserError` if they select none."""
    check_single_cluster(join, zookeeper)
    if run is not None and (not is_name(run) or run.startswith(".")):
        raise UserError(f"{run!r:.200} is not the name of a run")
    flags = {"cluster.secret_file": secret_file, "cluster.zookeeper.address": zookeeper}
    loaded = load_listener(config, sets, {**flags}).config
    if join is None and loaded.cluster.zookeeper.address is None:
        raise UserError("name the cluster: add --join or --zookeeper")
    return ClusterTarget(loaded.cluster, read_secret(loaded, join), join, run)


def _connect(target: ClusterTarget) -> contextlib.AbstractAsyncContextManager[StoredRuns]:
    return connect_stored_runs(target.cluster, target.join, target.secret)


async def _find(runs: StoredRuns, name: str) -> tuple[RunState | None, RunSpec | None, bool]:
    """Return a run's stored state, its specification, and whether that one's driver is a member.

    Raises:
        UserError: The cluster has neither.
    """
    state = await runs.state(name) if await runs.hosts() else None
    _, spec = await read_submitted(runs.coordinator.records, name)
    if state is None and spec is None:
        raise UserError(f"the cluster has no run {name}: `paramserver runs` with --join lists them")
    members = await runs.coordinator.members.read()
    return state, spec, spec is not None and any(one.id == spec.driver for one in members)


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


def logs(
    run: Run,
    follow: Annotated[bool, typer.Option("--follow", help="Continue until the run ends.")] = False,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Print what the drivers of a detached run have printed."""
    target = standing_cluster(join, zookeeper, secret_file, config, set_, run)

    async def show() -> None:
        async with _connect(target) as runs:
            await _require_stored(runs, run)
            await _show_logs(
                runs, run, lambda line: print(escape_controls(line), flush=True), follow=follow
            )

    run_loop(show())


async def _require_stored(runs: StoredRuns, run: str) -> None:
    state, _, _ = await _find(runs, run)
    if state is None or state.attached:
        raise UserError(
            f"run {run} is not detached: its files are on the machine that submitted it"
        )


async def _show_logs(
    runs: StoredRuns, run: str, write: Callable[[str], None], *, follow: bool
) -> None:
    """Pass each complete line of the drivers' output to ``write`` once, in the order of the terms."""
    shown: dict[str, int] = {}

    async def show_new(files: Mapping[str, Sequence[Part]]) -> None:
        terms = {int(found[1]): name for name in files if (found := LOG_NAME.fullmatch(name))}
        for _, name in sorted(terms.items()):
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
    run: Run,
    output: Directory = None,
    json_: options.Json = False,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Copy a detached run's directory from the cluster, and print its path.

    A run that has not ended has no model yet, but its last checkpoint has one.
    """
    target = standing_cluster(join, zookeeper, secret_file, config, set_, run)
    directory = output or RUNS / run

    async def copy() -> RunState:
        async with _connect(target) as runs:
            await _require_stored(runs, run)
            return await _download(runs, run, directory)

    state = run_loop(copy())
    if state.status != "done":
        kept = f"checkpoint {state.checkpoint}" if state.checkpoint else "no checkpoint"
        echo(f"run {run} is {state.status}, and has {kept}".replace("is failed", "failed"))
    print(json.dumps({**_stored_row(state), "output": str(directory)}) if json_ else directory)


def _belongs_to(directory: Path, run: str) -> bool:
    """Return True if a directory has the generated recipe file of this run."""
    header = f"{RECIPE_HEADER}{run}.\n".encode()
    with contextlib.suppress(OSError), (directory / RECIPE_FILE).open("rb") as file:
        return file.read(len(header)) == header
    return False


async def _download(runs: StoredRuns, run: str, directory: Path) -> RunState:
    """Copy a run's files, and make its result name them instead of the driver's copies."""
    own = _belongs_to(directory, run)
    if not own and glob.glob("*", root_dir=directory):
        raise UserError(
            f"{directory} is not empty, and is not run {run}'s: choose another --output"
        )
    with RunDirectory(directory, resuming=own) as locked:
        if own:
            (directory / RESULT_FILE).unlink(missing_ok=True)
        state = await runs.download(run, directory)
        locked.keep()
        if state.ended:
            result = _read_result(state, directory)
            write_atomic(directory / RESULT_FILE, result.to_json().encode() + b"\n")
    return state


def _read_result(state: RunState, directory: Path) -> Result:
    """Return the result of a downloaded run that has ended. Without a driver, it has no file."""
    result = Result(state.run, "", epochs=state.epochs, steps=state.steps, loss=state.loss)
    with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
        result = Result(**json.loads((directory / RESULT_FILE).read_bytes()))
    result.status, result.error = state.status, result.error or state.error
    result.output, result.exit_code = str(directory), state.exit_code
    result.model_file = result.model_file and str(directory / MODEL_FILE)
    result.checkpoint = state.checkpoint and str(directory / CHECKPOINTS_DIR / state.checkpoint)
    resumes = state.checkpoint is not None and state.status != "done"
    result.resume = (
        shlex.join(["paramserver", "train", "--resume", str(directory)]) if resumes else None
    )
    return result


def attach(
    run: Run,
    output: Directory = None,
    json_: options.Json = False,
    progress: options.ShowProgress = ProgressMode.AUTO,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Follow a detached run to its end and download it, or drive a paused run from here.

    Ctrl-C leaves a detached run running. A paused run needs its directory and its prepared data, so
    attach on the machine that submitted it.
    """
    target = standing_cluster(join, zookeeper, secret_file, config, set_, run)
    directory = output or RUNS / run

    async def follow() -> RunState | RunSpec:
        async with _connect(target) as runs:
            state, spec, driven = await _find(runs, run)
            stored = state is not None and not (state.ended and spec is not None and not spec.term)
            if driven and (state is None or state.attached or not stored):
                raise UserError(
                    f"run {run} already has a driver: it is attached to another process"
                )
            if spec is not None and not stored:
                return spec
            await _show_logs(runs, run, echo, follow=True)
            return await _download(runs, run, directory)

    result = Result(run, "")
    with foreground(result, json_=json_, progress=progress) as command:
        with interruptible():
            found = run_loop(follow())
        if isinstance(found, RunSpec):
            _pick_up(command, result, found, target, directory)
            return
        ended = _read_result(found, directory)
        for field in fields(result):
            setattr(result, field.name, getattr(ended, field.name))
        if result.status == "failed":
            raise error_class(result.exit_code)(result.error or "the run failed")


def stop(
    run: Run,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Stop a run gracefully, so that its driver saves its model. A paused run is discarded."""
    target = standing_cluster(join, zookeeper, secret_file, config, set_, run)

    async def request() -> None:
        async with _connect(target) as runs:
            state, spec, driven = await _find(runs, run)
            stored = state is not None and not state.ended
            if stored:
                await runs.stop(run)
            if state is not None and stored and not (state.attached and driven):
                echo(f"stopping run {run}; it stops even if you interrupt this command")
                while state is not None and not state.ended:
                    await asyncio.sleep(POLL_INTERVAL)
                    state = await runs.state(run)
                echo(f"run {run} has ended: `paramserver download` copies it")
            elif spec is None:
                echo(f"run {run} has already ended")
            elif driven:
                addresses = [one.address for one in await runs.coordinator.members.read()]
                async with connect_operator(target, addresses) as operator:
                    await operator.stop("`paramserver stop`")
                echo(f"run {run} is stopping: the process that submitted it saves its model")
            else:
                await runs.coordinator.records.delete_config(run)
                echo(f"run {run} had no driver: discarded its state in the cluster")

    with interruptible():
        run_loop(request())


def _pick_up(
    command: Foreground, result: Result, spec: RunSpec, target: ClusterTarget, directory: Path
) -> None:
    """Become the driver of a paused run."""
    from nodes.data import Dataset
    from nodes.driver.detached.successor import SuccessorSession
    from nodes.errors import DataError

    if spec.pause_timeout is None:
        raise UserError(f"run {spec.name} cannot be picked up: resume it from its last checkpoint")
    if not _belongs_to(directory, spec.name):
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
                    await withdraw(peer, spec.name, spec.term + 1)

    def prepare() -> None:
        try:
            dataset = Dataset.open(spec.data_fingerprint, name=recipe.name)
        except DataError:
            raise UserError(
                f"the prepared data of run {spec.name} is not in this machine's cache: "
                f"resume it with `paramserver train --resume {shlex.quote(str(directory))}`"
            ) from None
        session.take_over(recipe, dataset, spec.term + 1)

    session = SuccessorSession(result, directory, connect)
    command.run(session, prepare, linger=0.0)
