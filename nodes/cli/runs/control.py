"""The commands that act on a run in progress: ``runs checkpoint``, ``set`` and ``stop``."""

from __future__ import annotations

import asyncio
import contextlib
import re
from pathlib import Path
from typing import Annotated, Literal

import typer

from nodes.cli.runs.selection import Found, Run, call, find, look_up, resolve_run
from paramserver.base import POLL_INTERVAL, echo
from paramserver.cli import (
    ClusterOptions,
    ClusterTarget,
    Json,
    connect_operator,
    print_result,
    run_operator,
)
from paramserver.client import Operator
from paramserver.cluster import Records, read_map
from paramserver.config import MAX_RATE
from paramserver.errors import BadVersion, InvalidDocument, TryAgain, UserError
from paramserver.training import ClusterRuns, discard

SETTINGS = "train.batch_size=N, train.learning_rate=RATE or workers.NAME.enabled=true|false"
Outcome = tuple[Literal["ended", "discarded", "dequeued", "stopping"], str]
"""What `stop` did to a run, as a word for ``--json`` and as text to print after the run's name."""


def checkpoint(cluster: ClusterOptions, run: Run = None, json_: Json = False) -> None:
    """Save a checkpoint of a run in progress now, and print its directory.

    Examples:
        paramserver runs checkpoint
        paramserver runs checkpoint NAME --join 127.0.0.1:7000
    """
    name, _, target = resolve_run(run, cluster, training=True)
    echo(f"run {name}")
    directory = run_operator(target, lambda operator: operator.checkpoint(echo))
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
    name, _, target = resolve_run(named[0] if named else None, cluster, training=True)

    async def change(operator: Operator) -> int | None:
        if isinstance(value, bool):
            await operator.set_worker_enabled(key.partition(".")[2].rpartition(".")[0], value)
        elif isinstance(value, int):
            await operator.set_batch_size(value)
        else:
            return await operator.set_learning_rate(value)
        return None

    step = run_operator(target, change)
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


def stop(cluster: ClusterOptions, run: Run = None, json_: Json = False) -> None:
    """Stop a run gracefully, so that its driver saves its model. A paused run is discarded.

    Examples:
        paramserver runs stop NAME --join 127.0.0.1:7000
    """
    name, _, target = resolve_run(run, cluster)

    async def request(runs: ClusterRuns) -> Outcome:
        found = await find(runs, name)
        if found.state is not None and not found.state.ended:
            await runs.stop(name)
            found = await _wait_for_stop(runs, name, found)
            if found.state is None or found.state.ended:
                kept = ": `paramserver runs download` copies it" if found.state is not None else ""
                return "ended", f"has ended{kept}"
        return await _stop_attached(runs, target, name, found)

    outcome, text = call(target, request)
    echo(f"run {name} {text}")
    print_result({"run": name, "outcome": outcome}, [], json_=json_)


async def _wait_for_stop(runs: ClusterRuns, run: str, found: Found) -> Found:
    """Wait until a run that the cluster stores has ended, after it was asked to stop.

    The wait also ends if the process that submitted the run turns out to be driving it. That process
    does not read stop requests from the storage, so the caller must stop it directly.
    """
    said = None
    while (state := found.state) and not state.ended:
        if state.needs_driver:
            notice = f"stopping run {run}: waiting for a shard to start its driver"
        else:
            notice = f"stopping run {run}; it stops even if you interrupt this command"
        if notice != said:
            said = notice
            echo(notice)
        await asyncio.sleep(POLL_INTERVAL)
        found = await look_up(runs, run)
    return found


async def _stop_attached(
    runs: ClusterRuns, target: ClusterTarget, run: str, found: Found
) -> Outcome:
    """Stop a run whose driver is the process that submitted it, and return what happened.

    A run that has no driver is discarded, and a queued run is taken out of the queue.
    """
    records, reason = runs.coordinator.records, "`paramserver runs stop`"
    state, document, spec, driven = found
    if document is None or spec is None:
        return "ended", "has already ended"
    if not driven:
        try:
            await discard(records, document, spec, f"run {run} was discarded by {reason}")
        except BadVersion:
            raise TryAgain(f"run {run} has just been picked up: repeat this command") from None
        return "discarded", "had no driver: discarded its state in the cluster"
    if await _is_queued(records, run):
        text = "was taken out of the queue"
        await records.put_withdrawal(run, spec.attempt, f"run {run} {text} by {reason}")
        return "dequeued", text
    if state is not None and state.ended and state.tenure == spec.tenure:
        return "ended", "has already ended"  # its driver is about to withdraw it
    async with connect_operator(target, await runs.coordinator.members.read()) as operator:
        await operator.stop(reason)
    return "stopping", "is stopping: the process that submitted it saves its model"


async def _is_queued(records: Records, run: str) -> bool:
    with contextlib.suppress(InvalidDocument):
        document = await records.map_document()
        return document is not None and read_map(document.value).queued(run) is not None
    return False
