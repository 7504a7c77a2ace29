"""Finds the running cluster that a command's options select, and sends requests to it."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from paramserver.base import echo, run_loop
from paramserver.cli.options import ClusterOptions
from paramserver.config import ClusterConfig, ClusterSecret, TlsConfig, read_secret
from paramserver.errors import NotReady, Rejected, RequestFailed, Unsupported, UserError
from paramserver.launch import find_local_run

if TYPE_CHECKING:
    from paramserver.client import Operator
    from paramserver.coordination import MemberInfo


class ClusterTarget(NamedTuple):
    """How to connect to a cluster: through the coordinator at ``join``, or ZooKeeper if None.

    ``run`` is the name of the cluster's run that the command is about, if one was given.
    """

    cluster: ClusterConfig
    secret: ClusterSecret
    join: str | None
    run: str | None = None


def resolve_cluster(options: ClusterOptions, run: str | None = None) -> ClusterTarget:
    """Return the cluster that the options select.

    If the options name no cluster, the result is the cluster of the local run called ``run``. Without
    ``run``, it is the cluster of the only local run.

    Raises:
        UserError: The options conflict, or several local runs match.
        NotReady: No cluster is specified and no local run matches.
    """
    config = options.load()
    configured = config.cluster.zookeeper.address is not None
    if options.join is None and options.zookeeper is None and (run is not None or not configured):
        try:
            local = find_local_run(run)
        except NotReady:
            if not configured:
                raise
        else:
            named = config.cluster.model_copy(update={"name": local.cluster, "tls": TlsConfig()})
            return ClusterTarget(named, local.read_secret(), local.address)
    return ClusterTarget(config.cluster, read_secret(config, options.join), options.join, run)


@contextlib.asynccontextmanager
async def connect_operator(
    target: ClusterTarget, members: Sequence[MemberInfo] | None = None
) -> AsyncIterator[Operator]:
    """Connect an `Operator` through ``members``; by default, ask the coordinator for them.

    Raises:
        NotReady: A request failed or is unsupported.
        UserError: The cluster rejected a request.
    """
    from paramserver.client import Operator, list_members, open_client

    cluster = target.cluster
    if members is None and target.join is None:
        members = await list_members(cluster, None, target.secret)
    addresses = [str(target.join)] if members is None else [one.address for one in members]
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


def run_operator[T](target: ClusterTarget, request: Callable[[Operator], Awaitable[T]]) -> T:
    """Connect to a cluster, call the async function ``request``, and return its result.

    ``request`` receives the `Operator` through which it can inspect and control the cluster.
    """

    async def connected() -> T:
        async with connect_operator(target) as operator:
            return await request(operator)

    return run_loop(connected())


def get_config(
    cluster: ClusterOptions,
    run: Annotated[
        str | None, typer.Argument(metavar="RUN", help="Run name. Omit it to list all runs.")
    ] = None,
) -> None:
    """Print a run's configuration, as stored in the coordinator, as JSON."""
    from paramserver.client import list_runs, read_run_config

    config, secret, join, _ = resolve_cluster(cluster, run)
    if run is not None:
        print(json.dumps(run_loop(read_run_config(config, join, secret, run)), indent=2))
    elif names := run_loop(list_runs(config, join, secret)):
        print(*names, sep="\n")
    else:
        echo(f"cluster {config.name} has no runs")
