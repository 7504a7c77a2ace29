"""How soon pushes are acknowledged again after a primary's death: ``scripts/chaos recovery``.

Each fault meets a new table: then every shard is the primary of some slices, which gather on the
peers that live longest otherwise. Clients push the whole table, so each push needs the victim's slices.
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
from paramserver.coordination.store.tree import TICK
from paramserver.errors import NotReady, RequestFailed
from paramserver.spec.table import Optimizer
from tests.harness.faults.exactly_once.cluster import SHARDS, ShardCluster, open_cluster
from tests.harness.zookeeper.server import TICK as ZOOKEEPER_TICK

CLIENTS = 2
TABLE = "sums"
SIZE = 3 << 18
"""Elements of a table: 3 MiB."""
REST = 0.005
"""Seconds between two pushes of a client."""
WARM_UP, BEFORE, AFTER = 0.5, 1.0, 1.0
"""Seconds of pushes before each fault: those that do not count, and those that its throughput is
compared with; and the seconds after it that are compared."""
GIVEN_UP_AFTER = 30.0
"""Seconds after which a fault without an acknowledged push counts as a recovery: beyond all bounds."""
SPREAD_WITHIN = 10.0
"""Seconds in which a new table has slices on every shard."""

MEDIAN = 0.4
"""The most seconds that half of the recoveries from a kill may take."""
LONGEST, MAX_LEADER = 1.0, 2.0
"""The most seconds of any recovery from a kill; and if the leader was killed."""
MAX_FROZEN = 3.0
"""The most seconds of a recovery from a freeze, unless the leader was frozen."""
BEYOND_SESSION = 1.0
"""The most seconds if the leader was frozen, beyond the session timeout and two of the coordinator's
ticks."""


class Fault(NamedTuple):
    """What happens to a primary: it is killed, or frozen and continued; and whether it leads."""

    frozen: bool
    leads: bool

    def __str__(self) -> str:
        return f"{'frozen' if self.frozen else 'killed'} {'leader' if self.leads else 'primary'}"


FAULTS = [Fault(frozen, leads) for frozen in (False, True) for leads in (False, True)]


class Recovery(NamedTuple):
    """Seconds from a fault to the first acknowledged push that began after it, and the throughput.

    That is the pushes of the second after the fault, as a share of those of the second before.
    """

    seconds: float
    throughput: float


@dataclass(slots=True)
class Outcome:
    """The recoveries from one fault, in seconds; ``wrong`` has the bounds that they broke.

    ``throughput`` is the median share of pushes that is left in the second after the fault.
    """

    fault: str
    times: int = 0
    median: float | None = None
    maximum: float | None = None
    throughput: float | None = None
    wrong: list[str] = field(default_factory=list)


class Load:
    """Clients that push to one table, one push after the other."""

    def __init__(self, tables: list[TableClient]) -> None:
        self._tables = tables
        self._pushes: list[tuple[float, float]] = []  # when each began and was acknowledged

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
            began = time.monotonic()
            with contextlib.suppress(RequestFailed, NotReady):  # no answer within the timeout
                await table.push(gradient)
                self._pushes.append((began, time.monotonic()))
            await asyncio.sleep(REST)

    def acknowledged(self, start: float, stop: float) -> int:
        """Return how many pushes were acknowledged between two times."""
        return sum(start <= end < stop for _, end in self._pushes)

    async def first_after(self, fault: float) -> float:
        """Return when the first push was acknowledged that began after a fault.

        If there is none within `GIVEN_UP_AFTER`, that is the time returned.
        """
        give_up = fault + GIVEN_UP_AFTER
        while not (ends := [end for began, end in self._pushes if began > fault]):
            if time.monotonic() > give_up:
                return give_up
            await asyncio.sleep(0.002)
        return min(ends)


class Trial:
    """Faults of one cluster while ``clients`` push; the first of them makes the tables."""

    def __init__(self, cluster: ShardCluster, clients: list[Client], chance: random.Random) -> None:
        self._cluster = cluster
        self._clients = clients
        self._chance = chance

    def __repr__(self) -> str:
        return f"<Trial of {self._cluster!r}>"

    async def recover(self, fault: Fault) -> Recovery:
        """Have one fault, and measure the recovery from it.

        Raises:
            NotReady: the cluster did not become whole after the fault before.
        """
        await self._cluster.until_whole()
        await self._create_table()
        load = Load([await one.open_table(TABLE) for one in self._clients])
        pushing = asyncio.create_task(load.run())
        try:
            await asyncio.sleep(WARM_UP + BEFORE)
            victim = self._choose(fault)
            struck = time.monotonic()
            with self._struck(victim, fault):
                first = await load.first_after(struck)
                await asyncio.sleep(struck + AFTER - time.monotonic())
        finally:
            await cancel_and_wait(pushing)
        await self._clients[0].drop_table(TABLE)
        before = load.acknowledged(struck - BEFORE, struck) / BEFORE
        after = load.acknowledged(struck, struck + AFTER) / AFTER
        return Recovery(first - struck, after / before)

    @contextlib.contextmanager
    def _struck(self, victim: PeerId, fault: Fault) -> Iterator[None]:
        """Kill or freeze a shard; have it back at the end."""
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
        return self._chance.choice(
            sorted(one for one in self._cluster.victims if (one == leader) == fault.leads)
        )

    async def _create_table(self) -> None:
        """Create a table of which every shard is a primary.

        Raises:
            NotReady: there is none within `SPREAD_WITHIN`: the leader does not reach every shard.
        """
        client, zeros = self._clients[0], np.zeros(SIZE, np.float32)
        give_up = time.monotonic() + SPREAD_WITHIN
        while True:
            await client.create_table(TABLE, zeros, optimizer=Optimizer(learning_rate=1.0))
            chains = (await client.cluster_map()).chains_of(TABLE)
            if len({chain.members[0] for chain in chains}) == SHARDS:
                return
            await client.drop_table(TABLE)
            if time.monotonic() > give_up:
                raise NotReady(f"a new table lacks shards after {SPREAD_WITHIN:g} s")
            await asyncio.sleep(0.1)


def judge(fault: Fault, recoveries: list[Recovery], longest_frozen_leader: float) -> Outcome:
    """Compare the recoveries from a fault with their bounds."""
    outcome = Outcome(str(fault), len(recoveries))
    if not recoveries:
        return outcome
    seconds = [one.seconds for one in recoveries]
    outcome.median, outcome.maximum = statistics.median(seconds), max(seconds)
    outcome.throughput = statistics.median(one.throughput for one in recoveries)
    if fault.frozen:
        longest = longest_frozen_leader if fault.leads else MAX_FROZEN
    else:
        longest = MAX_LEADER if fault.leads else LONGEST
        if outcome.median > MEDIAN:
            outcome.wrong.append(f"the median is above {MEDIAN:g} s")
    if outcome.maximum > longest:
        outcome.wrong.append(f"the maximum is above {longest:g} s")
    return outcome


async def play(
    times: int, chance: random.Random, folder: Path, zookeeper: str | None = None
) -> AsyncIterator[Outcome]:
    """Have each fault so many times; see `open_cluster` for the others."""
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(open_cluster(folder, zookeeper))
        clients = [
            await stack.enter_async_context(connect(cluster.address)) for _ in range(CLIENTS)
        ]
        trial = Trial(cluster, clients, chance)
        tick = TICK if zookeeper is None else ZOOKEEPER_TICK / 1000
        longest = cluster.config.session_timeout + 2 * tick + BEYOND_SESSION
        for fault in FAULTS:
            recoveries: list[Recovery] = []
            wrong: list[str] = []
            try:
                while len(recoveries) < times:
                    stalled = cluster.stalled
                    recovery = await trial.recover(fault)
                    if cluster.stalled == stalled:  # else this process was late to see it
                        recoveries.append(recovery)
            except NotReady as error:
                wrong.append(str(error))
            outcome = judge(fault, recoveries, longest)
            outcome.wrong += wrong
            yield outcome
            if wrong:
                return
