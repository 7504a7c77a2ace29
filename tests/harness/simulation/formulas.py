"""The frames and bytes that a run sends; `docs/concepts/scaling.md` has examples."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

from paramserver.base import (
    HEARTBEATS_PER_TIMEOUT,
    LIVENESS_CHECKS_PER_TIMEOUT,
    Span,
    report_interval,
)
from paramserver.cluster import BACKUP_FANOUT, MAX_STRIPES
from paramserver.config import DEFAULT_TIMEOUT, ITEMSIZE, TableSpec, subtrees
from paramserver.shard import SliceCodec
from paramserver.shard.replication.messages import MAX_ENCODED_PUSHES, STEP_LANES
from paramserver_kernels.engine.optimizer import state_count


class Cost(NamedTuple):
    """A number of frames and their bytes."""

    frames: float
    bytes: float


@dataclass(frozen=True, slots=True)
class Cluster:
    """A cluster of identical machines, each of which runs one peer.

    Attributes:
        workers: The number of workers.
        shards: The number of shards.
        replicas: The configured replicas per slice.
        colocated: True if the shards are on the workers' machines, as far as their numbers allow.
    """

    workers: int
    shards: int
    replicas: int
    colocated: bool = False

    @property
    def machines(self) -> int:
        """The number of machines."""
        return max(self.workers, self.shards) if self.colocated else self.workers + self.shards


@dataclass(frozen=True, slots=True)
class Exchange:
    """The unit of communication that a run repeats, and what is sent in it.

    An exchange is a step in BSP, and one push and pull per worker in SSP and ASP.

    Attributes:
        cluster: The machines.
        workers: The number of workers that take part.
        slices: The number of slices in the table.
        microbatches: The number of microbatch results that the workers report.
        pushes: The total number of arrays that the workers push.
        pushed: The bytes of one such array.
        pulled: The bytes of one pull.
        replicated: The bytes that a replica sends to the next, on average over a chain.
        by_slice: True for dense BSP steps between machines. They have a request for each slice, and a
            backup serves the weights to the worker on its machine.
        compressed: True if the pushes are compressed.
    """

    cluster: Cluster
    workers: int
    slices: int
    microbatches: int
    pushes: int
    pushed: float
    pulled: float
    replicated: float
    by_slice: bool
    compressed: bool

    @property
    def primaries(self) -> int:
        """The number of shards that are the primary of at least one slice."""
        return min(self.cluster.shards, self.slices)

    @property
    def replicas(self) -> int:
        """The number of replicas of each slice."""
        return min(self.cluster.replicas, self.cluster.shards)

    @property
    def share(self) -> float:
        """The largest fraction of the table for which a single shard is the primary."""
        return math.ceil(self.slices / self.primaries) / self.slices

    @property
    def local_workers(self) -> int:
        """The number of workers that run on the same machine as a primary."""
        return min(self.workers, self.primaries) if self.cluster.colocated else 0

    @property
    def served(self) -> float:
        """The mean number of workers that get a slice's weights from a backup on their machine."""
        cluster = self.cluster
        if not (self.by_slice and cluster.colocated and self.replicas > 1):
            return 0.0
        others = min(self.workers, cluster.shards) - self.local_workers / self.primaries
        return (self.replicas - 1) * others / (cluster.shards - 1)

    @property
    def remote_pushes(self) -> float:
        """The fraction of the pushed bytes that leave the worker's machine."""
        return 1 - self.local_workers / (self.workers * self.primaries)

    @property
    def remote_pulls(self) -> float:
        """The fraction of the workers' weights that come from another machine."""
        return max(self.remote_pushes - self.served / self.workers, 0.0)

    @property
    def links(self) -> int:
        """The number of connections over which replicas forward updates to their successors.

        The count follows the placement of `paramserver.cluster.leader.placement.place`.
        """
        links = 0
        branches = self.primaries
        for hop in range(1, self.replicas):
            branches *= min(BACKUP_FANOUT, self.cluster.shards - hop)
            links += min(branches, self.slices)
        return links


def exchange_of(table: TableSpec, cluster: Cluster, workers: int) -> Exchange:
    """Return the traffic that one update of a table by ``workers`` workers causes."""
    size = table.size * ITEMSIZE
    pushed = pulled = size if table.compression is None else sum(SliceCodec(table).sizes)
    replicated = (1 + state_count(table.optimizer.name)) * size
    microbatches = pushes = workers
    if table.consistency == "bsp":
        microbatches = table.microbatches
        pushes = _count_subtrees(microbatches, workers)
    else:
        replicated *= min(workers, 2)  # pushes that arrive during a batch share the next one
    by_slice = table.has_dense_steps and cluster.machines > 1
    compressed = bool(table.compression)
    sizes = pushed, pulled, size if by_slice else replicated  # backups replay a step from its sum
    exchange = Exchange(
        cluster, workers, table.slices, microbatches, pushes, *sizes, by_slice, compressed
    )
    hops = exchange.replicas - 1
    clamps = table.optimizer.clip_value is not None
    if by_slice and compressed and hops and pushes <= MAX_ENCODED_PUSHES and not clamps:
        # The worker beside the first backup hands its own pushes to that backup.
        first = pushes * pushed * (1 - exchange.served / hops / workers)
        if first < size:
            return replace(exchange, replicated=(first + (hops - 1) * pushes * pushed) / hops)
    return exchange


@lru_cache(maxsize=1024)
def _count_subtrees(microbatches: int, workers: int) -> int:
    return sum(len(subtrees(own, microbatches)) for own in Span(0, microbatches).split(workers))


def traffic(exchange: Exchange, seconds: float, round_trip: float) -> dict[str, Cost]:
    """Return the traffic between all machines in one exchange, by component of the cost model.

    Args:
        exchange: What is sent.
        seconds: How long the exchange takes, including the computation.
        round_trip: The network's round-trip time in seconds.
    """
    workers = exchange.workers
    primaries = exchange.primaries
    slices = exchange.slices
    backups = exchange.replicas - 1
    peers = exchange.cluster.machines + 1
    reports = workers / report_interval(workers)
    timers = (workers * HEARTBEATS_PER_TIMEOUT + LIVENESS_CHECKS_PER_TIMEOUT) / DEFAULT_TIMEOUT
    commands = reports + timers
    polls = min(1 / seconds, 10)
    reported = 220 * reports + 38 * exchange.microbatches / seconds
    pushing = workers * exchange.remote_pushes
    pulling = workers * exchange.remote_pulls
    arrays = exchange.pushes * exchange.pushed * exchange.remote_pushes + pulling * exchange.pulled
    requests = pushing * primaries
    batches = exchange.links
    metadata = 25
    if exchange.by_slice:
        stripes = min(slices, MAX_STRIPES) if primaries > 1 else 1
        requests = pushing * slices
        if exchange.compressed:
            requests += pulling * stripes
        # The slices that close while all lanes are busy share one more message.
        batches = min((STEP_LANES + 1) * exchange.links, backups * slices)
        metadata = 80
    away = 1 - exchange.cluster.colocated / workers  # one worker shares the scheduler's peer
    per_second = {
        "Reports": (2 * reports * away, reported * away),
        "Heartbeats": (1.6 * workers * away, 85 * workers * away),
        "Scheduler replication": (
            2 * backups * commands / (1 + backups * commands * round_trip),
            backups * reported,
        ),
        "Driver": (2 * polls, polls * (1600 + 300 * workers)),
        "Membership": (6.3 * peers + 2.2 * min(peers, 64), peers * (650 + 22 * min(peers, 64))),
    }
    return {
        "Gradients and weights": Cost(
            2 * requests, arrays + 140 * requests + 23 * slices * pushing
        ),
        "Slice replication": Cost(
            2 * batches, backups * (exchange.replicated + metadata * slices) + 100 * batches
        ),
        **{component: Cost(a * seconds, b * seconds) for component, (a, b) in per_second.items()},
    }


def total(costs: dict[str, Cost]) -> Cost:
    """Return the total frames and bytes of all entries in ``costs``."""
    return Cost(*map(sum, zip(*costs.values(), strict=True)))
