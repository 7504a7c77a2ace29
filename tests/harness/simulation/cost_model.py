"""The cost model of a BSP step, which evaluates the formulas in ``docs/concepts/scaling.md``."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from paramserver.base.spans import Span
from paramserver.base.timing import (
    HEARTBEATS_PER_TIMEOUT,
    LIVENESS_CHECKS_PER_TIMEOUT,
    report_interval,
)
from paramserver.cluster.placement import place
from paramserver.config.sections import DEFAULT_TIMEOUT
from paramserver.spec.reduction import subtrees
from paramserver.spec.slicing import ITEMSIZE
from paramserver.spec.table import Optimizer, TableSpec
from paramserver_kernels.engine.optimizer import OptimizerName, state_count
from tests.harness.simulation.network import MAX_LATENCY, MIN_LATENCY

ROUND_TRIP = MIN_LATENCY + MAX_LATENCY
PAGE = Path(__file__).resolve().parents[3] / "docs/concepts/scaling.md"
_TERM = re.compile(r"^\| ([^|`]+) \| (step|second) \| `(.+)` \| `(.+)` \|$", re.MULTILINE)


class Cost(NamedTuple):
    """A number of frames and their bytes."""

    frames: float
    bytes: float


@dataclass(frozen=True, slots=True)
class Setup:
    """A run on dedicated shards and equal workers.

    Attributes:
        workers: The number of workers.
        shards: The number of shards in the cluster.
        replicas: Replicas per slice.
        microbatches: Microbatches per step.
        size: Elements of the table.
        optimizer: The name of the optimizer.
        min_slice_bytes: See `paramserver.spec.table.TableSpec`.
    """

    workers: int
    shards: int
    replicas: int
    microbatches: int
    size: int = 1 << 14
    optimizer: OptimizerName = "sgd"
    min_slice_bytes: int | None = 4096

    def __str__(self) -> str:
        return (
            f"W{self.workers}-S{self.shards}-R{self.replicas}-M{self.microbatches}-{self.optimizer}"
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
        )

    def symbols(self, seconds: float) -> dict[str, float]:
        """Return the value of each symbol in the page's formulas, for steps of ``seconds``."""
        slices, count = self.table.slices, self.microbatches
        chains = [chain for _, chain in place(slices, ["host"] * self.shards, self.replicas)]
        shares = Span(0, count).split(self.workers)
        reports = self.workers / report_interval(self.workers)
        return {
            "W": self.workers,
            "S": len({chain[0] for chain in chains}),
            "R": len(chains[0]),
            "M": count,
            "N": self.workers + self.shards + 1,
            "n": slices,
            "B": self.size * ITEMSIZE,
            "K": state_count(self.optimizer),
            "T": sum(len(subtrees(share, count)) for share in shares),
            "L": len({chain[: i + 1] for chain in chains for i in range(1, len(chain))}),
            "r": reports,
            "c": reports
            + (self.workers * HEARTBEATS_PER_TIMEOUT + LIVENESS_CHECKS_PER_TIMEOUT)
            / DEFAULT_TIMEOUT,
            "v": 1 / seconds,
            "t": ROUND_TRIP,
        }


def predict(setup: Setup, seconds: float) -> dict[str, Cost]:
    """Return the cost of each term of the model, per step of ``seconds``."""
    symbols = {"__builtins__": {"min": min}, **setup.symbols(seconds)}
    return {
        name: Cost(*(eval(f, symbols) * (seconds if per == "second" else 1) for f in formulas))
        for name, per, *formulas in _TERM.findall(PAGE.read_text())
    }


def total(costs: dict[str, Cost]) -> Cost:
    """Return the sum of all terms."""
    return Cost(*map(sum, zip(*costs.values(), strict=True)))
