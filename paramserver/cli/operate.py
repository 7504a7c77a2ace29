"""The commands that control the active run: ``paramserver checkpoint`` and ``paramserver set``."""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from paramserver.base.loop import run_loop
from paramserver.base.wording import echo
from paramserver.cli.options import (
    ConfigFile,
    Join,
    LocalRun,
    Secret,
    Sets,
    ZooKeeper,
    check_single_cluster,
    load_peer,
)
from paramserver.config.secrets import read_secret
from paramserver.config.sections import ClusterConfig, TlsConfig
from paramserver.errors import NotReady, Rejected, RequestFailed, Unsupported, UserError
from paramserver.peer.launch.local_runs import find_local_run

if TYPE_CHECKING:
    from paramserver.client.operator import Operator

SETTINGS = "train.batch_size=N, train.learning_rate=RATE or workers.NAME.enabled=true|false"


def checkpoint(
    local: LocalRun = None,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Save a checkpoint of the active run now, and print its directory."""

    async def request() -> str:
        async with operator(local, join, zookeeper, secret_file, config, set_) as run:
            echo(f"run {run.run}")
            return await run.checkpoint(echo)

    print(run_loop(request()))


def set_value(
    assignment: Annotated[
        str,
        typer.Argument(metavar="KEY=VALUE", help=f"One of {SETTINGS}."),
    ],
    local: LocalRun = None,
    join: Join = None,
    zookeeper: ZooKeeper = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
) -> None:
    """Change the batch size or learning rate of the active run, or disable or enable a worker."""
    key, _, text = assignment.partition("=")
    value = _parse_setting(key, text)

    async def change() -> None:
        async with operator(local, join, zookeeper, secret_file, config, set_) as run:
            name, start = run.run, " starting with the next step or assignment"
            if isinstance(value, bool):
                await run.set_worker_enabled(key.partition(".")[2].rpartition(".")[0], value)
                start = ""
            elif isinstance(value, int):
                await run.set_batch_size(value)
            elif (step := await run.set_learning_rate(value)) is not None:
                start = f" starting with step {step}"
            echo(f"run {name}: {key} = {text}{start}")

    run_loop(change())


def _parse_setting(key: str, text: str) -> bool | int | float:
    """Return whether a worker is enabled, a batch size or a learning rate, depending on ``key``.

    Raises:
        UserError: The key cannot be set during a run, or the value is invalid.
    """
    from paramserver.config.spec.rates import MAX_RATE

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


class ClusterTarget(NamedTuple):
    """How to connect to a cluster: through the coordinator at ``join``, or ZooKeeper if None.

    ``run`` is the name of the cluster's run that the command is about, if one was given.
    """

    cluster: ClusterConfig
    secret: bytes
    join: str | None
    run: str | None = None


def resolve_cluster(
    local: str | None,
    join: str | None,
    zookeeper: str | None,
    secret_file: Path | None,
    config: Path | None,
    sets: list[str] | None,
) -> ClusterTarget:
    """Return the cluster that the command line options select; by default, the local run's.

    Raises:
        UserError: The options conflict, or several local runs match.
        NotReady: No cluster is specified and no local run matches.
    """
    check_single_cluster(join, zookeeper)
    flags: dict[str, object] = {
        "cluster.secret_file": secret_file,
        "cluster.zookeeper.address": zookeeper,
    }
    loaded = load_peer(config, sets, flags)
    cluster = loaded.config.cluster
    configured, local_run = cluster.zookeeper.address is not None, None
    if join is None and zookeeper is None and (local is not None or not configured):
        try:
            local_run = find_local_run(local)
        except NotReady:
            if not configured:
                raise
    if local_run is None:
        return ClusterTarget(cluster, read_secret(loaded.config, join), join, local)
    named = cluster.model_copy(update={"name": local_run.cluster, "tls": TlsConfig()})
    return ClusterTarget(named, bytes.fromhex(local_run.secret), local_run.address)


@contextlib.asynccontextmanager
async def operator(
    local: str | None,
    join: str | None,
    zookeeper: str | None,
    secret_file: Path | None,
    config: Path | None,
    sets: list[str] | None,
) -> AsyncIterator[Operator]:
    """Connect an `Operator` to the cluster that `resolve_cluster` selects."""
    from paramserver.client.operator import list_members

    target = resolve_cluster(local, join, zookeeper, secret_file, config, sets)
    if target.join is not None:
        addresses = [target.join]
    else:
        addresses = [one.address for one in await list_members(target.cluster, None, target.secret)]
    async with connect_operator(target, addresses) as client:
        yield client


@contextlib.asynccontextmanager
async def connect_operator(
    target: ClusterTarget, addresses: Sequence[str]
) -> AsyncIterator[Operator]:
    """Connect an `Operator` through the peers at ``addresses``.

    Raises:
        NotReady: A request failed or is unsupported.
        UserError: The cluster rejected a request.
    """
    from paramserver.client.connect import open_client
    from paramserver.client.operator import Operator

    cluster = target.cluster
    try:
        async with open_client(
            Operator,
            addresses,
            cluster=cluster.name,
            secret=target.secret,
            tls=cluster.tls,
            timeout=cluster.timeout,
        ) as client:
            client.selected = target.run
            yield client
    except (RequestFailed, Unsupported) as error:
        raise NotReady(str(error)) from error
    except Rejected as error:
        raise UserError(str(error)) from error
