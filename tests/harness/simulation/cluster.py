"""The peers of a simulated cluster: real ones, that start, crash and start again."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from paramserver.base.identity import PeerId
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.coordination.store.embedded import EmbeddedStore
from paramserver.coordination.store.interface import Op
from paramserver.coordination.store.messages import Transact
from paramserver.coordination.store.tree import Tree
from paramserver.errors import NoNode, ParamserverError
from paramserver.peer.peer import Peer
from paramserver.training.worker.role import WorkerRole
from paramserver.transport.tcp.liveness import idle_timeout_for
from paramserver.wire.handshake import Identity
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.simulation.arithmetic import ArithmeticBackend
from tests.harness.simulation.loop import Process
from tests.harness.simulation.network import Fabric, SimulatedNetwork

FIRST_INCARNATION = 4 << 60
"""Beyond any that a system's clock gives, so that later ones count up from it."""
INCARNATIONS_A_LIFE = 1 << 20
STARTS_AGAIN = 0.5
"""Seconds after which a peer that ended by an error is started again, as a supervisor does."""


class Document:
    """Keeps a peer's status document at hand, in place of a page."""

    def __init__(
        self, status: Callable[[], dict[str, Any]], ready: Callable[[], tuple[str, str]]
    ) -> None:
        self.status = status
        self.ready = ready

    async def start(self, host: str, port: int, advertise: str | None = None) -> str:
        """Return no address: nobody visits it."""
        return ""

    async def close(self) -> None:
        """Do nothing."""


class Member:
    """One machine of the cluster, and the peer that runs there, in one life after the other."""

    def __init__(self, cluster: Cluster, name: str, *, shard: bool, worker: bool) -> None:
        self._cluster = cluster
        self.name = name
        self.shard = shard
        self.worker = worker
        self.process = Process(name)
        self.peer: Peer | None = None
        self.document: Document | None = None
        self.lives = 0
        self.down = False
        """True from a crash until the next start."""
        self._lives: list[asyncio.Task[None]] = []
        self._up = asyncio.Event()
        self._ended = asyncio.Event()

    def __repr__(self) -> str:
        return f"<Member {self.name}, life {self.lives}: {self.process}>"

    def start(self) -> None:
        """Start the machine's peer, and keep it started."""
        self.process = Process(self.name)
        self.process.work = self._cluster.work
        self._ended = asyncio.Event()
        self.down = False
        loop = self._cluster.fabric.loop
        living = self._live(self._ended)
        self._lives.append(loop.create_task(living, context=self.process.context.copy()))

    async def _live(self, ended: asyncio.Event) -> None:
        while not ended.is_set():
            self.lives += 1
            try:
                async with self._made().running():
                    self._up.set()
                    await ended.wait()
            except ParamserverError as error:
                self._cluster.note(f"{self.name} ended: {type(error).__name__}")
                await asyncio.sleep(STARTS_AGAIN)
            except Exception as error:
                found = "".join(traceback.format_exception(error)[-2:]).strip()
                self._cluster.fabric.loop.faults.append(f"{self.name} ended: {found}")
                return

    def _made(self) -> Peer:
        cluster, process = self._cluster, self.process
        loop = cluster.fabric.loop
        me = PeerId(self.name, FIRST_INCARNATION + self.lives * INCARNATIONS_A_LIFE)

        def show(
            status: Callable[[], dict[str, Any]], ready: Callable[[], tuple[str, str]]
        ) -> Document:
            self.document = Document(status, ready)
            return self.document

        leads = self.shard or self.worker
        self.peer = Peer(
            cluster.config_of(self.name),
            me,
            b"",
            shard=self.shard,
            role=WorkerRole(ArithmeticBackend()) if self.worker else None,
            join=cluster.address if leads else None,
            candidate=leads,
            open_optimizer_device=partial(open_optimizer_device, "numpy") if self.shard else None,
            network=SimulatedNetwork(
                cluster.fabric,
                process,
                Identity(cluster.config.cluster.name, *me),
                idle_timeout_for(cluster.config.cluster.timeout),
            ),
            clock=loop.time,
            open_page=show,
        )
        return self.peer

    async def running(self) -> Peer:
        """Return the peer once it has started for the first time."""
        await self._up.wait()
        assert self.peer is not None
        return self.peer

    async def leave(self) -> None:
        """End the peer in good order."""
        self._cluster.fabric.loop.thaw(self.process)
        self._ended.set()
        await asyncio.wait(self._lives)

    def crash(self, *, silently: bool) -> None:
        """End the peer at once; ``silently`` if its machine goes too, so that nobody is told."""
        self.down = True
        self._cluster.fabric.isolate(self.process, silently=silently)
        self._cluster.fabric.loop.thaw(self.process)
        # What is left of it reaches nobody any more, and may unwind.
        self._ended.set()
        self._lives[-1].cancel()


class Cluster:
    """A host, which holds the coordinator and drives runs, and the members that join it.

    ``members`` has (shard, worker) of each. A minibatch takes up to ``work`` seconds. Each slice is to
    have ``replicas`` copies. Members are on the machines that ``hosts`` names, or else on one.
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
    ) -> None:
        self.fabric = fabric
        self.work = work
        config = PeerConfig(
            cluster=ClusterConfig(timeout=timeout, recovery_timeout=recovery_timeout)
        )
        # What is read refuses more than one copy so far.
        cluster = config.cluster.model_copy(update={"replicas": replicas})
        self.config = config.model_copy(update={"cluster": cluster})
        self.host = Member(self, "host", shard=False, worker=False)
        self.first_map = b""
        """The coordinator's first map."""
        self.members = [
            Member(self, f"peer-{index}", shard=shard, worker=worker)
            for index, (shard, worker) in enumerate(members)
        ]
        self._hosts = {one.name: host for one, host in zip(self.members, hosts, strict=False)}

    def __repr__(self) -> str:
        return f"<Cluster of {self.members}>"

    @property
    def address(self) -> str:
        """The address of the host."""
        assert self.host.peer is not None
        return self.host.peer.address

    def config_of(self, name: str) -> PeerConfig:
        """Return a member's configuration, which names its machine."""
        if name not in self._hosts:
            return self.config
        cluster = self.config.cluster.model_copy(update={"host": self._hosts[name]})
        return self.config.model_copy(update={"cluster": cluster})

    def note(self, what: str) -> None:
        """Trace what happened to a member."""
        self.fabric.trace.add(self.fabric.loop.time(), what)

    def member(self, name: str) -> Member:
        """Return a member, or the host, by its name."""
        return next(one for one in (self.host, *self.members) if one.name == name)

    # The coordinator, behind every peer's back

    @property
    def base(self) -> str:
        """The path below which the cluster's documents are."""
        return f"/{self.config.cluster.name}/{self.config.cluster.generation}"

    @property
    def tree(self) -> Tree:
        """The coordinator's tree."""
        assert self.host.peer is not None
        store = self.host.peer.coordinator._store
        assert isinstance(store, EmbeddedStore)
        return store.tree

    def write(self, op: Op) -> None:
        """Change the tree, before anything else happens."""
        self.tree.multi(self.tree.sessions()[0], [op])

    def writes_map(self, asked: Transact) -> bool:
        """Return True if somebody asks to write the map."""
        return any(name == "set" and path == f"{self.base}/map" for name, path, *_ in asked.ops)

    def leading(self) -> tuple[str, int] | None:
        """Return the node of the oldest candidate and its session, None if nobody stands."""
        folder = f"{self.base}/election"
        try:
            queue = [name for name in self.tree.children(folder) if "-" in name]
        except NoNode:
            return None
        if not queue:
            return None
        path = f"{folder}/{min(queue, key=lambda name: name.rpartition('-')[2])}"
        return path, self.tree.get(path)[1].owner
