"""The BSP runs on which the cost model's traffic is checked."""

from __future__ import annotations

from dataclasses import dataclass

from paramserver.config.spec.table import CodecName, Compression, Optimizer, TableSpec
from paramserver_kernels.engine.optimizer import OptimizerName
from tests.harness.simulation.formulas import Cluster, Cost, Exchange, exchange_of, traffic
from tests.harness.simulation.network import MAX_LATENCY, MIN_LATENCY

ROUND_TRIP = MIN_LATENCY + MAX_LATENCY


@dataclass(frozen=True, slots=True)
class Setup:
    """A run on equal workers, in which each peer has a host of its own.

    Attributes:
        workers: The number of workers.
        shards: The number of shards in the cluster.
        replicas: Replicas per slice.
        microbatches: Microbatches per step.
        size: Elements of the table.
        optimizer: The name of the optimizer.
        min_slice_bytes: See `paramserver.config.spec.table.TableSpec`.
        colocated: True if the first peers are both shards and workers.
        codec: The compression, if any.
    """

    workers: int
    shards: int
    replicas: int
    microbatches: int
    size: int = 1 << 14
    optimizer: OptimizerName = "sgd"
    min_slice_bytes: int | None = 4096
    colocated: bool = False
    codec: CodecName | None = None

    def __str__(self) -> str:
        return (
            f"W{self.workers}-S{self.shards}-R{self.replicas}-M{self.microbatches}-{self.optimizer}"
            + "-colocated" * self.colocated
            + (f"-{self.codec}" if self.codec else "")
        )

    @property
    def table(self) -> TableSpec:
        """The run's table."""
        return TableSpec(
            size=self.size,
            consistency="bsp",
            microbatches=self.microbatches,
            optimizer=Optimizer(name=self.optimizer, learning_rate=1.0),
            min_slice_bytes=self.min_slice_bytes,
            compression=self.codec and Compression(codec=self.codec),
        )

    @property
    def roles(self) -> list[tuple[bool, bool]]:
        """For each peer, whether it is a shard and whether it is a worker."""
        peers = self.exchange.cluster.machines
        first = 0 if self.colocated else self.shards
        return [(i < self.shards, first <= i < first + self.workers) for i in range(peers)]

    @property
    def exchange(self) -> Exchange:
        """One step."""
        cluster = Cluster(self.workers, self.shards, self.replicas, self.colocated)
        return exchange_of(self.table, cluster, self.workers)

    def predict(self, seconds: float) -> dict[str, Cost]:
        """Return the cost of each component of the model, per step of ``seconds``."""
        return traffic(self.exchange, seconds, ROUND_TRIP)
