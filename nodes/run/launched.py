"""Train on peers that a launcher starts, with this process as the coordinator."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import AsyncIterator, Callable
from functools import partial

from nodes.run.peers import Launch, loopback_host, peer_config
from nodes.run.settings import RunSettings
from paramserver.base import new_identity
from paramserver.config import (
    ClusterConfig,
    ClusterSecret,
    PeerConfig,
    RunSpec,
    is_loopback,
    read_secret,
)
from paramserver.monitor import RunPage
from paramserver.peer import BootstrapInfo, Peer, Supervisor, Verdict, register_local_run
from paramserver.scheduler import RunDocument
from paramserver.training import BaseDriver, BasePlan, Result


def driver_config(settings: RunSettings, host: str, *, shared: bool = False) -> PeerConfig:
    """Return the configuration of the peer that hosts the coordinator.

    Args:
        settings: The run's settings. On a cluster manager, ``cluster.port`` and ``cluster.advertise``
            apply.
        host: This machine's address as the peers see it, from `Launcher.connect`.
        shared: Listen on ``cluster.host`` and ``cluster.port`` even if the peers are local.
    """
    cluster = settings.cluster
    own = ClusterConfig(
        name=cluster.name,
        timeout=cluster.timeout,
        session_timeout=cluster.session_timeout,
        failure_timeout=cluster.failure_timeout,
        host=loopback_host(cluster),
    )
    if shared or settings.launch.on != "local":
        if shared and (settings.launch.on == "local" or not is_loopback(cluster.host)):
            host = cluster.host
        elif cluster.advertise is not None:  # it may be a NAT's address, which cannot be bound
            any_address = "::" if ":" in cluster.advertise else "0.0.0.0"
            host = cluster.advertise if is_loopback(cluster.advertise) else any_address
        # Not validated, which would ask for a secret file: the run generates its secret.
        keys = {"host": host, "port": cluster.port, "advertise": cluster.advertise}
        own = own.model_copy(update=keys)
    return PeerConfig.model_construct(cluster=own, status=settings.status)


@contextlib.asynccontextmanager
async def new_cluster(
    settings: RunSettings, run: str, host: str, page: RunPage, *, shared: bool = False
) -> AsyncIterator[tuple[Peer, BootstrapInfo]]:
    """Host the coordinator of a new cluster for one run.

    Yields the peer that hosts the coordinator, and the information that other peers need to join.

    Args:
        settings: The run's settings.
        run: The run's name, under which this user's commands find the cluster.
        host: This machine's address as the peers see it, from `Launcher.connect`.
        page: The run's status page.
        shared: Whether peers may also be started by hand. The cluster then has the configured
            address and secret, if there are any, instead of generated ones.
    """
    secret: ClusterSecret = secrets.token_bytes(32)
    if shared and (settings.cluster.secret_file is not None or settings.cluster.insecure):
        secret = read_secret(peer_config(settings), None)
    config = driver_config(settings, host, shared=shared)
    peer = Peer(config, new_identity("launcher"), secret, candidate=False)
    async with peer.running(), page.attach(peer):
        with register_local_run(run, settings.cluster.name, peer.address, secret):
            remote = settings.launch.on != "local"
            yield peer, BootstrapInfo(secret, peer.address, remote=remote)


class LaunchedPeers:
    """The peers that a run starts for itself.

    Args:
        cluster: The run's settings for the cluster.
        launch: The peers and their launcher.
        peer: The driver's running peer.
        bootstrap: What the peers need to join its cluster.
        review: Decides whether a peer that has exited is restarted; see `Supervisor`.
        own: False if the peers are workers that join an existing cluster, and use its shards.

    Attributes:
        supervisor: Restarts the peers that die.
    """

    def __init__(
        self,
        cluster: ClusterConfig,
        launch: Launch,
        peer: Peer,
        bootstrap: BootstrapInfo,
        review: Callable[[str], Verdict | None] | None = None,
        *,
        own: bool = True,
    ) -> None:
        self._min_shards = launch.peers.min_shards if own else 1
        self._min_workers, timeout = launch.peers.min_workers, cluster.recovery_timeout
        # In an existing cluster, the user may start further workers, and let the run wait for them.
        self._awaited = 1 if own else cluster.min_workers
        self._peers, self._peer = launch.peers, peer
        job, workers = launch.peers.job, launch.peers.workers
        self.supervisor = Supervisor(
            launch.launcher, job, workers, bootstrap, recovery_timeout=timeout, review=review
        )
        self.supervisor.needed = (launch.peers.min_workers, launch.peers.min_shards)
        self._is_remote = bootstrap.remote
        self._fewest_shards = 1

    @contextlib.asynccontextmanager
    async def running(self, result: Result) -> AsyncIterator[None]:
        """Start the peers, supervise them inside the context, and then stop them."""
        result.peers = len(self._peers.job.commands)
        try:
            async with self.supervisor.running():
                yield
        finally:
            result.replaced_peers = self.supervisor.replaced

    def spec(self, plan: BasePlan[RunSpec]) -> RunSpec:
        """Return the run's specification, which lets it start once enough of its peers have joined."""
        least = max(self._min_workers, self._awaited)
        build = partial(plan.spec, min_workers=least, min_shards=self._min_shards)
        spec = build(workers=least)
        # A fixed number of microbatches must leave one for each peer that may come.
        return (
            spec
            if spec.elastic_microbatches
            else build(workers=max(len(self._peers.workers), least))
        )

    def begin_attempt(self, driver: BaseDriver) -> None:
        """Set how many workers and shards the driver waits for before it starts or restarts training.

        Peers that are leaving, or that could not be restarted, are not waited for. A restart waits
        for no remote peer either, because its host may be gone for good. Such a peer joins later.
        """
        members, peers = self._peer.coordinator.members.current, self._peers
        gone = self.supervisor.gone.keys() | {name for name in members if members[name].leaving}
        self._fewest_shards = 0 if driver.spec.table is None else 1
        workers = min(max(len(peers.workers - gone), 1), self._min_workers)
        shards = min(max(len(peers.shards - gone), self._fewest_shards), self._min_shards)
        is_restart = self.supervisor.run_started
        if is_restart and self._is_remote:
            workers = 1
            shards = self._fewest_shards
        awaited = workers if is_restart else max(workers, self._awaited)
        driver.require_peers(workers=awaited, shards=shards)
        self.supervisor.needed = workers, shards

    def observe(self, state: RunDocument) -> None:
        """Tell the supervisor that the run has started, and now needs only one worker.

        It also needs one shard if it has a table. Call this whenever the driver receives the run's
        status. The content of ``state`` is not used.
        """
        self.supervisor.run_started = True
        self.supervisor.needed = (1, self._fewest_shards)
