"""Runs a peer in the foreground until a signal arrives or its launcher or coordinator is gone."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Coroutine
from functools import partial

from paramserver.base import PeerId, RootCauseTaskGroup, echo, local_address, run_loop
from paramserver.checkpoint import (
    NO_STORAGE,
    Directory,
    default_storage,
    open_directory,
    open_storage,
)
from paramserver.cli.options import PeerOptions, name_listen_in_errors, without_zookeeper
from paramserver.cli.signals import Signals
from paramserver.cluster import coordinator_hosts
from paramserver.config import (
    ClusterSecret,
    PeerConfig,
    StatusTokens,
    TlsConfig,
    is_loopback,
    join_address,
    parse_address,
    split_address,
    tunneled_host,
)
from paramserver.errors import NotReady
from paramserver.launch import LOOPBACK, BootstrapInfo, read_bootstrap_info, watch_lifeline
from paramserver.monitor import log_cluster_events, page_url
from paramserver.peer import Peer, watch_coordinator, watch_driver
from paramserver.remote import DriverHost, run_driver_process
from paramserver.rpc import is_local
from paramserver.training import CopyStore, Role
from paramserver_kernels.device.cache import user_directory
from paramserver_kernels.errors import NoWritableDirectory
from paramserver_kernels.factory import open_optimizer_device

log = logging.getLogger(__name__)


def run_in_foreground(
    config: PeerConfig,
    secret: ClusterSecret,
    options: PeerOptions,
    *,
    me: PeerId,
    shard: bool,
    role: Role | None = None,
    embedded: bool = False,
    on_ready: Callable[[str], None] | None = None,
) -> None:
    """Run a peer until it shuts down. If a signal caused the shutdown, exit by that signal.

    Args:
        config: The peer's configuration.
        secret: The cluster's shared secret.
        options: The command's options. A launcher overrides ``secret`` and ``options.join``.
        me: The peer's identity.
        shard: Whether the peer stores slices.
        role: An additional role, such as worker.
        embedded: Whether this peer hosts the coordinator.
        on_ready: Called with the peer's address once it has joined.

    Raises:
        TryAgain: The coordinator is unreachable and no run is active.
    """
    join = options.join
    lifeline = options.lifeline
    bootstrap = options.bootstrap
    info = read_bootstrap_info(lifeline) if lifeline is not None else None
    info = BootstrapInfo.read(bootstrap) if bootstrap is not None else info
    monitor = watch_coordinator if join is not None else None
    if info is not None:
        join = info.join
        secret = info.secret
        monitor = None
        # A launched cluster has its own secret, whatever this machine's environment says.
        cluster = config.cluster.model_copy(update={"tls": TlsConfig()})
        config = config.model_copy(update={"cluster": cluster})
        if info.remote:
            config = listening_toward(config, info.join)
            monitor = watch_driver
        if info.tunneled:
            config = behind_tunnel(config)
    # A launcher's cluster ends with its run, and must not take over a standing cluster's state.
    is_standing = info is None
    storing = default_storage(config.cluster) if embedded and is_standing else None
    with name_listen_in_errors(options.listen), storing or contextlib.nullcontext() as root:
        peer = Peer(
            without_zookeeper(config) if join is not None or embedded else config,
            me,
            secret,
            shard=shard,
            role=role,
            join=join,
            waits_for_coordinator=is_standing,
            open_optimizer_device=partial(
                open_optimizer_device, config.device.select, config.device.target_cpu
            ),
            storage=open_storage(config.cluster, root) if shard and is_standing else None,
            default_storage=root,
            adopts_storage=shard and is_standing and config.cluster.storage is None,
            state=_state_directory() if embedded else None,
        )
        peer.requests.add(CopyStore().serve(peer.files))
        # A token that `paramserver status --token` can print stays out of the log.
        tokens = None if secret or config.status.token_file else peer.status_tokens
        signals = run_loop(
            _serve(peer, secret, monitor, on_ready, tokens, lifeline=lifeline, embedded=embedded)
        )
    signals.reraise()


def _state_directory() -> Directory | None:
    """Return the folder for the IDs of the clusters that this user hosts, or None if there is none."""
    try:
        return open_directory(user_directory("state", "clusters"))
    except NoWritableDirectory as error:
        log.warning("the cluster's ID will not survive a restart of this peer: %s", error)
        return None


def listening_toward(config: PeerConfig, driver: str) -> PeerConfig:
    """Return a copy of ``config`` that listens on the network interface that reaches ``driver``."""
    try:
        host = local_address(split_address(driver)[0])
    except OSError as error:
        raise NotReady(
            f"cannot reach the driver at {driver}: {error.strerror}; set cluster.advertise to an "
            "address of the driver's machine that the peers can reach"
        ) from error
    return config.model_copy(update={"cluster": config.cluster.model_copy(update={"host": host})})


def reachable_from_cluster(
    config: PeerConfig, secret: ClusterSecret, join: str | None
) -> PeerConfig:
    """Return a copy of ``config`` that listens where the peers of a remote cluster can reach it.

    ``join`` is the coordinator's address, or None for the configured ZooKeeper. Nothing changes if the
    user has chosen an interface, or if the port would be open to anybody without the user's consent.
    """
    cluster = config.cluster
    if join is None:
        join = join_address(*parse_address(cluster.zookeeper.address or "").hosts[0])
    is_protected = secret or cluster.insecure or cluster.tls.enabled
    if is_protected and is_loopback(cluster.host) and not is_loopback(split_address(join)[0]):
        return listening_toward(config, join)
    return config


def behind_tunnel(config: PeerConfig) -> PeerConfig:
    """Return a copy of ``config`` for a worker that accepts no connections, as behind a tunnel."""
    keys = {"host": LOOPBACK, "advertise": tunneled_host(socket.gethostname())}
    cluster = config.cluster.model_copy(update=keys)
    return config.model_copy(update={"cluster": cluster})


async def _serve(
    peer: Peer,
    secret: ClusterSecret,
    monitor: Callable[[Peer], Coroutine[None, None, None]] | None,
    on_ready: Callable[[str], None] | None,
    printed_tokens: StatusTokens | None,
    *,
    lifeline: int | None,
    embedded: bool,
) -> Signals:
    """Run a peer until it is told to stop, and return the handler that recorded any signal.

    The peer stops on a signal, when its launcher closes the ``lifeline`` pipe, or when ``monitor``
    raises an error.
    """
    stop = asyncio.Event()
    startup = asyncio.timeout(None)
    starting = True

    def leave(reason: str) -> None:
        log.info("shutting down gracefully: %s", reason)
        if starting and not stop.is_set():  # the wait for the coordinator may be long
            startup.reschedule(0)
        stop.set()

    signals = Signals(leave)
    signals.install()

    def ready() -> None:
        roles = ", ".join(peer.roles) or "none"
        echo(
            f"peer {peer.me.name} of cluster {peer.config.cluster.name} listening on "
            f"{peer.address} (roles: {roles}), status page "
            f"{page_url(peer.status_address, printed_tokens)}"
        )
        if embedded:
            echo(
                f"others join with --join {peer.address}; this peer hosts the coordinator "
                "in place of ZooKeeper, so the cluster cannot run without it"
            )
        if peer.default_storage is not None:
            echo(
                f"tables are kept in {peer.default_storage} until they are dropped; "
                f"--set cluster.storage={NO_STORAGE} turns that off"
            )
        if on_ready is not None:
            on_ready(peer.address)
        if peer.config.cluster.insecure and not is_loopback(peer.config.cluster.host):
            echo(
                "warning: --insecure: any process that reaches this port can read and change the "
                "weights"
            )
        remote = not all(map(is_loopback, coordinator_hosts(peer.config.cluster, peer.join)))
        # With ZooKeeper, any peer may become the leader, to which the others connect.
        if remote and is_local(peer.address) and (peer.join is None or "shard" in peer.roles):
            echo(
                f"warning: peers on other machines cannot reach {peer.address}: use "
                "--listen 0.0.0.0:PORT"
            )

    host = None
    if peer.storage is not None and peer.default_storage is None:
        host = DriverHost(peer, peer.storage, partial(run_driver_process, peer, secret))
    async with RootCauseTaskGroup() as group, contextlib.AsyncExitStack() as stack:

        def start(work: Coroutine[None, None, None]) -> None:
            stack.callback(group.create_task(work).cancel)

        # The stack unwinds in reverse, so the lifeline is still watched if the shutdown hangs.
        if lifeline is not None:
            start(watch_lifeline(lifeline, lambda: leave("the launcher exited")))
        try:
            async with startup:
                await stack.enter_async_context(peer.running())
        except TimeoutError:
            if not startup.expired():
                raise
            return signals
        finally:
            starting = False
        ready()
        start(log_cluster_events(peer))
        if monitor is not None:
            start(monitor(peer))
        if host is not None:
            start(host.run())
        await stop.wait()
        if signals.received is not None:
            await peer.drain()
            if host is not None:
                await host.hand_over()
    return signals
