"""Reads a cluster's members, and the configuration of its runs, from its coordinator."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from paramserver.base import call_in_daemon_thread, new_identity, run_loop
from paramserver.config import (
    ClusterConfig,
    ClusterSecret,
    PeerConfig,
    check_join,
    load,
    merge_flags,
    read_secret,
)
from paramserver.coordination import Coordinator, MemberInfo, connect_observer, is_name
from paramserver.errors import NotReady, UserError
from paramserver.rpc import Identity, TcpNetwork


def get_run_config(
    run: str | None = None,
    *,
    zookeeper: str | None = None,
    join: str | None = None,
    secret_file: str | Path | None = None,
    **settings: Any,
) -> dict[str, Any]:
    """Return the configuration that a run's peers receive, as ``paramserver config get`` does.

    The cluster keeps the configuration only while the run is queued or in progress. For a run that
    has ended, use `Result.settings`.

    Args:
        run: The run's name. It may be omitted if the cluster has only one run.
        zookeeper: The ZooKeeper ensemble, as ``host:port,host:port/path``.
        join: Instead of ``zookeeper``, the ``host:port`` of the peer that hosts the coordinator.
        secret_file: The file with the cluster's secret, which only ``join`` needs.
        **settings: Keys of a peer's configuration, with ``__`` for the dot: ``cluster__name="lab"``.

    Returns:
        The run's specification as JSON values. Its key "recipe" has the complete recipe.

    Raises:
        UserError: An argument is invalid, or the cluster has no such run.
        NotReady: The cluster does not exist, or its coordinator is unreachable.
        AuthenticationFailed: The secret or the ZooKeeper credentials were rejected.

    Example:
        ```python
        paramserver.get_run_config(zookeeper="zk1:2181")["recipe"]["train"]["batch_size"]
        ```
    """
    keys = [(key.replace("__", "."), value) for key, value in settings.items()]
    flags = merge_flags([*cluster_flags(join, zookeeper, secret_file).items(), *keys])
    config = load(PeerConfig, flags=flags).config
    if join is None and config.cluster.zookeeper.address is None:
        raise UserError("paramserver.get_run_config: give zookeeper= or join=")
    secret = read_secret(config, join) if join is not None else b""
    # Use another thread, because the calling thread may already be running an event loop.
    reading = read_run_config(config.cluster, join, secret, run)
    return call_in_daemon_thread("read the run's configuration", lambda: run_loop(reading)).result()


def cluster_flags(
    join: str | None, zookeeper: str | None, secret_file: str | Path | None
) -> dict[str, object]:
    """Convert a Python caller's ``zookeeper`` and ``secret_file`` to overrides of the configuration.

    The result maps keys such as ``cluster.secret_file`` to the values that were given. ``join`` is only
    checked, because it is not part of the configuration.

    Raises:
        UserError: ``join`` is not an address, or is combined with ``zookeeper``.
    """
    if join is not None and zookeeper is not None:
        raise UserError("pass either join= or zookeeper=, not both")
    check_join(join)
    given = {"cluster.zookeeper.address": zookeeper, "cluster.secret_file": secret_file}
    return {key: str(value) for key, value in given.items() if value is not None}


async def list_members(
    cluster: ClusterConfig, join: str | None, secret: ClusterSecret
) -> list[MemberInfo]:
    """Return a cluster's members, as its coordinator knows them.

    Args:
        cluster: The cluster's configuration.
        join: The address of the embedded coordinator; if None, the configured ZooKeeper is used.
        secret: The cluster's secret.

    Raises:
        NotReady: The cluster has no members, or the coordinator is unreachable.
        AuthenticationFailed: The coordinator rejects the credentials.
    """
    async with observe(cluster, join, secret) as coordinator:
        members = await coordinator.members.read()
    if not members:
        raise NotReady(f"cluster {cluster.name} has no peers")
    return members


async def list_runs(cluster: ClusterConfig, join: str | None, secret: ClusterSecret) -> list[str]:
    """Return the names of a cluster's runs.

    The arguments and errors are those of `list_members`.
    """
    async with observe(cluster, join, secret) as coordinator:
        return await _names(coordinator)


async def read_run_config(
    cluster: ClusterConfig, join: str | None, secret: ClusterSecret, run: str | None
) -> dict[str, Any]:
    """Return the configuration of the run named ``run`` from a cluster's coordinator.

    If ``run`` is None, the cluster must have exactly one run.
    """
    async with observe(cluster, join, secret) as coordinator:
        names = await _names(coordinator)
        if run is None and len(names) == 1:
            (run,) = names
        config = await coordinator.records.get_config(run) if run and run in names else None
    if config is None:
        if run is not None:
            what = f"no run {run!r}"
        elif names:
            what = "several runs"
        else:
            what = "no run"
        available = ", ".join(names) or "none"
        raise UserError(f"cluster {cluster.name} has {what}; available: {available}")
    return config


def observe(
    cluster: ClusterConfig, join: str | None, secret: ClusterSecret
) -> AbstractAsyncContextManager[Coordinator]:
    """Connect to a cluster's coordinator as a client that does not become a member."""
    me = new_identity(None)
    identity = Identity(cluster.name, me.name, me.incarnation, "client")
    return connect_observer(cluster, join, TcpNetwork(identity, secret, cluster.tls))


async def _names(coordinator: Coordinator) -> list[str]:
    return sorted(filter(is_name, await coordinator.records.configs()))
