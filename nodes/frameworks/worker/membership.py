"""How a script's worker finds its cluster: through its launcher, its options, or a local run."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from nodes.frameworks.worker.restart import Restarter
from paramserver.base import PeerId, new_identity
from paramserver.cli import behind_tunnel, reachable_from_cluster, without_zookeeper
from paramserver.config import (
    ClusterSecret,
    PeerConfig,
    TlsConfig,
    read_secret,
)
from paramserver.launch import BootstrapInfo, find_local_run, read_bootstrap_info


class JoinSettings(NamedTuple):
    """The settings and credentials with which a worker joins its run.

    Attributes:
        config: Its peer's configuration.
        me: Its peer's identity.
        secret: The cluster's secret.
        join: The coordinator's address; None for the configured ZooKeeper.
        run: The run's name; None for any run of a script.
        lifeline: The file descriptor of the launcher's pipe, if any.
        by_hand: True if a user started the worker, and so may start its coordinator later.
    """

    config: PeerConfig
    me: PeerId
    secret: ClusterSecret
    join: str | None
    run: str | None = None
    lifeline: int | None = None
    by_hand: bool = False


def find_membership(
    config: PeerConfig,
    restarter: Restarter,
    name: str | None,
    join: str | None,
    run: str | None,
    lifeline: int | None,
    bootstrap: Path | None,
) -> JoinSettings:
    """Find the cluster and the run that the options of ``paramserver worker`` refer to.

    If a launcher started this worker, the function blocks until the launcher has sent the address.

    Raises:
        NotReady: No cluster is given and there is no such local run, or its machine is unreachable.
        UserError: The secret is invalid, or several local runs match.
    """
    me = new_identity(restarter.name or name, "worker")
    run = restarter.run or run
    if (info := restarter.bootstrap) is None:
        info = read_bootstrap_info(lifeline) if lifeline is not None else None
        info = BootstrapInfo.read(bootstrap) if bootstrap is not None else info
    restarter.name = me.name
    restarter.bootstrap = info
    zookeeper = config.cluster.zookeeper.address
    if info is not None and info.join:
        join = info.join
        secret = info.secret
        config = _in_cluster(config, config.cluster.name)
    elif join is not None or zookeeper is not None:
        secret = read_secret(config, join)
    else:
        local = find_local_run(run)
        join = local.address
        secret = local.read_secret()
        run = local.run
        config = _in_cluster(config, local.cluster)
    if join is not None:
        config = without_zookeeper(config)
    # The other peers must be able to reach this peer, because they probe it to notice its death.
    config = reachable_from_cluster(config, secret, join)
    if info is not None and info.tunneled:
        config = behind_tunnel(config)
    return JoinSettings(config, me, secret, join, run, lifeline, by_hand=info is None)


def _in_cluster(config: PeerConfig, name: str) -> PeerConfig:
    """Return a copy of ``config`` for joining the cluster ``name`` that a run started for itself.

    The TLS settings are cleared, because such a cluster authenticates its peers with a shared secret.
    """
    cluster = config.cluster.model_copy(update={"name": name, "tls": TlsConfig()})
    return config.model_copy(update={"cluster": cluster})
