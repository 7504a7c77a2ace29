"""Simulates a coordinator that loses its state, shards that return late, and a second cluster.

One client pushes to a table throughout. The coordinator restarts at a random moment, with or without
its disk, and each shard reaches it again at a moment of its own. Meanwhile a new shard may join, and a
new client may create a table of the same or another name. A shard of another cluster may arrive too,
with a table and a peer name that this cluster also has. In the end, no acknowledged push may be lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass
from random import Random
from typing import Any

import numpy as np

from paramserver.base.identity import PeerId
from paramserver.client.connect import Client
from paramserver.client.table import TableClient
from paramserver.cluster.chain import READ_LEASE_DURATION
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.spec.slicing import ITEMSIZE, MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer
from paramserver.errors import NotReady, RequestFailed
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.tcp.liveness import idle_timeout_for
from paramserver.rpc.wire.handshake import Identity
from tests.harness.simulation.cluster import FIRST_INCARNATION, Cluster, Member
from tests.harness.simulation.durability import MemoryDirectory
from tests.harness.simulation.loop import InvariantViolation, Process, SimulatedLoop
from tests.harness.simulation.network import Fabric, SimulatedNetwork
from tests.harness.simulation.trace import Trace

PORT = 4000
OTHER_PORT = 4100
TIMEOUT = 4.0
RECOVERY_TIMEOUT = 8.0
CLIENT_TIMEOUT = 20.0
SETTLE = 8.0
"""Virtual seconds after the last shard's return within which the cluster must be whole again."""
SIZE = 3 * MIN_SLICE_BYTES // ITEMSIZE
MACHINES = 6
NEW_VALUE = -1000.0
"""The value of each weight in the new client's table. Pushes count up from 0, and never give it."""
OTHER_VALUE = -7.0
"""The value of each weight in the other cluster's table."""


@dataclass(frozen=True, slots=True)
class Restart:
    """One loss of the coordinator's state.

    Attributes:
        before: What happens just before: nothing, "join" (a shard joins, so slices move), or "stale"
            (a shard is cut off and replaced, so its map gets old).
        latest: The most seconds after which a shard reaches the coordinator again.
        new_shard: True if a new shard joins the restarted coordinator.
        new_table: The name under which a new client creates a table there, if it does.
    """

    before: str
    latest: float
    new_shard: bool
    new_table: str | None


@dataclass(frozen=True, slots=True)
class LostStateScenario:
    """A cluster and its restarts.

    Attributes:
        shards: The number of shards at the start.
        replicas: Replicas per slice.
        durable: True if the shards have a storage.
        disk: True if the coordinator's disk remembers the cluster's ID.
        host_leads: False if only shards can be the leader, as with ZooKeeper.
        stray: True if a shard of another cluster arrives.
        restarts: The restarts, in order.
    """

    shards: int = 2
    replicas: int = 2
    durable: bool = False
    disk: bool = True
    host_leads: bool = True
    stray: bool = False
    restarts: tuple[Restart, ...] = ()

    @classmethod
    def generate(cls, seed: int) -> LostStateScenario:
        """Return the scenario of a seed."""
        random = Random(seed)
        restarts = tuple(
            Restart(
                random.choice(("", "join", "stale")),
                random.choice((0.0, 2.0, 2 * RECOVERY_TIMEOUT, 4 * RECOVERY_TIMEOUT)),
                random.random() < 0.8,
                random.choice((None, "t", "t", f"u{number}", f"u{number}")),
            )
            for number in range(random.choice((1, 1, 2)))
        )
        flags = (random.random() < rate for rate in (0.3, 0.6, 0.6, 0.3))
        durable, disk, host_leads, stray = flags
        shards = random.randint(1, 3)
        replicas = random.choice((1, 2, 2))
        return cls(shards, replicas, durable, disk, host_leads, stray, restarts)


class World:
    """A cluster whose coordinator can restart, with clients on machines of their own."""

    def __init__(self, fabric: Fabric, scenario: LostStateScenario, port: int = PORT) -> None:
        self.fabric = fabric
        self.loop = fabric.loop
        self.scenario = scenario
        self.cluster = cluster = Cluster(
            fabric,
            [(True, False)] * MACHINES,
            timeout=TIMEOUT,
            recovery_timeout=RECOVERY_TIMEOUT,
            work=0.01,
            replicas=scenario.replicas,
        )
        cluster.host_port = port
        cluster.host.candidate = scenario.host_leads
        cluster.storage = MemoryDirectory() if scenario.durable else None
        cluster.state = MemoryDirectory() if scenario.disk else None
        self.address = f"{cluster.config.cluster.host}:{port}"
        self.shards: list[Member] = []
        self._aliases: list[str] = []
        self._others: list[World] = []
        self._clients: dict[Client, Process] = {}

    async def start(self) -> None:
        """Start the coordinator and the first shards."""
        await self.start_host()
        for _ in range(self.scenario.shards):
            await self.add_shard().running()
        await asyncio.sleep(1.0)

    async def start_host(self) -> None:
        """Start the coordinator's peer, and wait until it listens."""
        self.cluster.host.start()
        await asyncio.sleep(0.1)
        self.fabric.listeners |= dict.fromkeys(self._aliases, self.fabric.listeners[self.address])

    def add_shard(self) -> Member:
        """Start a shard on a machine that has had none."""
        member = next(one for one in self.cluster.members if one not in self.shards)
        member.start()
        self.shards.append(member)
        return member

    async def add_stray(self) -> World:
        """Start another cluster with a table "t", and give its coordinator's address to this one."""
        other = World(self.fabric, LostStateScenario(shards=1, disk=False), OTHER_PORT)
        self._others.append(other)
        for member in (other.cluster.host, *other.cluster.members):
            member.starts = 1000  # the same names, but other processes
        await other.start()
        await other.create(other.connect("other client"), "t", OTHER_VALUE)
        await asyncio.sleep(0.5)
        other.cluster.host.crash(silently=False)
        await asyncio.sleep(0.5)
        self._aliases.append(other.address)
        if self.address in self.fabric.listeners:
            self.fabric.listeners[other.address] = self.fabric.listeners[self.address]
        return other

    def connect(self, name: str, address: str | None = None) -> Client:
        """Return a new client of the coordinator's peer, or of the peer at ``address``."""
        me = PeerId(name, FIRST_INCARNATION + len(self._clients))
        process = Process(name)
        identity = Identity(self.cluster.config.cluster.name, *me, "client")
        network = SimulatedNetwork(self.fabric, process, identity, idle_timeout_for(TIMEOUT))
        pool = ConnectionPool(network)
        maps = RemoteMap(pool, [address or self.address])
        client = Client(identity.cluster, pool, maps, me, CLIENT_TIMEOUT)
        self._clients[client] = process
        return client

    def run[T](self, client: Client, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run ``work`` in a client's process."""
        return self.loop.create_task(work, context=self._clients[client].context.copy())

    async def create(self, client: Client, name: str, value: float) -> TableClient:
        """Open a table as a script that starts over would, with initial weights at hand."""
        initial = np.full(SIZE, value, np.float32)
        sgd = Optimizer(learning_rate=1.0)
        creation = client.create_table(
            name, initial, optimizer=sgd, min_slice_bytes=MIN_SLICE_BYTES, exist_ok=True
        )
        return await self.run(client, creation)

    async def read(self, name: str, address: str | None = None) -> set[float]:
        """Return the values in a table, as a new client of `connect` gets them."""
        client = self.connect("reader", address)
        table = await self.run(client, client.open_table(name))
        return set((await self.run(client, table.pull())).tolist())

    def cut(self, name: str, others: Iterable[str]) -> list[tuple[str, str]]:
        """Partition one process from others, and return the directions to `heal`."""
        directions = [pair for other in others for pair in ((name, other), (other, name))]
        self.fabric.silent.update(directions)
        return directions

    def heal(self, directions: Iterable[tuple[str, str]]) -> None:
        """End a partition."""
        for direction in directions:
            self.fabric.heal(direction)

    @property
    def map(self) -> ClusterMap:
        """The map of the coordinator's peer."""
        assert self.cluster.host.peer is not None
        return self.cluster.host.peer.view.map

    def problems(self) -> dict[str, list[str]]:
        """Return the messages of the problems that the coordinator's peer reports, by kind."""
        assert self.cluster.host.peer is not None
        problems: dict[str, list[str]] = {}
        for problem in self.cluster.host.peer.health.problems():
            problems.setdefault(problem["kind"], []).append(problem["message"])
        return problems

    async def close(self) -> None:
        """Stop everything."""
        for other in self._others:
            await other.close()
        for client in self._clients:
            await client._maps.close()
            await client._pool.close()
        for member in (*self.shards, self.cluster.host):
            await member.leave()


def address_of(member: Member) -> str:
    """Return the address of a running member."""
    assert member.peer is not None
    return member.peer.address


class _Trial:
    """The faults of a scenario, and the checks of what must survive them."""

    def __init__(self, world: World, events: Counter[str]) -> None:
        self._world = world
        self._events = events
        self._random = world.loop.random
        self._client = world.connect("client")
        self._acked = self._sent = 0
        self._created: list[str] = []
        self._finishing = False

    async def run(self) -> None:
        world = self._world
        scenario = self._world.scenario
        table = await world.create(self._client, "t", 0.0)
        await asyncio.sleep(0.2)
        original = world.map
        # A coordinator without a disk cannot tell a stray shard from one of its own late ones.
        stray = await world.add_stray() if scenario.stray and scenario.disk else None
        pushing = world.run(self._client, self._push(table))
        diverged: list[Member] = []
        for restart in scenario.restarts:
            old = await self._restart(restart)
            if self._has_diverged(original, restart):
                diverged = old
                break
        if scenario.stray and stray is None:
            stray = await world.add_stray()
            await asyncio.sleep(SETTLE)
        self._finishing = True
        await pushing
        self._check(set((await world.run(self._client, table.pull())).tolist()), "its client")
        if not diverged:
            self._check(await world.read("t"), "a new client")
        for name in self._created:
            if (found := await world.read(name)) != {NEW_VALUE}:
                raise InvariantViolation(f"the new table {name} has {found}")
        await self._check_refusals(diverged, stray)

    async def _push(self, table: TableClient) -> None:
        while not self._finishing:
            self._sent += 1
            with contextlib.suppress(RequestFailed, NotReady):
                await table.push(np.full(SIZE, -1.0, np.float32))
                self._acked += 1
            await asyncio.sleep(self._random.uniform(0.0, 1.5))

    def _check(self, values: set[float], who: str, acked: int | None = None) -> None:
        acked = self._acked if acked is None else acked
        if not all(acked <= value <= self._sent for value in values):
            raise InvariantViolation(f"{who} reads {values}, not {acked} to {self._sent} pushes")

    async def _restart(self, restart: Restart) -> list[Member]:
        """Restart the coordinator, let the shards return, and return those that outlived it."""
        world = self._world
        random = self._random
        stale = []
        await asyncio.sleep(random.uniform(0.0, 2.0))
        if restart.before == "join" and len(world.shards) < MACHINES - 2:
            await world.add_shard().running()
            await asyncio.sleep(random.choice((0.02, 0.1, 1.5)) * random.random())
        elif restart.before == "stale" and min(len(world.shards), world.scenario.replicas) > 1:
            names = (member.name for member in (world.cluster.host, *world.shards))
            victim = random.choice(world.shards).name
            stale = world.cut(victim, (name for name in names if name != victim))
            await asyncio.sleep(random.uniform(1.0, 2 * TIMEOUT))
        old = [*world.shards]
        new = [member.name for member in world.cluster.members if member not in old]
        cuts = [world.cut(member.name, ["host", "new client", *new]) for member in old]
        world.cluster.record("fault: the coordinator restarts")
        world.cluster.host.crash(silently=False)
        await asyncio.sleep(random.uniform(0.1, 1.0))
        world.heal(pair for pair in stale if "host" not in pair)
        await world.start_host()
        if restart.new_shard:
            world.add_shard()
        delays = [random.uniform(0.0, restart.latest) for _ in old]
        if len({member.peer.view.map.version for member in old if member.peer}) > 1:
            # The leader gives up on a replica after the recovery timeout, and may then use an old map.
            delays = [min(delay, min(delays) + TIMEOUT) for delay in delays]
            self._events["restarts with different maps"] += 1
        for delay, cut in zip(delays, cuts, strict=True):
            world.loop.call_later(delay, world.heal, cut)
        await asyncio.gather(self._use(restart.new_table), asyncio.sleep(max(delays)))
        await asyncio.sleep(SETTLE)
        return old

    async def _use(self, name: str | None) -> None:
        """Create a table through the restarted coordinator, or read the old one if it is back."""
        if name is None:
            return
        world = self._world
        client = self._world.connect("new client")
        await asyncio.sleep(self._random.uniform(0.0, 5.0))
        with contextlib.suppress(RequestFailed, NotReady):
            table = await world.create(client, name, NEW_VALUE)
            acked = self._acked
            await asyncio.sleep(READ_LEASE_DURATION)  # for which a deposed primary may serve reads
            values = set((await world.run(client, table.pull())).tolist())
            if values == {NEW_VALUE}:
                self._created.append(name)
            else:
                self._check(values, "a client of the restarted coordinator", acked)

    def _has_diverged(self, original: ClusterMap, restart: Restart) -> bool:
        """Return True if the cluster went on without the old table, which must have had a reason."""
        scenario = self._world.scenario
        current = self._world.map
        entry = current.tables.get("t")
        if entry is not None and entry.attempt == original.tables["t"].attempt:
            self._events["merges" if restart.new_table in self._created else "recoveries"] += 1
            return False
        is_new = current.cluster_id != original.cluster_id
        has_reason = restart.new_table == "t" or (restart.new_table and not scenario.disk)
        if scenario.durable or not has_reason or (is_new and scenario.disk):
            raise InvariantViolation(f"the cluster has lost table t, and has {[*current.tables]}")
        self._events["second clusters" if is_new else "conflicts"] += 1
        self._created = [name for name in self._created if name == restart.new_table]
        return True

    async def _check_refusals(self, diverged: list[Member], stray: World | None) -> None:
        """Check that health names exactly the shards with another history, and that they serve it."""
        world = self._world
        replicas = {
            one.name for chain in self._client._maps.view.map.chains for one in chain.members
        }
        holders = [member for member in diverged if member.name in replicas]
        refused = world.problems().get("peer_refused", [])
        for member in itertools.chain(holders, stray.shards if stray else ()):
            if not any(f"{member.name} at {address_of(member)} is" in text for text in refused):
                raise InvariantViolation(f"health does not name {member.name}: {refused}")
        if not diverged and len(refused) > bool(stray):
            raise InvariantViolation(f"a shard was refused without a reason: {refused}")
        if stray is not None:
            self._events["stray shards"] += 1
            if (found := await world.read("t", address_of(stray.shards[0]))) != {OTHER_VALUE}:
                raise InvariantViolation(f"the stray shard's table has {found}")


async def run_lost_state_scenario(
    scenario: LostStateScenario, loop: SimulatedLoop, trace: Trace, events: Counter[str]
) -> None:
    """Use a table through the scenario's restarts, and shut down."""
    world = World(Fabric(loop, trace), scenario)
    await world.start()
    await _Trial(world, events).run()
    await world.close()
