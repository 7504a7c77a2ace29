"""Loses, delays and retries pushes while shards fail: ``scripts/chaos exactly-once``.

The weights show how often each push was applied (see `faults.exactly_once.marks`). An acknowledged
push must be applied exactly once, and an unacknowledged push at most once.

A frozen shard resumes after its session has expired, and still believes that it is a primary. A
partitioned shard stays cut off in one direction until its slices have failed over. In both cases
some clients keep a stale cluster map, so they continue to push to and read from the old primary.

The cluster's secret may be rotated all the while. Each peer then has a secret file of its own, and the
clients share one.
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
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.keyring import Keyring
from paramserver.coordination.member_info import Member
from paramserver.errors import NotReady, ParamserverError, RequestFailed
from paramserver.rpc.tcp.liveness import idle_timeout_for
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity
from paramserver.shard.messages import Push
from tests.harness.faults.exactly_once.cluster import HOST, SHARD_NAMES, ShardCluster, open_cluster
from tests.harness.faults.exactly_once.fail_points import POINTS
from tests.harness.faults.exactly_once.links import LossyLinks
from tests.harness.faults.exactly_once.marks import Marks
from tests.harness.faults.exactly_once.partitions import Partitions
from tests.harness.faults.exactly_once.readers import Reader
from tests.harness.faults.exactly_once.rotation import Rotation
from tests.harness.faults.exactly_once.tables import TABLE, DenseMarks, MarkedTable, SparseMarks

CLIENTS = 8
CONCURRENCY = 16
"""Concurrent pushes per client."""
STALE_CLIENTS = 2
"""Number of clients that keep a stale map during a failover; their links are reliable meanwhile."""
LAG = 0.5
"""Seconds between map updates of successive stale clients after a fault, starting with a reader."""
JITTER = 0.05
"""Maximum random delay before a fault, in seconds."""
MIN_ACK_RATE = 0.99
"""Fraction of pushes that must be acknowledged; the rest may time out on the lossy links."""
MAX_LISTED = 5
"""Maximum number of pushes listed for each kind of failure."""
CLIENT = "client"
"""The holder of the clients' secret file."""

Fault = Literal["kill", "freeze", "cut"]


@dataclass(slots=True)
class Outcome:
    """The statistics of a trial.

    Attributes:
        at_fail_points: Kills that happened at a fail point.
        rotations: Completed rotations of the secret.
        missed: Pushes that a reader should have seen but did not.
        recovery_median: Median seconds from a fault to the first acknowledged push, over the
            victim's slices.
        bound: Upper bound on the fraction of faults that cause a failure, at 95% confidence.
        failures: The failed checks.
    """

    pushes: int
    kills: int = 0
    at_fail_points: int = 0
    freezes: int = 0
    cuts: int = 0
    rotations: int = 0
    acknowledged: int = 0
    lost: int = 0
    doubled: int = 0
    missed: int = 0
    pulls: int = 0
    seconds: float = 0.0
    recovery_median: float | None = None
    recovery_maximum: float | None = None
    bound: float | None = None
    failures: list[str] = field(default_factory=list)


class Trial:
    """Runs pushing clients while shards fail."""

    def __init__(
        self,
        cluster: ShardCluster,
        fault: Fault,
        seed: int,
        pushes: int,
        *,
        sparse: bool,
        rotation: Rotation | None,
    ) -> None:
        self._rotation = rotation
        self._secret_file = rotation.files[CLIENT] if rotation is not None else None
        self._cluster = cluster
        self._fault = fault
        self._rng = random.Random(seed)
        self._marks = Marks(pushes)
        self._kind: type[MarkedTable] = SparseMarks if sparse else DenseMarks
        self._numbers: asyncio.Queue[int] = asyncio.Queue(1)  # of the pushes that come next
        self._acknowledged_at = np.full(pushes, np.inf)
        self._readers: list[Reader] = []
        self._links: list[LossyLinks] = []
        self._stale: list[LossyLinks] = []
        self._fault_time = 0.0
        self._orphans: dict[int, int] = {}  # chain version of each of the victim's primary slices
        self._recoveries: list[float] = []
        self._outcome = Outcome(pushes)

    def __repr__(self) -> str:
        return f"<Trial of {len(self._acknowledged_at)} pushes, fault: {self._fault}>"

    async def run(self, faults: int) -> Outcome:
        """Inject ``faults`` faults during the pushes, then verify the weights."""
        async with connect(self._cluster.address, secret_file=self._secret_file) as client:
            await self._kind.create(client, self._marks)
            started = time.monotonic()
            await self._push_all(faults)
            self._outcome.seconds = time.monotonic() - started
            try:
                counts = await (await self._kind.open(client, self._marks)).counts()
            except ParamserverError as error:
                self._outcome.failures.append(str(error))
            else:
                self._verify(counts)
        return self._outcome

    async def _push_all(self, faults: int) -> None:
        """Send all pushes, and wait until no request is in flight."""
        async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            writers = [
                await stack.enter_async_context(self._lossy_client()) for _ in range(CLIENTS)
            ]
            reads = [await stack.enter_async_context(self._lossy_client()) for _ in range(2)]
            self._readers = [Reader(table, self._acknowledged_at) for _, table in reads]
            self._links = [links for links, _ in writers]
            self._stale = [reads[0][0], *self._links[:STALE_CLIENTS]]
            working = [
                group.create_task(self._push(table))
                for _, table in writers
                for _ in range(CONCURRENCY)
            ]
            working += [group.create_task(reader.run()) for reader in self._readers]
            injected = asyncio.Event()
            rotating = group.create_task(self._rotate(injected))
            try:
                await self._inject(faults)
            except NotReady as error:
                self._outcome.failures.append(str(error))
            injected.set()
            await self._drain()
            await rotating
            for links, _ in writers:
                await links.until_arrived()
            for task in working:
                task.cancel()

    async def _rotate(self, injected: asyncio.Event) -> None:
        """Rotate the secret, if the trial has one, until all faults have been ``injected``."""
        if self._rotation is None:
            return
        try:
            await self._rotation.run(self._cluster.config, self._cluster.address, injected.is_set)
        except NotReady as error:
            self._outcome.failures.append(str(error))
        self._outcome.rotations = self._rotation.completed

    @contextlib.asynccontextmanager
    async def _lossy_client(self) -> AsyncIterator[tuple[LossyLinks, MarkedTable]]:
        """Connect a client over links that lose pushes."""
        cluster = self._cluster.config
        me = new_identity(None)
        identity = Identity(cluster.name, me.name, me.incarnation, "client")
        secret = Keyring(self._secret_file) if self._secret_file is not None else b""
        network = TcpNetwork(identity, secret, idle_timeout=idle_timeout_for(cluster.timeout))
        links = LossyLinks(network, self._rng, self._record_recovery)
        maps = RemoteMap(links, [self._cluster.address])
        try:
            client = Client(cluster.name, links, maps, me, cluster.timeout)
            yield links, await self._kind.open(client, self._marks)
        finally:
            await maps.close()
            await links.close()

    async def _push(self, table: MarkedTable) -> None:
        """Send queued pushes sequentially until cancelled."""
        while True:
            number = await self._numbers.get()
            try:
                await table.push(number)
                self._acknowledged_at[number] = time.monotonic()
            except RequestFailed, NotReady:
                pass  # timed out: the push may or may not have been applied
            except ParamserverError as error:
                self._outcome.failures.append(f"push {number} was rejected: {error}")
            self._numbers.task_done()

    def _record_recovery(self, push: Push) -> None:
        """Record the recovery time when a new primary first acknowledges a slice of the victim."""
        for one in push.slices:
            if one.chain_version > self._orphans.get(one.slice, one.chain_version):
                self._recoveries.append(time.monotonic() - self._fault_time)
                del self._orphans[one.slice]

    def _verify(self, counts: npt.NDArray[np.int64]) -> None:
        """Fill in the outcome from the application ``counts`` [PARTS, pushes]."""
        outcome = self._outcome
        acknowledged = np.isfinite(self._acknowledged_at)
        lost = acknowledged & (counts == 0).any(axis=0)
        doubled = (counts > 1).any(axis=0)
        outcome.acknowledged = int(acknowledged.sum())
        outcome.lost = int(lost.sum())
        outcome.doubled = int(doubled.sum())
        for text, pushes in (("lost", lost), ("applied twice", doubled)):
            for push in np.flatnonzero(pushes)[:MAX_LISTED]:
                outcome.failures.append(
                    f"push {push} {text}: counts per part are {counts[:, push]}"
                )
        for reader in self._readers:
            reader.compare(counts, acknowledged)
        missed = sorted(set().union(*(reader.missed for reader in self._readers)))
        outcome.missed = len(missed)
        outcome.pulls = sum(one.pulls for one in self._readers)
        for number in missed[:MAX_LISTED]:
            outcome.failures.append(f"a reader missed push {number}, or saw it rolled back")
        if outcome.acknowledged < MIN_ACK_RATE * outcome.pushes:
            outcome.failures.append(
                f"too many pushes timed out; this process stalled for {self._cluster.stalled:.1f} s"
            )
        if self._recoveries:
            outcome.recovery_median = statistics.median(self._recoveries)
            outcome.recovery_maximum = max(self._recoveries)
        if not outcome.failures:
            outcome.bound = min(3 / (outcome.kills + outcome.freezes + outcome.cuts), 1.0)

    # Faults

    async def _inject(self, faults: int) -> None:
        """Queue the pushes in ``faults`` equal spans, with a fault in the first half of each."""
        for share in Span(0, len(self._acknowledged_at)).split(faults):
            moment = share.start + self._rng.randrange(len(share) // 2 + 1)
            await self._enqueue(share.start, moment)
            await asyncio.sleep(self._rng.uniform(0, JITTER))
            await self._cluster.until_healthy()
            if self._fault == "kill":
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._kill())
                    await self._enqueue(moment, share.stop)
            else:
                middle = (moment + share.stop) // 2
                async with self._isolate_primary():
                    await self._enqueue(moment, middle)
                await self._enqueue(middle, share.stop)
                await self._drain()  # a push would time out across two freezes
            await self._cluster.until_healthy()

    async def _drain(self) -> None:
        """Wait for all queued pushes, with loss disabled so that the last ones finish quickly."""
        for links in self._links:
            links.lossy = False
        await self._numbers.join()
        for links in self._links:
            links.lossy = True

    async def _enqueue(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            await self._numbers.put(number)

    def _choose(self, victims: Iterable[Member]) -> PeerId:
        """Pick a victim, and record the slices that must fail over."""
        victim = self._rng.choice(sorted({one.id for one in victims}))
        cluster_map = self._cluster.map
        chain_versions = cluster_map.tables[TABLE].chain_versions
        self._orphans = {
            at: chain_versions[at] for at in cluster_map.primary_slices(*victim).get(TABLE, ())
        }
        self._fault_time = time.monotonic()
        return victim

    async def _kill(self) -> None:
        """Kill a shard that holds slices, immediately or at a fail point, and restart it."""
        victim = self._choose(one for chain in self._cluster.map.chains for one in chain.members)
        point = self._rng.choice([None, *POINTS])
        if point is None:
            self._cluster.kill(victim)
        elif await self._cluster.crash_at(victim, point):
            self._outcome.at_fail_points += 1
        self._outcome.kills += 1
        self._cluster.start(victim.name)

    @contextlib.asynccontextmanager
    async def _isolate_primary(self) -> AsyncIterator[None]:
        """Freeze or partition a primary until it is replaced, then update the stale clients."""
        victim = self._choose(chain.members[0] for chain in self._cluster.map.chains)
        for links in self._stale:
            links.lossy = False
            links.stale_map = True
        if self._fault == "freeze":
            self._cluster.freeze(victim)
            self._outcome.freezes += 1
            yield
            await self._cluster.until_removed(victim)
            self._cluster.thaw(victim)
        else:
            self._cluster.cut(victim, outbound=self._rng.random() < 0.5)
            self._outcome.cuts += 1
            yield
            await self._cluster.until_replaced(victim)
            # New primaries accept pushes now, while stale clients still read from the victim.
            await asyncio.sleep(LAG)
            self._cluster.heal()
        for links in self._stale:
            await asyncio.sleep(LAG)
            links.stale_map = False


async def run_trial(
    fault: Fault,
    seed: int,
    pushes: int,
    faults: int,
    directory: Path,
    zookeeper: str | None = None,
    *,
    sparse: bool = False,
    rotate: bool = False,
) -> Outcome:
    """Run a trial; see `open_cluster` for ``directory`` and ``zookeeper``."""
    partitions = Partitions() if fault == "cut" else None
    rotation = Rotation(directory, [HOST, CLIENT, *SHARD_NAMES], seed) if rotate else None
    files = rotation.files if rotation is not None else None
    async with open_cluster(
        directory, zookeeper, partitions=partitions, secret_files=files
    ) as cluster:
        return await Trial(cluster, fault, seed, pushes, sparse=sparse, rotation=rotation).run(
            faults
        )
