"""Simulates a versioned table: writers publish and readers pull, while they and the shards fail.

Every pull and every checkpoint must be one version, bit for bit. No number may name two versions, and
no call may return an older version than any call had returned before it began.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random

import numpy as np

from paramserver.base.identity import PeerId
from paramserver.checkpoint.manifest import decode_manifest, slice_file_name
from paramserver.checkpoint.slices.files import decode
from paramserver.client.connect import Client
from paramserver.client.table import TableClient
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.spec.slicing import ITEMSIZE, MIN_SLICE_BYTES
from paramserver.errors import Fenced
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.tcp.liveness import idle_timeout_for
from paramserver.rpc.wire.handshake import Identity
from paramserver.shard.messages import HoldStep, WriteVersion
from tests.harness.simulation.cluster import FIRST_INCARNATION
from tests.harness.simulation.durability import (
    CLIENT_TIMEOUT,
    SETTLE_TIMEOUT,
    TIMEOUT,
    DurableCluster,
    DurableScenario,
)
from tests.harness.simulation.faults import STALL
from tests.harness.simulation.loop import InvariantViolation, Process, SimulatedLoop
from tests.harness.simulation.network import SimulatedNetwork, Uplink
from tests.harness.simulation.trace import Trace
from tests.harness.versions import History, tag_of, tagged_weights

TABLE = "policy"
CLIENT_FAULTS = ("kill_writer", "freeze_writer", "interrupt_writer", "kill_reader", "lose_messages")
FAULTS = (*CLIENT_FAULTS, "join", "drain")
FAILOVERS = ("kill_shard", "kill_shard_and_writer", "isolate_shard")
"""The faults that need a second replica."""
SLOW_READER_DELAY = 0.02
"""The latency of the first reader's link, in seconds. A writer publishes twice in its round trip."""


@dataclass(frozen=True, slots=True)
class VersionedScenario:
    """A cluster, a table, and the names of some faults, which are methods of `_Faults`."""

    shards: int
    replicas: int
    slices: int
    readers: int
    faults: tuple[str, ...]

    @classmethod
    def generate(cls, seed: int) -> VersionedScenario:
        """Return the scenario of a seed."""
        random = Random(seed)
        replicas = random.choice((1, 2, 2, 2, 3))
        kinds = FAULTS + FAILOVERS * 2 if replicas > 1 else FAULTS
        faults = tuple(random.choices(kinds, k=random.randint(1, 3)))
        slices = random.choice((1, 3, 4, 4))
        return cls(random.randint(replicas, 3), replicas, slices, random.randint(2, 3), faults)


class Program:
    """A process that runs ``main`` with a client of its own. An error in it fails the simulation."""

    def __init__(
        self, world: DurableCluster, name: str, main: Callable[[Client], Awaitable[None]]
    ) -> None:
        self._world = world
        self.process = Process(name)
        self.task = world.loop.create_task(self._run(main), context=self.process.context.copy())

    async def _run(self, main: Callable[[Client], Awaitable[None]]) -> None:
        cluster = self._world.cluster
        me = PeerId(self.process.name, FIRST_INCARNATION)
        name = cluster.config.cluster.name
        identity = Identity(name, *me, "client")
        pool = ConnectionPool(
            SimulatedNetwork(cluster.fabric, self.process, identity, idle_timeout_for(TIMEOUT))
        )
        maps = RemoteMap(pool, [cluster.address])
        try:
            await main(Client(name, pool, maps, me, CLIENT_TIMEOUT))
        except Exception as error:
            self._world.loop.violations.append(f"{me.name}: {error!r}")
        finally:
            await maps.close()
            await pool.close()

    def kill(self) -> None:
        """End the process; it sends nothing more."""
        self._world.cluster.fabric.isolate(self.process, silently=False)
        self.task.cancel()


class _Clients:
    """The writers and the readers, none of whose calls may fail."""

    def __init__(self, world: DurableCluster, events: Counter[str]) -> None:
        self._world = world
        self._events = events
        self._random = world.loop.random
        self._size = world.scenario.slices * MIN_SLICE_BYTES // ITEMSIZE
        self._tags = itertools.count()
        self.history = History()
        self.writers: list[Program] = []
        self.readers: dict[str, Program] = {}
        self.programs: list[Program] = []
        self.seen: dict[str, int] = {}
        """The last version that each client has published or pulled."""
        self.publishing: asyncio.Task[int] | None = None
        self.pauses = (0.0, 0.0, 0.0, 0.3, 1.0)

    def start_writer(self) -> None:
        name = f"writer-{len(self.writers)}"
        self.writers.append(Program(self._world, name, lambda client: self._write(name, client)))
        self.programs.append(self.writers[-1])

    def start_reader(self, name: str) -> None:
        self.readers[name] = Program(self._world, name, lambda client: self._read(name, client))
        self.programs.append(self.readers[name])

    async def open(self, client: Client) -> TableClient:
        initial = tagged_weights(next(self._tags), self._size)
        return await client.create_table(
            TABLE, initial, versioned=True, min_slice_bytes=MIN_SLICE_BYTES, exist_ok=True
        )

    async def _write(self, name: str, client: Client) -> None:
        table = await self.open(client)
        while True:
            tag = next(self._tags)
            at_least = self.history.newest + 1
            weights = tagged_weights(tag, self._size)
            call = self.publishing = asyncio.create_task(table.publish(weights))
            try:
                number = await call
            except asyncio.CancelledError:
                if (task := asyncio.current_task()) and task.cancelling():
                    raise
                weights.fill(0)  # the call has ended, so its caller may reuse the array
                continue
            except Fenced:
                assert name != self.writers[-1].process.name, "the newest writer was fenced"
                self._events["fenced writers"] += 1
                return
            self.history.record(number, tag, at_least=at_least)
            self.seen[name] = number
            self._events["versions"] += 1
            await asyncio.sleep(self._random.choice(self.pauses))

    async def _read(self, name: str, client: Client) -> None:
        table = await client.open_table(TABLE)
        number = 0
        while True:
            at_least = self.history.newest
            if self._random.random() < 0.3:
                number, weights = await table.pull_version()
            else:
                timeout = self._random.choice((None, None, 0, 0.2))
                version = await table.wait_for_version(newer_than=number, timeout=timeout)
                if version is None:
                    assert at_least <= number, f"version {at_least} was not noticed"
                    continue
                at_least = max(at_least, number + 1)
                number, weights = version
            self.history.record(number, tag_of(weights), at_least=at_least)
            self.seen[name] = number
            self._events["pulls"] += 1
            await asyncio.sleep(self._random.choice((0.0, 0.3, 1.0)))

    def check_checkpoint(self, key: str, content: bytes) -> None:
        """Check each checkpoint as it is committed, like a pull."""
        if not content or "/log/" not in key:
            return
        manifest = decode_manifest(content)
        files = self._world.storage.files
        folder = f"{key.partition('/log/')[0]}/{manifest.folder}"
        names = [f"{folder}/{slice_file_name(index, 0)}" for index in range(len(manifest.slices))]
        try:
            (number,) = {file.updates for file in manifest.slices}
            weights = np.concatenate([decode(files[name])["weights"] for name in names])
            self.history.record(number, tag_of(weights), at_least=0)
        except (AssertionError, ValueError) as error:
            self._world.loop.violations.append(f"checkpoint {key}: {error}")
        self._events["checkpoints"] += 1

    async def make_progress(self) -> None:
        """Wait until the newest writer and every reader have had a further version."""
        names = [self.writers[-1].process.name, *self.readers]
        before = self.history.newest
        await until(lambda: all(self.seen.get(name, 0) > before for name in names), "a new version")


async def until(condition: Callable[[], bool], what: str) -> None:
    """Poll ``condition`` in virtual time, and fail if it stays false."""
    for _ in range(int(SETTLE_TIMEOUT * 10)):
        if condition():
            return
        await asyncio.sleep(0.1)
    raise InvariantViolation(f"waited in vain for {what}")


class _Faults:
    """The faults, each of which begins in the middle of a version."""

    def __init__(self, world: DurableCluster, clients: _Clients, events: Counter[str]) -> None:
        self._world = world
        self._clients = clients
        self._random = world.loop.random
        self._fabric = world.cluster.fabric
        self._events = events
        self._writing = asyncio.Event()
        self._fabric.request_hooks.append(self._on_request)

    def _on_request(self, request: object) -> None:
        self._events["holds"] += isinstance(request, HoldStep)
        if isinstance(request, WriteVersion):
            self._writing.set()

    async def inject(self, name: str) -> None:
        if name in FAILOVERS:
            await until(self._is_replicated, "a backup of every slice")
        self._writing.clear()
        await asyncio.wait_for(self._writing.wait(), SETTLE_TIMEOUT)
        await asyncio.sleep(self._random.uniform(0, 0.008))
        self._world.cluster.record(f"fault: {name}")
        await getattr(self, name)()

    def _is_replicated(self) -> bool:
        assert self._world.cluster.host.peer is not None
        alive = {member.peer.me for member in self._world.up if member.peer}
        chains = self._world.cluster.host.peer.view.map.chains_of(TABLE)
        return all(sum(member.id in alive for member in chain.members) > 1 for chain in chains)

    async def kill_writer(self) -> None:
        self._clients.writers[-1].kill()
        await asyncio.sleep(self._random.choice((0.0, 1.5)))
        self._clients.start_writer()

    async def freeze_writer(self) -> None:
        zombie = self._clients.writers[-1]
        self._world.loop.freeze(zombie.process)
        self._clients.start_writer()
        await asyncio.sleep(self._random.uniform(0, self._random.choice((0.06, 1.0))))
        self._world.loop.thaw(zombie.process)
        await until(zombie.task.done, "the replaced writer to be fenced")

    async def interrupt_writer(self) -> None:
        assert self._clients.publishing is not None
        self._clients.publishing.cancel()

    async def kill_reader(self) -> None:
        name = self._random.choice([*self._clients.readers])
        self._clients.readers[name].kill()
        self._clients.start_reader(name)

    async def lose_messages(self) -> None:
        self._fabric.lossy = 0.05
        await asyncio.sleep(1)
        self._fabric.lossy = 0.0

    async def join(self) -> None:
        self._world.start_shards(1)

    async def drain(self) -> None:
        leaving = self._random.choice(self._world.up)
        for member in self._world.start_shards(1):
            await member.running()
        await asyncio.sleep(0.5)
        await self._world.terminate({leaving: 0.0})

    async def kill_shard(self) -> None:
        """Kill a shard, whose last messages to its backups may not arrive."""
        victim = self._random.choice(self._world.up)
        stalled = {(victim.name, other.name) for other in self._world.up}
        self._fabric.silent |= stalled
        await asyncio.sleep(self._random.choice((0.0, STALL)))
        for direction in sorted(stalled):
            self._fabric.cut(*direction)
        self._fabric.silent -= stalled
        if self._is_replicated():
            self._world.kill([victim], silently=self._random.random() < 0.2)
            await asyncio.sleep(0.1)
            self._world.start_shards(1)

    async def kill_shard_and_writer(self) -> None:
        await asyncio.gather(self.kill_shard(), self.kill_writer())

    async def isolate_shard(self) -> None:
        """Cut a shard off from its peers, but not from the readers, and replace the writer."""
        cluster = self._world.cluster
        name = self._random.choice(self._world.up).name
        others = [peer.name for peer in (cluster.host, *cluster.members) if peer.name != name]
        directions = [pair for other in others for pair in ((name, other), (other, name))]
        self._fabric.silent.update(directions)
        await self.kill_writer()
        await self._clients.make_progress()
        for direction in directions:
            self._fabric.heal(direction)


async def run_versioned_scenario(
    scenario: VersionedScenario, loop: SimulatedLoop, trace: Trace, events: Counter[str]
) -> None:
    """Publish and pull through the scenario's faults, and end with a checkpoint."""
    shape = scenario.shards, scenario.replicas, scenario.slices
    world = DurableCluster(loop, trace, DurableScenario("bsp", *shape, 1.0, 0.002, ()))
    clients = _Clients(world, events)
    faults = _Faults(world, clients, events)
    world.storage.on_create = clients.check_checkpoint
    await world.start()
    world.cluster.fabric.slow = loop.random.choice((0.0, 0.02))
    world.cluster.fabric.uplinks.append(Uplink({"reader-0"}, SLOW_READER_DELAY, 1e9))
    clients.start_writer()
    await clients.make_progress()
    for index in range(scenario.readers):
        clients.start_reader(f"reader-{index}")
    for name in scenario.faults:
        await faults.inject(name)
        await clients.make_progress()
    await faults.inject("interrupt_writer")
    for program in clients.programs:
        program.kill()
    await asyncio.wait([program.task for program in clients.programs])

    async def check_last_version(client: Client) -> None:
        table = await client.open_table(TABLE)
        at_least = clients.history.newest
        number, weights = await table.pull_version()
        clients.history.record(number, tag_of(weights), at_least=at_least)
        await table.checkpoint()

    await Program(world, "last", check_last_version).task
    world.kill(world.up)
    await world.close()
