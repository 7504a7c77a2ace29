"""The frames and bytes that a run sends; `docs/concepts/scaling.md` derives the formulas."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from paramserver.base import (
    HEARTBEATS_PER_TIMEOUT,
    LIVENESS_CHECKS_PER_TIMEOUT,
    Span,
    report_interval,
)
from paramserver.cluster import BACKUP_FANOUT
from paramserver.config import DEFAULT_TIMEOUT, ITEMSIZE, TableSpec, subtrees
from paramserver.shard import MAX_SHADOWS, SliceCodec
from paramserver.shard.replication.messages import MAX_ENCODED_PUSHES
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

    An exchange is a step in BSP, a round in DiLoCo, and one push and pull per worker in SSP and ASP.

    Attributes:
        cluster: The machines.
        workers: The number of workers that take part.
        slices: The number of slices in the table.
        microbatches: The number of microbatch results that the workers report.
        pushes: The total number of arrays that the workers push.
        pushed: The bytes of one such array.
        pulled: The bytes of one pull.
        replicated: The bytes that each replica sends to the next.
    """

    cluster: Cluster
    workers: int
    slices: int
    microbatches: int
    pushes: int
    pushed: float
    pulled: float
    replicated: float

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
    def links(self) -> int:
        """The number of connections over which replicas forward updates to their successors.

        The count follows the placement of `paramserver.cluster.leader.placement.place`.
        """
        links, branches = 0, self.primaries
        for hop in range(1, self.replicas):
            branches *= min(BACKUP_FANOUT, self.cluster.shards - hop)
            links += min(branches, self.slices)
        return links


def exchange_of(table: TableSpec, cluster: Cluster, workers: int, *, rounds: bool) -> Exchange:
    """Return the traffic that one update of a table by ``workers`` workers causes.

    If ``rounds`` is True, the update is a DiLoCo round instead of a step.
    """
    size = table.size * ITEMSIZE
    pushed = pulled = size if table.compression is None else sum(SliceCodec(table).sizes)
    replicated = (1 + state_count(table.optimizer.name)) * size
    microbatches = pushes = workers
    if table.consistency == "bsp":
        microbatches = pushes = table.microbatches
        if table.combine != "mean":
            pushes = _count_subtrees(microbatches, workers)
    elif rounds:  # backups repeat a round from its pushes, or from their sum
        replicated = min(workers * pushed, size) if workers <= MAX_ENCODED_PUSHES else size
    else:
        replicated *= min(workers, 2)  # pushes that arrive during a batch share the next one
        pulled = pulled if workers <= MAX_SHADOWS else size
    return Exchange(
        cluster, workers, table.slices, microbatches, pushes, pushed, pulled, replicated
    )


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
    workers, primaries, slices = exchange.workers, exchange.primaries, exchange.slices
    backups, peers = exchange.replicas - 1, exchange.cluster.machines + 1
    remote = 1 - exchange.local_workers / (workers * primaries)
    reports = workers / report_interval(workers)
    timers = (workers * HEARTBEATS_PER_TIMEOUT + LIVENESS_CHECKS_PER_TIMEOUT) / DEFAULT_TIMEOUT
    commands, polls = reports + timers, min(1 / seconds, 10)
    reported = 220 * reports + 38 * exchange.microbatches / seconds
    arrays = exchange.pushes * exchange.pushed + workers * exchange.pulled
    per_second = {
        "Reports": (2 * reports, reported),
        "Heartbeats": (1.6 * workers, 85 * workers),
        "Scheduler replication": (
            2 * backups * commands / (1 + backups * commands * round_trip),
            backups * reported,
        ),
        "Driver": (2 * polls, polls * (1600 + 300 * workers)),
        "Membership": (6.3 * peers + 2.2 * min(peers, 64), peers * (650 + 22 * min(peers, 64))),
    }
    return {
        "Gradients and weights": Cost(
            2 * workers * primaries * remote,
            (arrays + workers * (140 * primaries + 23 * slices)) * remote,
        ),
        "Slice replication": Cost(
            2 * exchange.links, backups * (exchange.replicated + 25 * slices) + 100 * exchange.links
        ),
        **{component: Cost(a * seconds, b * seconds) for component, (a, b) in per_second.items()},
    }


def total(costs: dict[str, Cost]) -> Cost:
    """Return the total frames and bytes of all entries in ``costs``."""
    return Cost(*map(sum, zip(*costs.values(), strict=True)))
