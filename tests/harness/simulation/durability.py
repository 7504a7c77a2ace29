"""Simulates a durable table: clients push and checkpoint while shards, clusters and disks fail.

Each pusher adds one update to its own elements or rows, so a pull shows how many of its pushes each
slice has. After a rollback, that must be at least the number at the last acknowledged checkpoint.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any
from unittest import mock

import numpy as np
import numpy.typing as npt

from paramserver.base.identity import PeerId
from paramserver.checkpoint.log import MIN_KEPT
from paramserver.checkpoint.manifest import decode_manifest, slice_file_name
from paramserver.checkpoint.slices.files import decode
from paramserver.checkpoint.storage.directory import Content, Directory
from paramserver.client.connect import Client
from paramserver.client.sparse import SparseTableClient
from paramserver.client.table import TableClient
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.spec.rows import SparseOptimizer
from paramserver.config.spec.slicing import ITEMSIZE, MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer
from paramserver.errors import (
    NonFinite,
    NotReady,
    ParamserverError,
    RequestFailed,
    RolledBack,
    ShardFull,
    StorageFull,
)
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.tcp.liveness import idle_timeout_for
from paramserver.rpc.wire.handshake import Identity
from tests.harness.simulation.cluster import FIRST_INCARNATION, Cluster, Member
from tests.harness.simulation.loop import InvariantViolation, Process, SimulatedLoop
from tests.harness.simulation.network import Fabric, SimulatedNetwork
from tests.harness.simulation.trace import Trace

TABLE = "durable"
MACHINES = 5
HOST_PORT = 4000
TIMEOUT = 4.0
RECOVERY_TIMEOUT = 6.0
CLIENT_TIMEOUT = 30.0
SETTLE_TIMEOUT = 90.0
"""Virtual seconds after the last fault within which the table must work again."""
MAX_PUSHES = 20_000
RESET_EVERY = 10
"""Updates after which the momentum is zeroed, or it would converge and hide a stale state."""
ROWS_PER_SLICE = 16
ADAGRAD_RATE = 16.0
SMALL_PARTS = (
    ("paramserver.shard.rows.scan.CHUNK_BYTES", 64),
    ("paramserver.shard.rows.scan.MAX_INLINE_SORT", 0),
    ("paramserver.checkpoint.slices.files.FILE_BYTES", 128),
)
"""Limits under which a slice's few rows are stored in several files, while pushes go on."""
LARGE_MAP = (
    ("paramserver.cluster.layouts.MAX_INLINE_BYTES", 0),
    ("paramserver.cluster.map.MAX_PLAIN_TABLES", 0),
)
"""Limits under which the table's layout is kept outside the cluster map, and its entry in a page."""
FAULTS = ("kill_all", "restart", "shutdown", "kill_some", "freeze", "replace", "full_disk", "join")
CLEAN_FAULTS = {"kill_all", "restart", "shutdown", "full_disk"}
"""The faults that never delay a push to only some slices."""
REFUSALS = (1, 2, 60, 60)
"""The numbers of refused pushes, from which the fault "refuse" draws one."""
SLOW_PUSH_INTERVAL = 0.6
"""Virtual seconds between the pushes that follow the refused ones."""
CHECKPOINT_TIMEOUT = 25.0
"""Virtual seconds within which a checkpoint must end after pushes were refused.

The time is too short for the slow pushes that follow to make up for the refused ones.
"""
HUGE_SCALE = 2.0**60

Counts = npt.NDArray[np.int64]
Table = TableClient | SparseTableClient


class MemoryDirectory(Directory):
    """A storage in memory. While ``full``, it accepts only empty files."""

    location = identity = "memory"

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.full = False
        self.on_create: Callable[[str, bytes], None] = lambda *_: None

    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        if self.full and any(parts):
            raise StorageFull(f"cannot write {key}: No space left on device")
        self.files[key] = b"".join(parts)

    def create(self, key: str, content: bytes) -> bool:
        """See `Directory.create`."""
        if key in self.files:
            return False
        self.write(key, content)
        self.on_create(key, content)
        return True

    def read(self, key: str, limit: int, offset: int = 0) -> bytes | None:
        """See `Directory.read`."""
        return self.files[key][offset : offset + limit] if key in self.files else None

    def list(self, prefix: str) -> dict[str, int]:
        """See `Directory.list`."""
        return {
            k: len(v) for k, v in self.files.items() if not prefix or k.startswith(f"{prefix}/")
        }

    def delete(self, keys: Sequence[str]) -> None:
        """See `Directory.delete`."""
        for key in keys:
            self.files.pop(key, None)


@dataclass(frozen=True, slots=True)
class DurableScenario:
    """A cluster, a table and a series of faults.

    Attributes:
        mode: "bsp", "asp" with one pusher, or "shared": ASP with two.
        shards: The number of shards at the start.
        replicas: Replicas per slice.
        slices: Slices of the table.
        interval: ``cluster.checkpoint_interval``.
        disk: Maximum seconds per call to the storage.
        faults: Names from `FAULTS`, or "refuse", in order.
        sparse: Whether the table is sparse, with one weight per row.
        limits: Smaller values for some of the product's constants, by name.
    """

    mode: str
    shards: int
    replicas: int
    slices: int
    interval: float
    disk: float
    faults: tuple[str, ...]
    sparse: bool = False
    limits: tuple[tuple[str, int], ...] = ()

    @classmethod
    def generate(cls, seed: int, *, rows: bool = False) -> DurableScenario:
        """Return the scenario of a seed; with ``rows``, its table is sparse."""
        random = Random(seed)
        scenario = cls(
            random.choice(("bsp", "asp", "shared")),
            random.randint(1, 3),
            random.randint(1, 2),
            random.choice((1, 3, 4)),
            random.choice((0.3, 2.0, 600.0)),
            random.choice((0.002, 0.02, 0.1)),
            tuple(random.choices(FAULTS, k=random.randint(1, 3))),
            rows,
            SMALL_PARTS if rows and random.random() < 0.5 else (),
        )
        faults = [*scenario.faults]
        # A shard refuses a request as a whole, and a refused dense step stops its table for good.
        is_spread = scenario.slices > 1 and scenario.shards > 1
        if is_spread and (rows or scenario.mode != "bsp") and random.random() < 0.8:
            faults.insert(random.randint(0, len(faults)), "refuse")
        limits = scenario.limits + (LARGE_MAP if seed % 2 and not rows else ())
        return replace(scenario, faults=tuple(faults), limits=limits)


class DurableCluster:
    """Shards with a storage, a coordinator that is no shard, and a client on its own machine."""

    def __init__(self, loop: SimulatedLoop, trace: Trace, scenario: DurableScenario) -> None:
        self.loop = loop
        self.scenario = scenario
        self.storage = MemoryDirectory()
        self.cluster = cluster = Cluster(
            Fabric(loop, trace),
            [(True, False)] * MACHINES,
            timeout=TIMEOUT,
            recovery_timeout=RECOVERY_TIMEOUT,
            work=scenario.disk,
            replicas=scenario.replicas,
        )
        settings = {"checkpoint_interval": scenario.interval, "restore_delay": 1.0}
        config = cluster.config.cluster.model_copy(update=settings)
        cluster.config = cluster.config.model_copy(update={"cluster": config})
        cluster.storage = self.storage
        cluster.host_port = HOST_PORT
        cluster.disk = scenario.disk
        self.up: list[Member] = []
        me = PeerId("client", FIRST_INCARNATION)
        identity = Identity(config.name, *me, "client")
        self.process = Process("client")
        self._pool = ConnectionPool(
            SimulatedNetwork(cluster.fabric, self.process, identity, idle_timeout_for(TIMEOUT))
        )
        self._maps = RemoteMap(self._pool, [f"{config.host}:{HOST_PORT}"])
        self.client = Client(config.name, self._pool, self._maps, me, CLIENT_TIMEOUT)

    async def start(self) -> None:
        """Start the coordinator and the first shards, and wait for them."""
        self.cluster.host.start()
        await self.cluster.host.running()
        for member in self.start_shards(self.scenario.shards):
            await member.running()

    def start_shards(self, count: int) -> list[Member]:
        """Start up to ``count`` of the machines that are down."""
        down = [member for member in self.cluster.members if member not in self.up]
        started = self.loop.random.sample(down, min(count, len(down)))
        for member in started:
            member.start()
        self.up += started
        return started

    def kill(self, members: Sequence[Member], *, silently: bool = False) -> None:
        """Crash shards."""
        for member in [*members]:
            member.crash(silently=silently)
            self.up.remove(member)

    async def terminate(self, delays: Mapping[Member, float]) -> None:
        """Shut peers down as SIGTERM does, each after its delay in seconds."""

        async def run(member: Member) -> None:
            await asyncio.sleep(delays[member])
            await (await member.running()).drain()
            await member.leave()
            if member is not self.cluster.host:
                self.up.remove(member)

        contexts = [(member, member.process.context.copy()) for member in delays]
        await asyncio.gather(*(self.loop.create_task(run(m), context=c) for m, c in contexts))

    async def close(self) -> None:
        """Stop everything."""
        await self._maps.close()
        await self._pool.close()
        for member in (*self.cluster.members, self.cluster.host):
            if member.starts:
                await member.leave()


class _Clients:
    """Pushes, checkpoints, and checks each rollback.

    The counts are per element: ``floor`` is durable, ``acked`` acknowledged, and ``sent`` attempted.
    """

    def __init__(self, world: DurableCluster) -> None:
        self._world = world
        self._random = world.loop.random
        self._mode = world.scenario.mode
        self._sparse = world.scenario.sparse
        per_slice = ROWS_PER_SLICE if self._sparse else MIN_SLICE_BYTES // ITEMSIZE
        self._size = world.scenario.slices * per_slice
        self._pushers = 2 if self._mode == "shared" else 1
        self.floor, self.acked, self.sent = (np.zeros(self._size, np.int64) for _ in range(3))
        self.may_roll_back = False
        self.finishing = False
        self.healthy = asyncio.Event()
        """Set by each acknowledged push."""
        self.refusals = 0
        """The number of further pushes that are to be refused by some slices."""
        self.refused = asyncio.Event()
        """Set when the last of them has been refused."""
        self.interval: float | None = None
        """Seconds between pushes; by default it is random."""
        self._new_ids = itertools.count(self._size)
        # With momentum, the weights would be off if a restore lost the optimizer state.
        self._optimizer = Optimizer(
            name="momentum", learning_rate=1.0, momentum=0.5, reset_every=RESET_EVERY
        )
        self._weights = np.cumsum([0, *(2 - 0.5 ** (np.arange(MAX_PUSHES) % RESET_EVERY))])
        if self._mode == "shared":
            self._optimizer = Optimizer(learning_rate=1.0)
            self._weights = np.arange(MAX_PUSHES)
        if self._sparse:  # likewise with AdaGrad
            steps = ADAGRAD_RATE / np.sqrt(np.arange(1, MAX_PUSHES))
            self._weights = np.cumsum([0, *steps], dtype=np.float32)

    def check_commit(self, key: str, content: bytes) -> None:
        """Check every checkpoint as it is committed, since only a few are ever restored."""
        if not content or self._mode == "shared":
            return
        manifest = decode_manifest(content)
        violations = self._world.loop.violations
        updates = sorted({file.updates for file in manifest.slices})
        if self._mode == "bsp" and len(updates) > 1:
            violations.append(f"{key} mixes steps {updates}")
        folder = f"{key.partition('/log/')[0]}/{manifest.folder}"
        for index, file in enumerate(manifest.slices):
            stored = self._world.storage.files.get(f"{folder}/{slice_file_name(index, 0)}")
            if stored is not None and not self._sparse and (count := file.updates):
                tensors = decode(stored)
                weight = self._weights[count]
                found = tensors["weights"][0], abs(tensors["state.0"][0])
                # An update that is due to zero the momentum has done so even if it was refused.
                is_zeroed = count % RESET_EVERY == 0 and not found[1]
                momentum = 0.0 if is_zeroed else weight - self._weights[count - 1]
                if not np.allclose(found, (weight, momentum), 0, 0.001):
                    violations.append(f"{key} has weight and momentum {found} at update {count}")

    async def create(self) -> None:
        table = await self._open()
        await table.checkpoint()

    async def _open(self) -> Table:
        """Open the table as a script that starts over would, with initial weights at hand."""
        microbatches = 1 if self._mode == "bsp" else None
        if self._sparse:
            return await self._world.client.create_sparse_table(
                TABLE,
                dim=1,
                optimizer=SparseOptimizer(name="adagrad", learning_rate=ADAGRAD_RATE),
                init_scale=0.0,
                microbatches=microbatches,
                slices=self._world.scenario.slices,
                exist_ok=True,
            )
        return await self._world.client.create_table(
            TABLE,
            np.zeros(self._size, np.float32),
            optimizer=self._optimizer,
            microbatches=microbatches,
            min_slice_bytes=MIN_SLICE_BYTES,
            exist_ok=True,
        )

    async def run(self) -> None:
        """Use the table until ``finishing``; then check it, and drop it."""
        attempt = self._attempt()
        while True:
            try:
                table = await self._open()
                opened = self._attempt()
                counts = await self._pull(table)
                self._check(counts, rolled_back=opened != attempt)
                if opened != attempt:
                    self.floor = counts.copy()
                    self.acked = counts.copy()
                    self.sent = counts.copy()
                attempt = opened
                await self._use(table)
                self._check(await self._pull(table), rolled_back=False)
                await self._finish(table)
                return
            except (RolledBack, RequestFailed, NotReady) as error:
                self._world.cluster.record(f"the client starts over: {type(error).__name__}")

    def _attempt(self) -> int:
        return self._world.client._maps.view.map.tables[TABLE].attempt

    async def _pull(self, table: Table) -> Counts:
        if isinstance(table, SparseTableClient):
            weights = (await table.pull(np.arange(self._size)))[:, 0]
        else:
            weights = await table.pull()
        counts: Counts = np.searchsorted(self._weights, weights - 0.01)
        if not np.allclose(self._weights[counts], weights, rtol=0, atol=0.01):
            raise InvariantViolation(f"no number of pushes gives {np.unique(weights)}")
        return counts

    def _check(self, counts: Counts, *, rolled_back: bool) -> None:
        least = self.floor if rolled_back else self.acked
        if (counts < least).any() or (counts > self.sent).any():
            raise InvariantViolation(
                f"{'after' if rolled_back else 'without'} a rollback, the table has "
                f"{np.unique(counts)} pushes, not {np.unique(least)} to {np.unique(self.sent)}"
            )
        if rolled_back and not self.may_roll_back:
            raise InvariantViolation("the table was rolled back, although a replica survived")
        is_clean = self._mode == "asp" and CLEAN_FAULTS.issuperset(self._world.scenario.faults)
        if rolled_back and (self._mode == "bsp" or is_clean) and len(np.unique(counts)) > 1:
            raise InvariantViolation(f"the checkpoint mixes {np.unique(counts)} pushes")

    async def _use(self, table: Table) -> None:
        checkpoints = asyncio.create_task(self._checkpoint(table))
        tasks = [asyncio.create_task(self._push(table, lane)) for lane in range(self._pushers)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in (*tasks, checkpoints):
                task.cancel()
            await asyncio.gather(*tasks, checkpoints, return_exceptions=True)

    async def _push(self, table: Table, lane: int) -> None:
        ones = (np.arange(self._size) % self._pushers == lane).astype(np.int64)
        ids = np.flatnonzero(ones)
        gradient: tuple[Any, ...] = (ids, -ones[ids, np.newaxis]) if self._sparse else (-ones,)
        while not self.finishing:
            if self.refusals > 0:
                await self._push_refused(table, ones)
                continue
            if self._mode == "bsp":
                self.sent = self.acked + ones
                await table.push_microbatch(*gradient, step=int(self.acked[0]), microbatch=0)
            else:
                self.sent += ones
                await table.push(*gradient)
            self.acked += ones
            self.healthy.set()
            await asyncio.sleep(self.interval or self._random.choice((0.0, 0.0, 0.05, 0.3)))

    async def _push_refused(self, table: Table, ones: Counts) -> None:
        """Send a push that has new rows for a full shard, or that overflows in the last slice."""
        self.refusals -= 1
        self.sent = (self.acked if self._mode == "bsp" else self.sent) + ones
        if isinstance(table, TableClient):
            gradient = (-ones / HUGE_SCALE).astype(np.float32)
            gradient[-1] = np.finfo(np.float32).max
            with contextlib.suppress(NonFinite):  # the outcome in the other slices is unknown
                await table.push(gradient, scale=HUGE_SCALE)
        else:
            ids = np.append(np.flatnonzero(ones), [*itertools.islice(self._new_ids, 16)])
            gradients = np.full((len(ids), 1), -1.0)
            if self._mode == "bsp":
                await self._push_step_until_accepted(table, ids, gradients)
                self.acked += ones
            else:
                refused = np.zeros_like(ones)
                try:
                    await table.push(ids, gradients)
                except ShardFull as error:
                    refused = ones * np.isin(np.arange(self._size), error.detail["ids"])
                self.acked += ones - refused
        if self.refusals <= 0:
            self.refused.set()

    async def _push_step_until_accepted(
        self, table: SparseTableClient, ids: Counts, gradients: npt.NDArray[np.float64]
    ) -> None:
        while True:
            try:
                await table.push_microbatch(ids, gradients, step=int(self.acked[0]), microbatch=0)
                return
            except ShardFull:
                self.refusals = 0
                self.refused.set()
                await asyncio.sleep(SLOW_PUSH_INTERVAL)

    async def require_checkpoint(self) -> None:
        """Take a checkpoint, which must succeed in time."""
        table = await self._open()
        before = self.acked.copy()
        try:
            await asyncio.wait_for(table.checkpoint(), CHECKPOINT_TIMEOUT)
        except (TimeoutError, ParamserverError) as error:
            raise InvariantViolation(f"no checkpoint after refused pushes: {error!r}") from None
        self.floor = np.maximum(self.floor, before)

    async def _checkpoint(self, table: Table) -> None:
        while True:
            await asyncio.sleep(self._random.uniform(0, 1.5))
            before = self.acked.copy()
            with contextlib.suppress(ParamserverError):
                await table.checkpoint()
                self.floor = np.maximum(self.floor, before)

    async def _finish(self, table: Table) -> None:
        await table.checkpoint()
        files = self._world.storage.files
        manifests = [key for key, content in files.items() if "/log/" in key and content]
        if len(manifests) > MIN_KEPT:
            raise InvariantViolation(f"old checkpoints were not deleted: {manifests}")
        await self._world.client.drop_table(TABLE)


class _Faults:
    """The faults of `FAULTS`, as methods."""

    def __init__(self, world: DurableCluster, clients: _Clients) -> None:
        self._world = world
        self._clients = clients
        self._random = world.loop.random

    async def _pause(self, most: float) -> None:
        await asyncio.sleep(self._random.uniform(0, most))

    async def _start_some(self) -> None:
        for _ in range(self._random.randint(1, 3)):
            await self._pause(0.7)
            self._world.start_shards(1)

    async def kill_all(self) -> None:
        self._clients.may_roll_back = True
        self._world.kill(self._world.up, silently=self._random.random() < 0.2)
        await self._start_some()

    async def restart(self) -> None:
        """Kill the shards and the coordinator, which loses the cluster map."""
        self._clients.may_roll_back = True
        self._world.kill(self._world.up)
        self._world.cluster.host.crash(silently=False)
        await asyncio.sleep(0.5)
        self._world.cluster.host.start()
        await asyncio.sleep(0.1)
        await self._start_some()

    async def shutdown(self) -> None:
        """Shut the shards and mostly the coordinator down, which must lose no acknowledged push."""
        await self._settle()
        await self._shut_down()

    async def refuse(self) -> None:
        """Have some slices refuse pushes, and then take a checkpoint or shut down, or both."""
        world = self._world
        clients = self._clients
        await self._settle()
        primary = world.client._maps.view.map.chains_of(TABLE)[-1].members[0]
        memory = (await world.cluster.member(primary.name).running()).store.memory
        limit = memory.limit
        memory.limit = 0 if world.scenario.sparse else memory.limit
        clients.refused.clear()
        clients.refusals = self._random.choice(REFUSALS)
        clients.interval = SLOW_PUSH_INTERVAL
        await asyncio.wait_for(clients.refused.wait(), SETTLE_TIMEOUT)
        outcome = self._random.choice(("checkpoint", "shutdown", "both"))
        if outcome != "shutdown":
            context = world.process.context.copy()
            await world.loop.create_task(clients.require_checkpoint(), context=context)
        if outcome != "checkpoint":
            await self._shut_down()
        memory.limit = limit
        clients.interval = None

    async def _settle(self) -> None:
        """Wait until the storage has room, and the table has recovered from the earlier faults."""
        self._world.storage.full = False
        await asyncio.sleep(TIMEOUT)
        self._clients.healthy.clear()
        await asyncio.wait_for(self._clients.healthy.wait(), SETTLE_TIMEOUT)

    async def _shut_down(self) -> None:
        await self._pause(0.05)
        self._clients.may_roll_back = True
        host = self._world.cluster.host
        spread = self._random.choice((0.01, 0.05, 0.5, 5.0))
        peers = [*self._world.up, *([host] if self._random.random() < 0.7 else [])]
        await self._world.terminate({peer: self._random.uniform(0, spread) for peer in peers})
        await asyncio.sleep(0.1)
        self._clients.floor = self._clients.acked.copy()
        if host in peers:
            host.start()
            await asyncio.sleep(0.1)
        await self._start_some()

    async def kill_some(self) -> None:
        self._clients.may_roll_back = True
        up = self._world.up
        self._world.kill(self._random.sample(up, min(self._random.randint(1, 2), len(up))))
        await self._start_some()

    async def freeze(self) -> None:
        """Freeze a shard for less than the recovery timeout, which must cause no rollback."""
        process = self._random.choice(self._world.up).process
        self._world.loop.freeze(process)
        await self._pause(RECOVERY_TIMEOUT - 2)
        self._world.loop.thaw(process)
        await asyncio.sleep(2)

    async def replace(self) -> None:
        """Freeze all shards until others have restored the table; then let them go on writing."""
        self._clients.may_roll_back = True
        frozen = [member.process for member in self._world.up]
        for process in frozen:
            self._world.loop.freeze(process)
        self._world.start_shards(2)
        await asyncio.sleep(RECOVERY_TIMEOUT + self._random.uniform(2, 7))
        for process in frozen:
            self._world.loop.thaw(process)

    async def full_disk(self) -> None:
        self._world.storage.full = True

    async def join(self) -> None:
        self._world.start_shards(1)


@contextlib.contextmanager
def virtual_wall_clock(loop: SimulatedLoop) -> Iterator[None]:
    """Make `time.time` follow the loop, and be the same in all processes."""

    def now() -> float:
        return 1.8e9 + loop.time()

    with mock.patch.object(time, "time", now):
        yield


async def run_durable_scenario(
    scenario: DurableScenario, loop: SimulatedLoop, trace: Trace
) -> None:
    """Use a durable table through the scenario's faults, and shut down."""
    world = DurableCluster(loop, trace, scenario)
    clients = _Clients(world)
    faults = _Faults(world, clients)
    world.storage.on_create = clients.check_commit
    await world.start()
    await loop.create_task(clients.create(), context=world.process.context.copy())

    async def inject() -> None:
        for name in scenario.faults:
            await asyncio.sleep(loop.random.uniform(0, 3))
            world.cluster.record(f"fault: {name}")
            fault: Callable[[], Awaitable[None]] = getattr(faults, name)
            await fault()
        await asyncio.sleep(loop.random.uniform(1, 3))
        clients.healthy.clear()
        await asyncio.wait_for(clients.healthy.wait(), SETTLE_TIMEOUT)
        world.storage.full = False
        clients.finishing = True

    using = loop.create_task(clients.run(), context=world.process.context.copy())
    async with asyncio.timeout(SETTLE_TIMEOUT * (len(scenario.faults) + 2)):
        await asyncio.gather(using, inject())
    world.kill(world.up)
    await faults.restart()
    await asyncio.sleep(1)
    if tables := await world.client.tables():
        raise InvariantViolation(f"a dropped table came back: {tables}")
    if left := [key for key in world.storage.files if key.startswith("tables/")]:
        raise InvariantViolation(f"a dropped table left files: {left}")
    await world.close()
