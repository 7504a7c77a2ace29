"""Measures the time from a primary's failure to the next acknowledged push: ``scripts/chaos
recovery``.

Each fault gets a new table, so that every shard is a primary; otherwise primaries would accumulate
on the longest-lived peers. Clients push the whole table, so each push needs the victim's slices.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paramserver.base.identity import PeerId
from paramserver.base.waiting import cancel_and_wait
from paramserver.client.connect import Client, connect
from paramserver.client.table import TableClient
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer
from paramserver.coordination.store.tree import TICK
from paramserver.errors import NotReady, RequestFailed
from tests.harness.faults.exactly_once.cluster import SHARDS, ShardCluster, open_cluster
from tests.harness.zookeeper.server import TICK as ZOOKEEPER_TICK

CLIENTS = 2
TABLE = "sums"
SIZE = 3 << 18
"""Elements of a table: 3 MiB."""
REQUEST_INTERVAL = 0.005
"""Seconds between two pushes of a client."""
WARM_UP = 0.5
"""Seconds for which the clients push before their throughput is measured."""
BEFORE = 1.0
"""Seconds over which the throughput is measured before a fault."""
AFTER = 1.0
"""Seconds over which the throughput is measured after a fault."""
RECOVERY_TIMEOUT = 30.0
"""Seconds to wait for a recovery; recorded as the recovery time, which exceeds every limit."""
PLACEMENT_TIMEOUT = 10.0
"""Seconds allowed for creating a table with slices on every shard."""

MAX_MEDIAN = 0.4
"""Limit on the median recovery time after a kill, in seconds."""
MAX_KILLED = 1.0
"""Limit on the recovery time after killing a primary that is not the leader, in seconds."""
MAX_KILLED_LEADER = 2.0
"""Limit on the recovery time after killing the leader, in seconds."""
MAX_FROZEN = 3.0
"""Limit on the recovery time after freezing a primary that is not the leader, in seconds."""
FROZEN_LEADER_MARGIN = 1.0
"""Seconds allowed after freezing the leader, on top of the session timeout and two ticks."""


class Fault(NamedTuple):
    """A primary's failure: frozen or killed, and whether that primary is also the leader."""

    frozen: bool
    is_leader: bool

    def __str__(self) -> str:
        return (
            f"{'frozen' if self.frozen else 'killed'} {'leader' if self.is_leader else 'primary'}"
        )


FAULTS = [Fault(frozen, is_leader) for frozen in (False, True) for is_leader in (False, True)]


class Recovery(NamedTuple):
    """The measurements for one fault.

    Attributes:
        seconds: Time until the first push that started after the fault was acknowledged.
        throughput: Pushes in the second after the fault, relative to the second before.
    """

    seconds: float
    throughput: float


@dataclass(slots=True)
class Outcome:
    """Recovery times for one kind of fault, in seconds; ``failures`` lists the exceeded limits.

    ``throughput`` is the median of `Recovery.throughput`.
    """

    fault: str
    times: int = 0
    median: float | None = None
    maximum: float | None = None
    throughput: float | None = None
    failures: list[str] = field(default_factory=list)


class Load:
    """Clients that each push sequentially to the same table."""

    def __init__(self, tables: list[TableClient]) -> None:
        self._tables = tables
        self._pushes: list[tuple[float, float]] = []  # (start, acknowledgment) times

    def __repr__(self) -> str:
        return f"<Load of {len(self._tables)} clients, {len(self._pushes)} pushes>"

    async def run(self) -> None:
        """Push until cancelled."""
        async with asyncio.TaskGroup() as group:
            for table in self._tables:
                group.create_task(self._push(table))

    async def _push(self, table: TableClient) -> None:
        gradient = np.ones(SIZE, np.float32)
        while True:
            started = time.monotonic()
            with contextlib.suppress(RequestFailed, NotReady):  # timed out
                await table.push(gradient)
                self._pushes.append((started, time.monotonic()))
            await asyncio.sleep(REQUEST_INTERVAL)

    def acknowledged(self, start: float, stop: float) -> int:
        """Return how many pushes were acknowledged between two times."""
        return sum(start <= end < stop for _, end in self._pushes)

    async def first_after(self, fault: float) -> float:
        """Return the earliest acknowledgment time of a push that started after time ``fault``.

        Returns the deadline if there is none within `RECOVERY_TIMEOUT`.
        """
        deadline = fault + RECOVERY_TIMEOUT
        while not (ends := [end for started, end in self._pushes if started > fault]):
            if time.monotonic() > deadline:
                return deadline
            await asyncio.sleep(0.002)
        return min(ends)


class Trial:
    """Injects faults into a cluster while ``clients`` push; the first client creates the tables."""

    def __init__(self, cluster: ShardCluster, clients: list[Client], rng: random.Random) -> None:
        self._cluster = cluster
        self._clients = clients
        self._rng = rng

    def __repr__(self) -> str:
        return f"<Trial of {self._cluster!r}>"

    async def recover(self, fault: Fault) -> Recovery:
        """Inject one fault and measure the recovery.

        Raises:
            NotReady: The cluster did not recover from the previous fault.
        """
        await self._cluster.until_healthy()
        await self._create_table()
        load = Load([await one.open_table(TABLE) for one in self._clients])
        pushing = asyncio.create_task(load.run())
        try:
            await asyncio.sleep(WARM_UP + BEFORE)
            victim = self._choose(fault)
            fault_time = time.monotonic()
            with self._inject(victim, fault):
                first = await load.first_after(fault_time)
                await asyncio.sleep(fault_time + AFTER - time.monotonic())
        finally:
            await cancel_and_wait(pushing)
        await self._clients[0].drop_table(TABLE)
        before = load.acknowledged(fault_time - BEFORE, fault_time) / BEFORE
        after = load.acknowledged(fault_time, fault_time + AFTER) / AFTER
        return Recovery(first - fault_time, after / before)

    @contextlib.contextmanager
    def _inject(self, victim: PeerId, fault: Fault) -> Iterator[None]:
        """Kill or freeze a shard, and restart or resume it on exit."""
        if fault.frozen:
            self._cluster.freeze(victim)
        else:
            self._cluster.kill(victim)
        try:
            yield
        finally:
            if fault.frozen:
                self._cluster.thaw(victim)
            else:
                self._cluster.start(victim.name)

    def _choose(self, fault: Fault) -> PeerId:
        leader = self._cluster.leader
        return self._rng.choice(
            sorted(one for one in self._cluster.victims if (one == leader) == fault.is_leader)
        )

    async def _create_table(self) -> None:
        """Create a table for which every shard is the primary of some slices.

        Raises:
            NotReady: The leader did not reach every shard within `PLACEMENT_TIMEOUT`.
        """
        client = self._clients[0]
        zeros = np.zeros(SIZE, np.float32)
        deadline = time.monotonic() + PLACEMENT_TIMEOUT
        while True:
            await client.create_table(
                TABLE,
                zeros,
                optimizer=Optimizer(learning_rate=1.0),
                min_slice_bytes=MIN_SLICE_BYTES,
            )
            chains = (await client.cluster_map()).chains_of(TABLE)
            if len({chain.members[0] for chain in chains}) == SHARDS:
                return
            await client.drop_table(TABLE)
            if time.monotonic() > deadline:
                raise NotReady(f"a new table lacks shards after {PLACEMENT_TIMEOUT:g} s")
            await asyncio.sleep(0.1)


def check_recoveries(fault: Fault, recoveries: list[Recovery], max_frozen_leader: float) -> Outcome:
    """Summarize the recoveries from one kind of fault, and check them against the limits."""
    outcome = Outcome(str(fault), len(recoveries))
    if not recoveries:
        return outcome
    seconds = [one.seconds for one in recoveries]
    outcome.median = statistics.median(seconds)
    outcome.maximum = max(seconds)
    outcome.throughput = statistics.median(one.throughput for one in recoveries)
    if fault.frozen:
        limit = max_frozen_leader if fault.is_leader else MAX_FROZEN
    else:
        limit = MAX_KILLED_LEADER if fault.is_leader else MAX_KILLED
        if outcome.median > MAX_MEDIAN:
            outcome.failures.append(f"the median is above {MAX_MEDIAN:g} s")
    if outcome.maximum > limit:
        outcome.failures.append(f"the maximum is above {limit:g} s")
    return outcome


async def run_trial(
    times: int, rng: random.Random, directory: Path, zookeeper: str | None = None
) -> AsyncIterator[Outcome]:
    """Inject each fault ``times`` times; see `open_cluster` for the other arguments."""
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(open_cluster(directory, zookeeper))
        clients = [
            await stack.enter_async_context(connect(cluster.address)) for _ in range(CLIENTS)
        ]
        trial = Trial(cluster, clients, rng)
        tick = TICK if zookeeper is None else ZOOKEEPER_TICK / 1000
        limit = cluster.config.session_timeout + 2 * tick + FROZEN_LEADER_MARGIN
        for fault in FAULTS:
            recoveries: list[Recovery] = []
            failures: list[str] = []
            try:
                while len(recoveries) < times:
                    stalled = cluster.stalled
                    recovery = await trial.recover(fault)
                    if cluster.stalled == stalled:  # discard if this process stalled
                        recoveries.append(recovery)
            except NotReady as error:
                failures.append(str(error))
            outcome = check_recoveries(fault, recoveries, limit)
            outcome.failures += failures
            yield outcome
            if failures:
                return
