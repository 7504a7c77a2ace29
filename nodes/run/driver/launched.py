"""Train on peers that a launcher starts, with this process as the coordinator."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, cast

from nodes.run.driver.peers import Daemons, Launch, loopback_host, peer_config
from nodes.run.settings import RunSettings
from paramserver.base import echo, new_identity, pluralize
from paramserver.config import (
    ClusterConfig,
    ClusterSecret,
    PeerConfig,
    RunSpec,
    StatusConfig,
    is_loopback,
    read_secret,
)
from paramserver.errors import UserError
from paramserver.launch import BootstrapInfo, Supervisor, Verdict, register_local_run
from paramserver.monitor import RunPage
from paramserver.peer import Peer
from paramserver.remote.daemon.messages import DriverEndpoint
from paramserver.scheduler import RunDocument
from paramserver.training import BaseDriver, BasePlan, Result

if TYPE_CHECKING:
    from paramserver.launch import PeerSpec, SurveyedHost
    from paramserver.remote import DaemonLauncher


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
        elif advertised := cluster.advertise_host:  # it may be a NAT's, which cannot be bound
            any_address = "::" if ":" in advertised else "0.0.0.0"
            host = advertised if is_loopback(advertised) else any_address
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


@contextlib.asynccontextmanager
async def hosted_cluster(
    settings: RunSettings, run: str, daemons: Daemons, page: RunPage
) -> AsyncIterator[tuple[Peer, BootstrapInfo]]:
    """Like `new_cluster`, but for a driver on an SSH host. The host's daemon is told the address.

    The user's settings for listening describe another machine, so they do not apply. The status page
    needs a token even on loopback, because the host may have other users.
    """
    secret = secrets.token_bytes(32)
    status = StatusConfig(require_token=True)
    cluster = settings.cluster.model_copy(update={"port": 0, "advertise": None})
    settings = settings.model_copy(update={"cluster": cluster, "status": status})
    config = driver_config(settings, daemons.address)
    peer = Peer(config, new_identity("launcher"), secret, candidate=False)
    assert peer.status_tokens is not None
    token = peer.status_tokens()[0]
    async with peer.running(), page.attach(peer, prints_url=False):
        await daemons.on_endpoint(DriverEndpoint(peer.address, secret, peer.status_address, token))
        with register_local_run(run, cluster.name, peer.address, secret):
            yield peer, BootstrapInfo(secret, peer.address, remote=True)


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
        workers: The names of the workers. The set grows when a host joins.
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
        # In an existing cluster, the user may start further workers, and let the run wait for them.
        self._awaited = 1 if own else cluster.min_workers
        self._peers = launch.peers
        self._peer = peer
        job = launch.peers.job
        workers = launch.peers.workers
        timeout = cluster.recovery_timeout
        self.supervisor = Supervisor(
            launch.launcher, job, workers, bootstrap, recovery_timeout=timeout, review=review
        )
        self.supervisor.needed = (launch.peers.min_workers, launch.peers.min_shards)
        self._is_remote = bootstrap.remote
        self._fewest_shards = 1
        self._launcher = launch.launcher
        self._driver: BaseDriver | None = None
        self._shards = set(launch.peers.shards)
        self._outbound = set(launch.peers.outbound)
        self.workers = set(workers)

    @property
    def _unavailable(self) -> set[str]:
        """The peers that are leaving or absent, or that could not be restarted."""
        members = self._peer.coordinator.members.current
        leaving = {name for name in members if members[name].leaving}
        return leaving.union(self.supervisor.gone, self.supervisor.absent)

    @property
    def min_workers(self) -> int:
        """The number of workers that the run's start still waits for."""
        return min(max(len(self.workers - self._unavailable), 1), self._peers.min_workers)

    def preferred_to(self, worker: str) -> set[str]:
        """Return the workers that should be a script's main worker rather than ``worker``.

        A machine that accepts no connections is typically a laptop, and so the most likely to leave.
        """
        if worker not in self._outbound:
            return set()
        return self.workers - self._outbound - self._unavailable

    @contextlib.asynccontextmanager
    async def running(self, result: Result) -> AsyncIterator[None]:
        """Start the peers, supervise them inside the context, and then stop them."""
        result.peers = len(self._peers.job.commands)
        try:
            async with contextlib.AsyncExitStack() as stack:
                if self._peers.plan_host is not None:
                    launcher = cast("DaemonLauncher", self._launcher)
                    await stack.enter_async_context(launcher.serving(self._admit))
                    self._peer.requests.add(launcher.handlers)
                await stack.enter_async_context(self.supervisor.running())
                yield
        finally:
            result.replaced_peers = self.supervisor.replaced

    def _admit(self, host: SurveyedHost) -> Mapping[str, PeerSpec]:
        """Add the peers of a host that has joined the run, and return their specifications."""
        assert self._peers.plan_host is not None
        try:
            added = self._peers.plan_host(host)
        except UserError as error:
            echo(f"warning: {host.name} is left out: {error}")
            return {}
        echo(f"{host.name}: joining the run with {pluralize(len(added.workers), 'worker')}")
        self.workers |= added.workers
        self._outbound |= added.outbound
        self._shards |= added.job.commands.keys() - added.workers
        self.supervisor.add(added.job.commands, added.workers)
        assert added.job.hosts is not None
        return added.job.hosts.specs

    def check(self) -> bool:
        """Check the peers with `Supervisor.check`, and return its result.

        Before the run has started, this also stops the driver from waiting for hosts that are gone.
        """
        if self._driver and self._peers.plan_host and not self.supervisor.run_started:
            self.begin_attempt(self._driver)
        return self.supervisor.check()

    def spec(self, plan: BasePlan[RunSpec], microbatches: int | None = None) -> RunSpec:
        """Return the run's specification, which lets it start once enough of its peers have joined.

        ``microbatches`` is the number with which an earlier driver has started the run, if any.
        """
        least = max(self._peers.min_workers, self._awaited)
        build = partial(
            plan.spec, min_workers=least, min_shards=self._min_shards, microbatches=microbatches
        )
        spec = build(workers=least)
        if spec.elastic_microbatches:
            return spec
        # A fixed number of microbatches must leave one for each peer that may come.
        return build(workers=max(len(self._peers.workers), least))

    def begin_attempt(self, driver: BaseDriver) -> None:
        """Set how many workers and shards the driver waits for before it starts or restarts training.

        Peers that are leaving, absent or gone for good are not waited for. A restart waits
        for no remote peer either, because its host may be gone for good. Such a peer joins later.
        """
        self._driver = driver
        driver.expected_hosts = self._peers.shard_hosts
        self._fewest_shards = 0 if driver.spec.table is None else 1
        workers = self.min_workers
        available = len(self._shards - self._unavailable)
        shards = min(max(available, self._fewest_shards), self._min_shards)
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
