"""The commands that act on a run in progress: ``runs checkpoint``, ``set`` and ``stop``."""

from __future__ import annotations

import asyncio
import contextlib
import re
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import typer

from nodes.cli.runs.selection import Run, SelectedRun, call, find, find_record, resolve_run
from nodes.run import (
    ClusterRun,
    DetachedRun,
    Download,
    RunRecord,
    RunWatcher,
    SshRun,
    read_marker,
    stop_by_signal,
)
from paramserver.base import echo, join_first, run_loop
from paramserver.cli import (
    ClusterOptions,
    ClusterTarget,
    Json,
    connect_operator,
    interruptible,
    print_result,
)
from paramserver.client import Operator
from paramserver.cluster import read_map
from paramserver.config import MAX_RATE
from paramserver.coordination import Records
from paramserver.errors import InvalidDocument, ParamserverError, UserError
from paramserver.remote import ClusterRuns, RunState

SETTINGS = "train.batch_size=N, train.learning_rate=RATE or workers.NAME.enabled=true|false"
REASON = "`paramserver runs stop`"
STOP_PATIENCE = 5
"""The default of ``stop --timeout``, in multiples of ``recovery_timeout``. It allows for a takeover."""
TIMEOUT_HELP = (
    "Seconds until a run over SSH gets a signal, and again until it is killed. "
    f"Default: {STOP_PATIENCE} times cluster.recovery_timeout."
)
Outcome = tuple[Literal["ended", "dequeued", "stopping", "killed"], str]
"""What `stop` did to a run, as a word for ``--json`` and as text to print after the run's name."""


def checkpoint(cluster: ClusterOptions, run: Run = None, json_: Json = False) -> None:
    """Save a checkpoint of a run in progress now, and print its directory.

    Examples:
        paramserver runs checkpoint
        paramserver runs checkpoint NAME --join 127.0.0.1:7000
    """
    selected = resolve_run(run, cluster, training=True)
    name = selected.name
    echo(f"run {name}")
    directory = selected.operate(lambda operator: operator.checkpoint(echo))
    record = None if isinstance(selected.place, ClusterTarget) else find_record(run or name)
    appointment = record.read().appointment if record is not None else None
    if appointment is not None:
        echo(f"the checkpoint is on {appointment.host}: `paramserver runs download` copies it")
    print_result({"run": name, "checkpoint": directory}, [directory], json_=json_)


def set_value(
    words: Annotated[list[str], typer.Argument(metavar="[RUN] KEY=VALUE", hidden=True)],
    cluster: ClusterOptions,
    json_: Json = False,
) -> None:
    """Change the batch size or learning rate of a run in progress, or disable or enable a worker.

    RUN is the run's name or directory. KEY=VALUE is one of train.batch_size=N,
    train.learning_rate=RATE or workers.NAME.enabled=true|false.

    Examples:
        paramserver runs set train.batch_size=64
        paramserver runs set NAME train.learning_rate=0.01
    """
    *named, assignment = words
    if len(named) > 1 or (named and "=" in named[0] and not Path(named[0]).is_dir()):
        raise UserError("expected [RUN] KEY=VALUE: set one key at a time")
    key, _, text = assignment.partition("=")
    value = _parse_setting(key, text)
    selected = resolve_run(named[0] if named else None, cluster, training=True)
    name = selected.name

    async def change(operator: Operator) -> int | None:
        step = None
        if isinstance(value, bool):
            await operator.set_worker_enabled(key.partition(".")[2].rpartition(".")[0], value)
        elif isinstance(value, int):
            await operator.set_batch_size(value)
        else:
            step = await operator.set_learning_rate(value)
        # A new driver of a run over SSH starts a new cluster, which knows only the last checkpoint.
        if not isinstance(selected.place, ClusterTarget) and not isinstance(value, bool):
            try:
                await operator.checkpoint(echo)
            except ParamserverError as error:
                echo(f"warning: a takeover before the next checkpoint undoes this change: {error}")
        return step

    step = selected.operate(change)
    start = "the next step or assignment" if step is None else f"step {step}"
    echo(
        f"run {name}: {key} = {text}{'' if isinstance(value, bool) else f' starting with {start}'}"
    )
    print_result({"run": name, "key": key, "value": value, "first_step": step}, [], json_=json_)


def _parse_setting(key: str, text: str) -> bool | int | float:
    """Parse the value of a setting that ``runs set`` changes during a run.

    Depending on ``key``, the value is a batch size, a learning rate, or whether a worker is enabled.

    Raises:
        UserError: The key cannot be set during a run, or the value is invalid.
    """
    if key == "train.batch_size":
        if text.isascii() and text.isdigit() and int(text) > 0:
            return int(text)
        expected = "a positive integer"
    elif key == "train.learning_rate":
        with contextlib.suppress(ValueError):
            if 0 <= float(text) <= MAX_RATE:
                return float(text)
        expected = f"a number from 0 to {MAX_RATE:g}"
    elif re.fullmatch(r"workers\..+\.enabled", key):
        if text in ("true", "false"):
            return text == "true"
        expected = "true or false"
    else:
        raise UserError(f"{key}: only {SETTINGS} can be set during a run")
    raise UserError(f"{key}={text}: must be {expected}")


def stop(
    cluster: ClusterOptions,
    run: Run = None,
    timeout: Annotated[int | None, typer.Option(min=1, help=TIMEOUT_HELP)] = None,
    json_: Json = False,
) -> None:
    """Stop a run gracefully, so that its driver saves its model.

    Examples:
        paramserver runs stop
        paramserver runs stop NAME --join 127.0.0.1:7000
    """
    selected = resolve_run(run, cluster)
    name, _, place, record = selected
    if isinstance(place, ClusterTarget):
        outcome, text = call(place, partial(_stop_on_cluster, selected, place))
    elif isinstance(place, RunState):
        outcome = "ended"
        text = "has already ended"
    else:
        assert record is not None
        with interruptible():
            outcome, text = run_loop(_stop_over_ssh(selected, record, timeout))
    echo(f"run {name} {text}")
    print_result({"run": name, "outcome": outcome}, [], json_=json_)


async def _stop_over_ssh(
    selected: SelectedRun, record: RunRecord, timeout: float | None
) -> Outcome:
    """Stop a run by a request to its driver's host or, if that fails for any reason, by signals."""
    timeout = timeout or STOP_PATIENCE * record.read().daemons.cluster.recovery_timeout
    try:
        async with selected.open() as run, asyncio.timeout(timeout):
            outcome = await _stop_detached(run)
            assert isinstance(run, SshRun)
            await run.confirm_end()
            return outcome
    except ParamserverError as error:
        echo(str(error))
    except TimeoutError:
        echo(f"run {selected.name} has not ended within {timeout:g} s")
    echo(f"stopping it by a signal; it is killed if that takes over {timeout:g} s (--timeout)")
    info = record.read()
    killed = await stop_by_signal(info, timeout)
    download = f"`paramserver runs download` of release {info.release}"
    if killed:
        return (
            "killed",
            f"was killed on {join_first(killed)}: {download} copies its last checkpoint",
        )
    return "ended", f"no longer trains: {download} copies it"


async def _stop_detached(run: DetachedRun) -> Outcome:
    """Stop a detached run, and wait until it has ended. That may need a new driver first."""
    echo(f"stopping run {run.name}")
    marker = read_marker(run.directory)
    with contextlib.ExitStack() as stack:
        lock = None
        if marker is not None and marker.run == run.name:
            lock = stack.enter_context(Download(run.name, run.directory))
        watcher = RunWatcher(run, None, lock, copies=False)
        watcher.outages = 2  # a takeover begins only after the first
        watcher.stop(REASON)
        await watcher.watch()
    return "ended", "has ended: `paramserver runs download` copies it"


async def _stop_on_cluster(
    selected: SelectedRun, target: ClusterTarget, runs: ClusterRuns
) -> Outcome:
    """Stop a cluster's run, whether it is detached, queued, or driven by its submitter."""
    run = selected.name
    records = runs.coordinator.records
    state, spec = await find(runs, run)
    if state is not None and not state.ended:
        return await _stop_detached(ClusterRun(run, selected.directory, runs, target))
    if spec is None:
        return "ended", "has already ended"
    if await _is_queued(records, run):
        text = "was taken out of the queue"
        await records.put_withdrawal(run, spec.attempt, f"run {run} {text} by {REASON}")
        return "dequeued", text
    if state is not None and state.tenure == spec.tenure:
        return "ended", "has already ended"  # its driver is about to withdraw it
    members = await runs.coordinator.members.read()
    if not any(member.id == spec.driver for member in members):
        return "stopping", f"has lost its driver, and ends within {spec.recovery_timeout:g} s"
    async with connect_operator(target, members) as operator:
        await operator.stop(REASON)
    return "stopping", "is stopping: the process that submitted it saves its model"


async def _is_queued(records: Records, run: str) -> bool:
    with contextlib.suppress(InvalidDocument):
        document = await records.map_document()
        return document is not None and read_map(document.value).queued(run) is not None
    return False
