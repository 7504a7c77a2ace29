"""Simulates a library's sparse table whose rows are pushed, set, deleted and scanned under faults.

One writer applies each update to a `Model` too, so the rows after every update are known bit for bit.
AdaGrad's steps reveal the optimizer state, and admission and expiry reveal the counters and the ages.
A reader scans meanwhile, and must see each id as it was at some moment of its scan.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from random import Random

import numpy as np

from paramserver.client.rows import RowCursor
from paramserver.client.sparse import SparseTableClient
from paramserver.config.spec.rows import SparseOptimizer
from tests.harness.simulation.durability import SETTLE_TIMEOUT, DurableCluster, DurableScenario
from tests.harness.simulation.faults import STALL, Fault, inject
from tests.harness.simulation.loop import InvariantViolation, SimulatedLoop
from tests.harness.simulation.replicas import ReplicaChecker
from tests.harness.simulation.rows import IDS, draw_limits
from tests.harness.simulation.trace import Trace

TABLE = "edited"
SHARDS = 3
REPLICAS = 2
VOCABULARY = 40
FAULTS = ("crash", "crash", "join", "drain", "lossy", "freeze", "cut", "partition")

Rows = dict[int, float]


@dataclass(frozen=True, slots=True)
class RowEditScenario:
    """A sparse table, and a series of faults that each leave a replica of every slice.

    Attributes:
        slices: Slices of the table.
        admit_after: See `RowsSpec`.
        expire_after: See `RowsSpec`.
        faults: Names from `FAULTS`, in order.
        restores: Whether the table is checkpointed at the end, and restored on new shards.
        limits: Smaller values for some of the product's constants, by name.
    """

    slices: int
    admit_after: int
    expire_after: int | None
    faults: tuple[str, ...]
    restores: bool
    limits: tuple[tuple[str, int], ...]

    @classmethod
    def generate(cls, seed: int) -> RowEditScenario:
        """Return the scenario of a seed."""
        random = Random(seed)
        page = "paramserver.shard.messages.MAX_LISTED_ROWS", random.choice((4, 4, 1000))
        return cls(
            random.choice((1, 2, 4)),
            random.choice((1, 2, 3)),
            random.choice((None, None, 4, 9)),
            tuple(random.choices(FAULTS, k=random.randint(1, 2))),
            random.random() < 0.25,
            (page, *draw_limits(random)),
        )


class Model:
    """A sparse table with one weight per row, whose pushes are all -1, under AdaGrad with rate 1.

    Attributes:
        history: The rows after each number of updates.
    """

    def __init__(self, scenario: RowEditScenario) -> None:
        self._scenario = scenario
        self.history: list[Rows] = [{}]
        self._pushes = Counter[int]()  # since the row was created or set
        self._sightings = Counter[int]()  # of the ids that await admission
        self._written: dict[int, int] = {}

    def apply(self, action: str, ids: list[int], weight: float) -> None:
        """Append the result of a "push", a "delete", or a "set" to ``weight``."""
        rows = dict(self.history[-1])
        n = len(self.history)
        for id_ in ids:
            self._written[id_] = n
            if action == "push":
                self._push(rows, id_)
                continue
            del self._pushes[id_], self._sightings[id_]
            if action == "set":
                rows[id_] = weight
            else:
                rows.pop(id_, None)
        if (age := self._scenario.expire_after) is not None:
            rows = {id_: value for id_, value in rows.items() if n - self._written[id_] < age}
        self.history.append(rows)

    def _push(self, rows: Rows, id_: int) -> None:
        if id_ not in rows:
            self._sightings[id_] += 1
            if self._sightings[id_] < self._scenario.admit_after:
                return
            del self._pushes[id_], self._sightings[id_]
        self._pushes[id_] += 1
        step = 1 / np.sqrt(np.float32(self._pushes[id_]))
        rows[id_] = float(np.float32(rows.get(id_, 0)) + step)


class _Clients:
    """The writer and the reader."""

    def __init__(
        self, world: DurableCluster, scenario: RowEditScenario, events: Counter[str]
    ) -> None:
        self._random = world.loop.random
        self._events = events
        self._model = Model(scenario)
        self._acknowledged = 0
        self._ids: list[int] = IDS[:VOCABULARY].tolist()
        self.finishing = False

    async def write(self, table: SparseTableClient) -> None:
        while not self.finishing:
            await self.update(table)
            await asyncio.sleep(self._random.choice((0.0, 0.0, 0.05, 0.25)))

    async def read(self, table: SparseTableClient) -> None:
        while not self.finishing:
            await self._check_scan(table)
            await asyncio.sleep(self._random.uniform(0, 0.5))

    async def update(self, table: SparseTableClient) -> None:
        action = self._random.choice(("push", "push", "set", "delete"))
        ids = self._random.sample(self._ids, self._random.randint(1, VOCABULARY // 2))
        weight = float(self._random.choice((0, 100 * self._acknowledged)))
        self._model.apply(action, ids, weight)
        if action == "push":
            await table.push(ids, np.full((len(ids), 1), -1.0))
        elif action == "set":
            await table.set(ids, np.full((len(ids), 1), weight))
        else:
            await table.delete(ids)
        self._acknowledged += 1
        self._events[f"{action} calls"] += 1

    async def _check_scan(self, table: SparseTableClient) -> None:
        first = self._acknowledged
        found = Rows()
        chain_version = table._table.router.entry.chain_version
        async for ids, weights in table.scan():
            if repeated := found.keys() & ids.tolist():
                raise InvariantViolation(f"a scan has repeated the ids {sorted(repeated)}")
            found.update(zip(ids.tolist(), weights[:, 0].tolist(), strict=True))
            await asyncio.sleep(0.0 if self.finishing else self._random.choice((0.0, 0.0, 0.2)))
        for id_ in *self._ids, *found:
            allowed = [rows.get(id_) for rows in self._model.history[first:]]
            if found.get(id_) not in allowed:
                raise InvariantViolation(
                    f"a scan after update {first} has {found.get(id_)} for id {id_}, not {allowed}"
                )
        has_moved = table._table.router.entry.chain_version != chain_version
        self._events["scans across new chains" if has_moved else "other scans"] += 1

    async def check_at_rest(self, table: SparseTableClient) -> None:
        """Check the rows, and the update counts, which show a set that was applied twice."""
        await self._check_scan(table)
        cursor = RowCursor(table._table.router, 0, None)
        while not cursor.done:
            _, version = await cursor.next_page()
            if version.n != self._acknowledged:
                raise InvariantViolation(f"a slice has {version.n} of {self._acknowledged} updates")


async def wait_for_backups(world: DurableCluster) -> None:
    """Wait until the table can survive the loss of any one shard."""
    view = (await world.cluster.host.running()).view
    while True:
        await asyncio.sleep(0.2)
        alive = {member.peer.me for member in world.up if member.peer is not None}
        chains = view.map.chains_of(TABLE)
        holders = [alive.intersection(one.id for one in chain.members) for chain in chains]
        if (
            chains
            and min(map(len, holders)) >= REPLICAS
            and not any(c.in_transition for c in chains)
        ):
            return


async def inject_faults(world: DurableCluster, kinds: tuple[str, ...]) -> None:
    """Let `FAULTS` hit random chains of `TABLE`, and wait after each until it has recovered."""
    for kind in kinds:
        await wait_for_backups(world)
        await asyncio.sleep(world.loop.random.uniform(0, 0.7))
        await _inject(world, kind)
    await asyncio.sleep(0.7)
    await wait_for_backups(world)


async def _inject(world: DurableCluster, kind: str) -> None:
    random = world.loop.random
    fabric = world.cluster.fabric
    chain = random.choice((await world.cluster.host.running()).view.map.chains_of(TABLE))
    primary, backup = (one.name for one in chain.members[:2])
    # Holding back the backup's batches loses updates, and holding back replies causes retries.
    link = primary, random.choice((backup, world.process.name))
    world.cluster.record(f"fault: {kind} of {link}")
    if kind == "crash":
        fabric.silent.add(link)
        await asyncio.sleep(random.uniform(0, STALL))
        world.kill([world.cluster.member(primary)], silently=random.random() < 0.2)
        fabric.heal(link)
    elif kind == "drain":
        await world.terminate({world.cluster.member(primary): 0.0})
    elif kind != "join":
        await inject(world.cluster, Fault(kind, 0.0, random.uniform(0.2, 2.5), *link))
    if kind == "join" or len(world.up) < SHARDS:
        world.start_shards(1)


async def run_row_edit_scenario(
    scenario: RowEditScenario, loop: SimulatedLoop, trace: Trace, events: Counter[str]
) -> None:
    """Edit and scan a table through the scenario's faults, and shut down."""
    machines = DurableScenario("asp", SHARDS, REPLICAS, scenario.slices, 600.0, 0.002, ())
    world = DurableCluster(loop, trace, machines)
    world.cluster.fabric.on_reply = ReplicaChecker(world.cluster).on_reply
    clients = _Clients(world, scenario, events)

    async def use() -> None:
        table = await world.client.create_sparse_table(
            TABLE,
            dim=1,
            optimizer=SparseOptimizer(name="adagrad", learning_rate=1.0),
            init_scale=0.0,
            admit_after=scenario.admit_after,
            expire_after=scenario.expire_after,
            slices=scenario.slices,
        )
        await asyncio.gather(clients.write(table), clients.read(table))
        await clients.check_at_rest(table)
        if scenario.restores:
            await table.checkpoint()

    async def disturb() -> None:
        await inject_faults(world, scenario.faults)
        clients.finishing = True

    async def use_restored() -> None:
        table = await world.client.open_sparse_table(TABLE)
        await clients.check_at_rest(table)
        await clients.update(table)
        await clients.check_at_rest(table)
        events["restores"] += 1

    await world.start()
    async with asyncio.timeout(SETTLE_TIMEOUT):
        using = loop.create_task(use(), context=world.process.context.copy())
        await asyncio.gather(using, disturb())
        if scenario.restores:
            world.kill(world.up)
            world.start_shards(REPLICAS)
            await wait_for_backups(world)
            await loop.create_task(use_restored(), context=world.process.context.copy())
    await world.close()
