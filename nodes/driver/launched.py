"""Train a recipe on peers that a launcher starts, with this process as the coordinator."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from pathlib import Path

from nodes.driver.peers import Peers, loopback_host
from nodes.driver.task import RecipeTask
from nodes.recipe.config import Recipe
from paramserver.base.identity import new_identity
from paramserver.config.address import is_loopback
from paramserver.config.sections import ClusterConfig, PeerConfig, StatusConfig
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import Launcher
from paramserver.launch.local_runs import register_local_run
from paramserver.launch.supervisor import Supervisor
from paramserver.peer.peer import Peer
from paramserver.training.driver.driver import Driver, StateListener
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.restarts import drive
from paramserver.training.events.run_page import RunPage
from paramserver.training.result import Result
from paramserver.wire.messages.run_document import RunDocument

DEFAULT_MAX_RESTARTS = 3
"""Restarts of a launched run after lost slices, unless ``train.max_restarts`` is set."""


def driver_config(recipe: Recipe, host: str) -> PeerConfig:
    """Return the configuration of the peer that hosts the coordinator.

    Args:
        recipe: The run's recipe. On an engine, its ``cluster.port`` and ``cluster.advertise`` apply.
        host: What `Launcher.connect` returned.
    """
    cluster = recipe.cluster
    own = ClusterConfig(
        name=cluster.name,
        timeout=cluster.timeout,
        session_timeout=cluster.session_timeout,
        host=loopback_host(cluster),
    )
    if recipe.launch.on != "local":
        if cluster.advertise is not None:  # it may be a NAT's address, which cannot be bound
            any_address = "::" if ":" in cluster.advertise else "0.0.0.0"
            host = cluster.advertise if is_loopback(cluster.advertise) else any_address
        # Not validated, which would ask for a secret file: the run generates its secret.
        keys = {"host": host, "port": cluster.port, "advertise": cluster.advertise}
        own = own.model_copy(update=keys)
    status = StatusConfig(host=recipe.status.host, port=recipe.status.port)
    return PeerConfig.model_construct(cluster=own, status=status)


async def train_on_launched_peers(
    plan: Plan[RecipeTask],
    result: Result,
    output: Path,
    listener: StateListener,
    on_driver: Callable[[Driver], None],
    page: RunPage,
    peers: Peers,
    launcher: Launcher,
    host: str,
) -> Result:
    """Start the peers, drive a run on them, restart those that die, and stop them all at the end.

    The first arguments are those of `nodes.driver.joined.train_on_cluster`. ``launcher`` runs the
    job of ``peers``, and is connected; ``host`` is what its `Launcher.connect` returned.
    """
    recipe = plan.task.recipe
    cluster, secret = recipe.cluster, secrets.token_bytes(32)
    peer = Peer(driver_config(recipe, host), new_identity("launcher"), secret, candidate=False)
    async with peer.running(), page.attach(peer):
        bootstrap = BootstrapInfo(secret.hex(), peer.address, remote=recipe.launch.on != "local")
        supervisor = Supervisor(
            launcher, peers.job, peers.workers, bootstrap, recovery_timeout=cluster.recovery_timeout
        )
        least = {"min_workers": cluster.worker_count, "min_shards": cluster.shard_count}
        spec = plan.spec(workers=cluster.worker_count, **least)
        if not spec.elastic_microbatches:  # leave a microbatch for each peer that may come
            spec = plan.spec(workers=len(peers.workers), **least)
        result.peers = len(peers.job.commands)

        def begin(driver: Driver) -> None:
            """Let an attempt start without the peers that were drained or could not be restarted."""
            members = peer.coordinator.members.current
            gone = supervisor.gone.keys() | {name for name in members if members[name].leaving}
            workers = min(max(len(peers.workers - gone), 1), cluster.worker_count)
            shards = min(max(len(peers.shards - gone), 1), cluster.shard_count)
            driver.require_peers(workers=workers, shards=shards)
            supervisor.needed = workers, shards
            on_driver(driver)
            page.waits_for = lambda: supervisor.waits_for or driver.waits_for()

        def on_state(state: RunDocument) -> None:
            supervisor.run_started, supervisor.needed = True, (1, 1)
            listener(state)

        restarts = recipe.train.max_restarts
        restarts = restarts if restarts is not None else DEFAULT_MAX_RESTARTS
        driver = Driver(plan, spec, peer, output, on_state, supervisor.check)
        try:
            with register_local_run(plan.run, cluster.name, peer.address, secret):
                async with supervisor.running():
                    return await drive(driver, result, begin, restarts=restarts)
        finally:
            result.replaced_peers = supervisor.replaced
