"""Train a recipe on child processes, with this process as the coordinator."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from pathlib import Path

from nodes.driver.local_peers import LocalPeers, loopback_host
from nodes.driver.task import RecipeTask
from paramserver.base.identity import new_identity
from paramserver.base.wording import echo
from paramserver.config.sections import ClusterConfig, PeerConfig, StatusConfig
from paramserver.errors import ParamserverError, TryAgain, error_class
from paramserver.launch.children import Child
from paramserver.launch.lifeline import BootstrapInfo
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
"""Restarts of a local run after lost slices, unless ``train.max_restarts`` is set."""


class ChildMonitor:
    """Detects child processes whose exit is fatal to a run; ``replacer`` restarts them once it runs."""

    def __init__(self, peers: LocalPeers, replacer: Supervisor) -> None:
        self._children = peers.children
        self._workers = peers.workers
        self._replacer = replacer

    def __call__(self) -> bool:
        """Print the children's startup messages, and return True if there were any.

        Raises:
            ParamserverError: A child exited before the run started, or no worker can be restarted.
                Lost
                shards are reported by the leader instead, which knows the lost slices.
        """
        if self._replacer.started:
            if self._workers <= self._replacer.gone.keys():
                raise error_from_child([*self._replacer.gone.values()][-1])
            return False
        progressed = False
        for child in self._children.all:
            for text in child.read_progress():
                echo(f"{child.name}: {text}")
                progressed = True
            if child.ended:
                raise error_from_child(child)
        return progressed


def error_from_child(child: Child) -> ParamserverError:
    """Return the error that a child exited with, from its last log line and its exit code."""
    code = child.process.returncode
    words = [
        line for line in child.tail().splitlines() if line.startswith(("node:", "paramserver:"))
    ]
    text = words[-1].partition(": ")[2] if words else f"see {child.log}"
    kind = error_class(code) if code >= 0 else TryAgain  # negative: killed by a signal
    return kind(f"{child.name} {child.exit_description}: {text}")


async def train_locally(
    plan: Plan[RecipeTask],
    result: Result,
    output: Path,
    listener: StateListener,
    on_driver: Callable[[Driver], None],
    page: RunPage,
    peers: LocalPeers,
) -> Result:
    """Drive a run on local peers, restart those that die, and terminate all of them at the end.

    The arguments are those of `nodes.driver.joined.train_on_cluster`; ``peers`` are already started.
    """
    recipe = plan.task.recipe
    cluster = recipe.cluster
    secret = secrets.token_bytes(32)
    own = PeerConfig(
        cluster=ClusterConfig(
            name=cluster.name,
            timeout=cluster.timeout,
            session_timeout=cluster.session_timeout,
            host=loopback_host(cluster),
        ),
        status=StatusConfig(host=recipe.status.host, port=recipe.status.port),
    )
    peer = Peer(own, new_identity("launcher"), secret, candidate=False)
    async with (
        peer.running(),
        page.attach(peer),
        peers.children as children,
        Supervisor(children) as replacer,
    ):
        children.send_bootstrap_info(BootstrapInfo(secret.hex(), peer.address))
        spec = plan.spec(
            workers=cluster.worker_count,
            min_workers=cluster.worker_count,
            min_shards=cluster.shard_count,
        )
        result.peers = len(children.all)

        def begin(driver: Driver) -> None:
            """Let an attempt start without the peers that were drained or could not be restarted."""
            members = peer.coordinator.members.current
            gone = replacer.gone.keys() | {name for name in members if members[name].leaving}
            driver.require_peers(
                workers=max(len(peers.workers - gone), 1), shards=max(len(peers.shards - gone), 1)
            )
            on_driver(driver)

        def on_state(state: RunDocument) -> None:
            replacer.start()
            listener(state)

        driver = Driver(plan, spec, peer, output, on_state, ChildMonitor(peers, replacer))
        restarts = (
            recipe.train.max_restarts
            if recipe.train.max_restarts is not None
            else DEFAULT_MAX_RESTARTS
        )
        try:
            with register_local_run(plan.run, cluster.name, peer.address, secret):
                return await drive(driver, result, begin, restarts=restarts)
        finally:
            result.replaced_peers = replacer.replaced
