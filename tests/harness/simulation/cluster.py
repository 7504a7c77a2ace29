"""A simulated cluster of real peers that can start, crash and restart."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any

from paramserver.base.identity import new_identity
from paramserver.base.waiting import cancel_and_wait
from paramserver.checkpoint.storage.directory import Directory
from paramserver.config.secrets import StatusTokens
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.coordination.store.embedded import EmbeddedStore
from paramserver.coordination.store.interface import Op
from paramserver.coordination.store.messages import Transact
from paramserver.coordination.store.tree import Tree
from paramserver.errors import NoNode, ParamserverError
from paramserver.peer.peer import Peer
from paramserver.rpc.tcp.liveness import idle_timeout_for
from paramserver.rpc.wire.handshake import Identity
from paramserver.worker.role import WorkerRole
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.simulation.arithmetic import ArithmeticBackend
from tests.harness.simulation.loop import MAX_WORK, Process
from tests.harness.simulation.network import Fabric, SimulatedNetwork

FIRST_INCARNATION = 4 << 60
"""The incarnation of the clients that never restart."""
RESTART_DELAY = 0.5
"""Seconds before a peer that exited with an error is restarted, as by a supervisor."""


class StatusStub:
    """Replaces the status server, and exposes its callbacks to the test."""

    def __init__(
        self, status: Callable[[], Any], ready: Callable[[], tuple[str, str]], *_: object
    ) -> None:
        self.status = status
        self.ready = ready

    async def start(
        self, host: str, port: int, advertise: str | None = None, tokens: StatusTokens | None = None
    ) -> str:
        """Return an empty address, because nothing listens."""
        return ""

    async def close(self) -> None:
        """Do nothing."""


class Member:
    """A simulated machine and the successive incarnations of its peer."""

    def __init__(self, cluster: Cluster, name: str, *, shard: bool, worker: bool) -> None:
        self._cluster = cluster
        self.name = name
        self.shard = shard
        self.worker = worker
        self.candidate = shard or worker
        self.speed = 1
        """How many times faster than `Cluster.work` it computes."""
        self.process = Process(name)
        self.peer: Peer | None = None
        self.role: WorkerRole | None = None
        self.document: StatusStub | None = None
        self.starts = 0
        self.down = False
        """True from a crash until the next start."""
        self._tasks: list[asyncio.Task[object]] = []
        self._up = asyncio.Event()
        self._ended = asyncio.Event()

    def __repr__(self) -> str:
        return f"<Member {self.name}, start {self.starts}: {self.process}>"

    def new_process(self) -> Process:
        """Replace `process` with a new one, and return that."""
        self.process = self._cluster.context.run(Process, self.name)
        self.process.work = self._cluster.work / self.speed
        self.process.disk = self._cluster.disk
        return self.process

    def network(self, identity: Identity) -> SimulatedNetwork:
        """Return the network of the current process."""
        idle_timeout = idle_timeout_for(self._cluster.config.cluster.timeout)
        return SimulatedNetwork(self._cluster.fabric, self.process, identity, idle_timeout)

    def start(self) -> None:
        """Start the peer, and restart it whenever it exits with an error."""
        self.new_process()
        self._ended = asyncio.Event()
        self.down = False
        loop = self._cluster.fabric.loop
        supervisor = self._supervise(self._ended)
        self._tasks.append(loop.create_task(supervisor, context=self.process.context.copy()))

    async def _supervise(self, ended: asyncio.Event) -> None:
        while not ended.is_set():
            self.starts += 1
            try:
                async with self._create_peer().running() as peer:
                    self._up.set()
                    await self._serve(peer, ended)
            except ParamserverError as error:
                self._cluster.record(f"{self.name} ended: {type(error).__name__}")
                await asyncio.sleep(RESTART_DELAY)
            except Exception as error:
                message = "".join(traceback.format_exception(error)[-2:]).strip()
                self._cluster.fabric.loop.violations.append(f"{self.name} ended: {message}")
                return

    async def _serve(self, peer: Peer, ended: asyncio.Event) -> None:
        if self._cluster.service is None or not self.shard:
            await ended.wait()
            return
        async with asyncio.TaskGroup() as group:
            service = group.create_task(self._cluster.service(self, peer))
            await ended.wait()
            service.cancel()

    async def run_once(self, main: Callable[[Peer], Awaitable[None]]) -> str | None:
        """Run ``main`` as a process that joins the cluster; return how it failed, if it did.

        Cancellation kills the process.
        """

        async def run() -> str | None:
            self.starts += 1
            try:
                async with self._create_peer().running() as peer:
                    await main(peer)
            except ParamserverError as error:
                return str(error)
            return None

        task = self._cluster.fabric.loop.create_task(run(), context=self.process.context.copy())
        self._tasks.append(task)
        try:
            await asyncio.wait({task})
        finally:
            if not task.done():
                self.crash(silently=False)
                await cancel_and_wait(task)
        return "killed" if task.cancelled() else task.result()

    def _create_peer(self) -> Peer:
        cluster = self._cluster
        loop = cluster.fabric.loop
        me = new_identity(self.name)

        def show(*callbacks: Any) -> StatusStub:
            self.document = StatusStub(*callbacks)
            return self.document

        if self.worker:
            backend = ArithmeticBackend(max_subtree=(1, 2, 64)[sum(self.name.encode()) % 3])
            self.role = WorkerRole(backend)
        self.peer = Peer(
            cluster.config_of(self.name),
            me,
            b"",
            shard=self.shard,
            role=self.role,
            join=cluster.address if self is not cluster.host else None,
            candidate=self.candidate or self.shard,
            open_optimizer_device=partial(open_optimizer_device, "numpy") if self.shard else None,
            interfaces=lambda: cluster.fabric.interface_bytes(self.name),
            network=self.network(Identity(cluster.config.cluster.name, *me)),
            clock=loop.time,
            open_page=show,
            storage=cluster.storage if self.shard else None,
            state=cluster.state,
        )
        return self.peer

    async def running(self) -> Peer:
        """Return the peer once it has started for the first time."""
        await self._up.wait()
        assert self.peer is not None
        return self.peer

    async def leave(self) -> None:
        """Shut the peer down gracefully."""
        self._cluster.fabric.loop.thaw(self.process)
        self._ended.set()
        await asyncio.wait(self._tasks)

    async def terminate(self) -> None:
        """Drain the peer and shut it down, as after SIGTERM."""
        assert self.peer is not None
        loop = self._cluster.fabric.loop
        await loop.create_task(self.peer.drain(), context=self.process.context.copy())
        await self.leave()

    def crash(self, *, silently: bool) -> None:
        """Kill the peer; ``silently`` simulates a machine failure, which resets no connection."""
        self.down = True
        self._cluster.fabric.isolate(self.process, silently=silently)
        self._cluster.fabric.loop.thaw(self.process)
        # Its tasks are isolated from the network now, so they can clean up.
        self._ended.set()
        self._tasks[-1].cancel()


class Cluster:
    """A host peer that runs the coordinator and the driver, and the members that join it.

    Args:
        fabric: The simulated network.
        members: The (is shard, is worker) roles of each member.
        timeout: ``cluster.timeout`` in seconds.
        recovery_timeout: ``cluster.recovery_timeout`` in seconds.
        work: Maximum seconds per minibatch.
        replicas: Target number of replicas per slice.
        hosts: The host name of each member; by default all share one host.
        shard_memory: ``cluster.shard_memory`` in bytes; by default more than any simulation needs.
    """

    def __init__(
        self,
        fabric: Fabric,
        members: Sequence[tuple[bool, bool]],
        *,
        timeout: float,
        recovery_timeout: float,
        work: float,
        replicas: int,
        hosts: Sequence[str] = (),
        shard_memory: int | None = None,
    ) -> None:
        self.fabric = fabric
        self.context = copy_context()
        """The context variables that each new process inherits."""
        self.work = work
        self.disk = MAX_WORK
        """Maximum seconds per call to a disk."""
        config = ClusterConfig(
            timeout=timeout,
            recovery_timeout=recovery_timeout,
            replicas=replicas,
            shard_memory=shard_memory or 1 << 40,
        )
        config.model_fields_set.remove(
            "replicas"
        )  # as a default, it lets a run go down to one host
        self.config = PeerConfig(cluster=config)
        self.host = Member(self, "host", shard=False, worker=False)
        self.storage: Directory | None = None
        """The shards' ``cluster.storage``."""
        self.state: Directory | None = None
        """The disk on which the host remembers the cluster's ID."""
        self.service: Callable[[Member, Peer], Coroutine[None, None, None]] | None = None
        """Runs beside each shard's peer."""
        self.host_port = 0
        """A fixed port lets the host restart at the same address."""
        self.first_map = b""
        """The coordinator's first map."""
        self.members = [
            Member(self, f"peer-{index}", shard=shard, worker=worker)
            for index, (shard, worker) in enumerate(members)
        ]
        self.placement_groups: dict[str, str] = {}
        """The ``cluster.placement_group`` of the members that have one, by name."""
        self._hosts = {member.name: host for member, host in zip(self.members, hosts, strict=False)}

    def __repr__(self) -> str:
        return f"<Cluster of {self.members}>"

    @property
    def address(self) -> str:
        """The address of the host."""
        assert self.host.peer is not None
        return self.host.peer.address

    def config_of(self, name: str) -> PeerConfig:
        """Return a member's configuration, including its host name."""
        host = self._hosts.get(name, self.config.cluster.host)
        port = self.host_port if name == self.host.name else 0
        own = {"host": host, "port": port, "placement_group": self.placement_groups.get(name)}
        cluster = self.config.cluster.model_copy(update=own)
        return self.config.model_copy(update={"cluster": cluster})

    def record(self, event: str) -> None:
        """Add an event to the trace."""
        self.fabric.trace.add(self.fabric.loop.time(), event)

    def member(self, name: str) -> Member:
        """Return a member, or the host, by its name."""
        return next(member for member in (self.host, *self.members) if member.name == name)

    # Direct access to the coordination store

    @property
    def base(self) -> str:
        """The path prefix of the cluster's nodes in the coordination store."""
        return f"/{self.config.cluster.name}/{self.config.cluster.generation}"

    @property
    def tree(self) -> Tree:
        """The coordinator's tree."""
        assert self.host.peer is not None
        store = self.host.peer.coordinator._store
        assert isinstance(store, EmbeddedStore)
        return store.tree

    def write(self, op: Op) -> None:
        """Apply an operation to the tree immediately."""
        self.tree.multi(next(iter(self.tree.sessions)), [op])

    def writes_map(self, request: Transact) -> bool:
        """Return True if a transaction writes the cluster map."""
        return any(op.kind == "set" and op.path == f"{self.base}/map" for op in request.ops)

    def leader(self) -> tuple[str, int] | None:
        """Return the path and session of the oldest candidate, or None if there is none."""
        directory = f"{self.base}/election"
        try:
            queue = [name for name in self.tree.children(directory) if "-" in name]
        except NoNode:
            return None
        if not queue:
            return None
        path = f"{directory}/{min(queue, key=lambda name: name.rpartition('-')[2])}"
        return path, self.tree.get(path)[1].owner
