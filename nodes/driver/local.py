"""A local cluster: peers as children of this process, which hosts the coordinator."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from pathlib import Path

from nodes.driver.local_peers import LocalPeers, loopback_of
from nodes.driver.task import RecipeTask
from paramserver.base.identity import new_identity
from paramserver.base.wording import echo
from paramserver.config.sections import ClusterConfig, PeerConfig, StatusConfig
from paramserver.errors import ParamserverError, TryAgain, error_class
from paramserver.launch.children import Child
from paramserver.launch.lifeline import BootstrapInfo
from paramserver.launch.presence import announced
from paramserver.launch.replacement import Replacer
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
    """Watches the children that a run needs; once it has begun, ``replacer`` replaces the dead."""

    def __init__(self, peers: LocalPeers, replacer: Replacer) -> None:
        self._children = peers.children
        self._workers = peers.workers
        self._replacer = replacer

    def __call__(self) -> bool:
        """Raise if the run cannot begin, or has no worker left, because children ended.

        A shard that is gone for good is left to the leader, whose error names the lost slices.
        """
        if self._replacer.begun:
            if self._workers <= self._replacer.gone.keys():
                raise failure_of([*self._replacer.gone.values()][-1])
            return False
        progressed = False
        for child in self._children.all:
            for text in child.told():
                echo(f"{child.name}: {text}")
                progressed = True
            if child.ended:
                raise failure_of(child)
        return progressed


def failure_of(child: Child) -> ParamserverError:
    """Return the error that a child ended with, from its last message and its exit code."""
    code = child.process.returncode
    words = [
        line for line in child.tail().splitlines() if line.startswith(("node:", "paramserver:"))
    ]
    text = words[-1].partition(": ")[2] if words else f"see {child.log}"
    kind = error_class(code) if code >= 0 else TryAgain  # below 0 is a signal
    return kind(f"{child.name} {child.how_it_ended}: {text}")


async def train_locally(
    plan: Plan[RecipeTask],
    result: Result,
    output: Path,
    listener: StateListener,
    on_driver: Callable[[Driver], None],
    page: RunPage,
    peers: LocalPeers,
) -> Result:
    """Run ``plan`` on peers of this machine, and end them all whatever happens.

    Peers that die after the run has begun are replaced.
    """
    recipe = plan.task.recipe
    cluster = recipe.cluster
    secret = secrets.token_bytes(32)
    own = PeerConfig(
        cluster=ClusterConfig(
            name=cluster.name,
            timeout=cluster.timeout,
            session_timeout=cluster.session_timeout,
            host=loopback_of(cluster),
        ),
        status=StatusConfig(host=recipe.status.host, port=recipe.status.port),
    )
    peer = Peer(own, new_identity("launcher"), secret, candidate=False)
    async with (
        peer.running(),
        page.attach(peer),
        peers.children as children,
        Replacer(children) as replacer,
    ):
        children.hand_over(BootstrapInfo(secret.hex(), peer.address))
        spec = plan.spec(
            workers=cluster.worker_count,
            min_workers=cluster.worker_count,
            min_shards=cluster.shard_count,
        )
        result.peers = len(children.all)

        def begin(driver: Driver) -> None:
            """Let an attempt begin without the peers that are gone for good."""
            gone = replacer.gone.keys()
            driver.require_peers(
                workers=max(len(peers.workers - gone), 1), shards=max(len(peers.shards - gone), 1)
            )
            on_driver(driver)

        def note(state: RunDocument) -> None:
            replacer.begin()
            listener(state)

        driver = Driver(plan, spec, peer, output, note, ChildMonitor(peers, replacer))
        restarts = (
            recipe.train.max_restarts
            if recipe.train.max_restarts is not None
            else DEFAULT_MAX_RESTARTS
        )
        try:
            with announced(plan.run, cluster.name, peer.address, secret):
                return await drive(driver, result, begin, restarts=restarts)
        finally:
            result.replaced_peers = replacer.replaced
