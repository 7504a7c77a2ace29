"""Pushes that are lost, late and repeated while shards fail: ``scripts/chaos exactly-once``.

Each push is known by its marks (`faults.exactly_once.marks`). So the weights say of each whether it was
lost, and whether it counted twice. One that was never acknowledged may have counted or not.

A shard is frozen until its session has ended. When it goes on, it believes that it is a primary still.
Or its links to all other peers are cut one way until others have its slices. Some clients learn of no
newer map until then: their pushes wait at it, and one reads there.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import time
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt

from paramserver.base.identity import PeerId, new_identity
from paramserver.base.spans import Span
from paramserver.client.connect import Client, connect
from paramserver.client.table import TableClient
from paramserver.cluster.map import Member
from paramserver.cluster.map_view import RemoteMap
from paramserver.errors import NotReady, ParamserverError, RequestFailed
from paramserver.spec.table import Optimizer
from paramserver.transport.tcp.liveness import idle_timeout_for
from paramserver.transport.tcp.network import TcpNetwork
from paramserver.wire.handshake import Identity
from paramserver.wire.messages.shard import Push
from tests.harness.faults.exactly_once.cluster import ShardCluster, open_cluster
from tests.harness.faults.exactly_once.cuts import Cuts
from tests.harness.faults.exactly_once.fail_points import POINTS
from tests.harness.faults.exactly_once.links import LossyLinks
from tests.harness.faults.exactly_once.marks import Marks
from tests.harness.faults.exactly_once.readers import Reader

CLIENTS = 8
AT_ONCE = 16
"""Pushes that a client has under way."""
BEHIND = 2
"""Clients that learn late that a shard was replaced; their links lose nothing meanwhile."""
LAG = 0.5
"""Seconds after a freeze or a cut until a reader learns it, and then from one client to the next."""
JITTER = 0.05
"""The most seconds from the push before a kill until the kill."""
ANSWERED_SHARE = 0.99
"""The share of pushes that must be acknowledged; the others had bad luck with their links."""
MAX_LISTED = 5
"""Pushes that are named if they did not count once."""
TABLE = "sums"

Fault = Literal["kill", "freeze", "cut"]


@dataclass(slots=True)
class Outcome:
    """What became of the pushes; ``wrong`` says what did not hold.

    Readers ``missed`` the pushes that they must have seen in one of their ``pulls`` and did not. The
    recoveries are the seconds from a fault to the first acknowledged push for each slice of its victim.
    Some kills were ``at_fail_points``. ``bound`` is the share of faults that may still do harm, with
    95 % confidence.
    """

    pushes: int
    kills: int = 0
    at_fail_points: int = 0
    freezes: int = 0
    cuts: int = 0
    acknowledged: int = 0
    lost: int = 0
    doubled: int = 0
    missed: int = 0
    pulls: int = 0
    seconds: float = 0.0
    recovery_median: float | None = None
    recovery_maximum: float | None = None
    bound: float | None = None
    wrong: list[str] = field(default_factory=list)


class Trial:
    """Clients that push, and shards that fail meanwhile."""

    def __init__(self, cluster: ShardCluster, fault: Fault, seed: int, pushes: int) -> None:
        self._cluster = cluster
        self._fault = fault
        self._chance = random.Random(seed)
        self._marks = Marks(pushes)
        self._numbers: asyncio.Queue[int] = asyncio.Queue(1)  # of the pushes that come next
        self._acknowledged_at = np.full(pushes, np.inf)
        self._readers: list[Reader] = []
        self._links: list[LossyLinks] = []
        self._behind: list[LossyLinks] = []
        self._struck = 0.0
        self._orphans: dict[
            int, int
        ] = {}  # the victim's slices as a primary, and their chain versions
        self._recoveries: list[float] = []
        self._outcome = Outcome(pushes)

    def __repr__(self) -> str:
        return f"<Trial of {len(self._acknowledged_at)} pushes, fault: {self._fault}>"

    async def play(self, faults: int) -> Outcome:
        """Have so many faults during the pushes, and count what the weights hold."""
        zeros = np.zeros(self._marks.size, np.float32)
        async with connect(self._cluster.address) as client:
            await client.create_table(TABLE, zeros, optimizer=Optimizer(learning_rate=1.0))
            began = time.monotonic()
            await self._push_all(faults)
            self._outcome.seconds = time.monotonic() - began
            try:
                weights = await (await client.open_table(TABLE)).pull()
            except ParamserverError as error:
                self._outcome.wrong.append(str(error))
            else:
                self._count(self._marks.counts(weights))
        return self._outcome

    async def _push_all(self, faults: int) -> None:
        """Have the clients push all pushes, and wait until no request is under way."""
        async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            ways = [await stack.enter_async_context(self._lossy_client()) for _ in range(CLIENTS)]
            reads = [await stack.enter_async_context(self._lossy_client()) for _ in range(2)]
            self._readers = [
                Reader(table, self._marks, self._acknowledged_at) for _, table in reads
            ]
            self._links = [links for links, _ in ways]
            self._behind = [reads[0][0], *self._links[:BEHIND]]
            working = [
                group.create_task(self._push(table)) for _, table in ways for _ in range(AT_ONCE)
            ]
            working += [group.create_task(reader.run()) for reader in self._readers]
            try:
                await self._disturb(faults)
            except NotReady as error:
                self._outcome.wrong.append(str(error))
            await self._until_answered()
            for links, _ in ways:
                await links.until_arrived()
            for task in working:
                task.cancel()

    @contextlib.asynccontextmanager
    async def _lossy_client(self) -> AsyncIterator[tuple[LossyLinks, TableClient]]:
        """Connect a client over links that lose pushes."""
        cluster, me = self._cluster.config, new_identity(None)
        identity = Identity(cluster.name, me.name, me.incarnation, "client")
        network = TcpNetwork(identity, b"", idle_timeout=idle_timeout_for(cluster.timeout))
        links = LossyLinks(network, self._chance, self._note_answer)
        maps = RemoteMap(links, [self._cluster.address])
        try:
            client = Client(cluster.name, links, maps, me, cluster.timeout)
            yield links, await client.open_table(TABLE)
        finally:
            await maps.close()
            await links.close()

    async def _push(self, table: TableClient) -> None:
        """Push one push after the other, until cancelled."""
        while True:
            number = await self._numbers.get()
            try:
                await table.push(self._marks.gradient(number))
                self._acknowledged_at[number] = time.monotonic()
            except (RequestFailed, NotReady):
                pass  # no answer within the timeout: it may have counted
            except ParamserverError as error:
                self._outcome.wrong.append(f"push {number} was refused: {error}")
            self._numbers.task_done()

    def _note_answer(self, push: Push) -> None:
        """Note the first push that another primary acknowledged for each slice of the victim."""
        for one in push.slices:
            if one.chain_version > self._orphans.get(one.slice, one.chain_version):
                self._recoveries.append(time.monotonic() - self._struck)
                del self._orphans[one.slice]

    def _count(self, counts: npt.NDArray[np.int64]) -> None:
        """Judge by how often each part of the table (row) has each push (column)."""
        outcome = self._outcome
        acknowledged = np.isfinite(self._acknowledged_at)
        lost = acknowledged & (counts == 0).any(axis=0)
        doubled = (counts > 1).any(axis=0)
        outcome.acknowledged = int(acknowledged.sum())
        outcome.lost, outcome.doubled = int(lost.sum()), int(doubled.sum())
        for text, pushes in (("lost", lost), ("counted twice", doubled)):
            for push in np.flatnonzero(pushes)[:MAX_LISTED]:
                outcome.wrong.append(
                    f"push {push} {text}: the table's parts have it {counts[:, push]} times"
                )
        for reader in self._readers:
            reader.compare(counts, acknowledged)
        missed = sorted(set().union(*(reader.missed for reader in self._readers)))
        outcome.missed, outcome.pulls = len(missed), sum(one.pulls for one in self._readers)
        for push in missed[:MAX_LISTED]:
            outcome.wrong.append(f"a reader did not see push {push}, or not again")
        if outcome.acknowledged < ANSWERED_SHARE * outcome.pushes:
            outcome.wrong.append(
                "too many pushes had no answer within their timeout; this process stood still for "
                f"{self._cluster.stalled:.1f} s"
            )
        if self._recoveries:
            outcome.recovery_median = statistics.median(self._recoveries)
            outcome.recovery_maximum = max(self._recoveries)
        if not outcome.wrong:
            outcome.bound = min(3 / (outcome.kills + outcome.freezes + outcome.cuts), 1.0)

    # Faults

    async def _disturb(self, faults: int) -> None:
        """Hand out the pushes, with a fault during the first half of each fault's share of them."""
        for share in Span(0, len(self._acknowledged_at)).split(faults):
            moment = share.start + self._chance.randrange(len(share) // 2 + 1)
            await self._hand_out(share.start, moment)
            await asyncio.sleep(self._chance.uniform(0, JITTER))
            await self._cluster.until_whole()
            if self._fault == "kill":
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._kill())
                    await self._hand_out(moment, share.stop)
            else:
                middle = (moment + share.stop) // 2
                async with self._held_up():
                    await self._hand_out(moment, middle)
                await self._hand_out(middle, share.stop)
                await self._until_answered()  # a push has no time for two freezes
            await self._cluster.until_whole()

    async def _until_answered(self) -> None:
        """Wait until no push is under way; links that lose would have the last ones take seconds."""
        for links in self._links:
            links.lossy = False
        await self._numbers.join()
        for links in self._links:
            links.lossy = True

    async def _hand_out(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            await self._numbers.put(number)

    def _choose(self, victims: Iterable[Member]) -> PeerId:
        """Return one of the shards, and expect its slices at another primary."""
        victim = self._chance.choice(sorted({one.id for one in victims}))
        placed = self._cluster.map
        chain_versions = placed.tables[TABLE].chain_versions
        self._orphans = {
            at: chain_versions[at] for at in placed.primary_slices(*victim).get(TABLE, ())
        }
        self._struck = time.monotonic()
        return victim

    async def _kill(self) -> None:
        """Have one of the shards that hold slices die at once or at a fail point; start it again."""
        victim = self._choose(one for chain in self._cluster.map.chains for one in chain.members)
        point = self._chance.choice([None, *POINTS])
        if point is None:
            self._cluster.kill(victim)
        elif await self._cluster.die(victim, point):
            self._outcome.at_fail_points += 1
        self._outcome.kills += 1
        self._cluster.start(victim.name)

    @contextlib.asynccontextmanager
    async def _held_up(self) -> AsyncIterator[None]:
        """Freeze a primary, or cut it off, until others have its slices; then tell who is behind."""
        victim = self._choose(chain.members[0] for chain in self._cluster.map.chains)
        for links in self._behind:
            links.lossy, links.behind = False, True
        if self._fault == "freeze":
            self._cluster.freeze(victim)
            self._outcome.freezes += 1
            yield
            await self._cluster.until_gone(victim)
            self._cluster.thaw(victim)
        else:
            self._cluster.cut(victim, hears=self._chance.random() < 0.5)
            self._outcome.cuts += 1
            yield
            await self._cluster.until_replaced(victim)
            # Others take pushes now, and those that are behind still read from the victim.
            await asyncio.sleep(LAG)
            self._cluster.mend()
        for links in self._behind:
            await asyncio.sleep(LAG)
            links.behind = False


async def play(
    fault: Fault,
    seed: int,
    pushes: int,
    faults: int,
    folder: Path,
    zookeeper: str | None = None,
) -> Outcome:
    """Have so many pushes and faults; see `open_cluster` for the others."""
    cuts = Cuts() if fault == "cut" else None
    async with open_cluster(folder, zookeeper, cuts=cuts) as cluster:
        return await Trial(cluster, fault, seed, pushes).play(faults)
