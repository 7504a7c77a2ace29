"""The cases of the suite: which hosts train which workload, and the targets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from scripts.benchmarks.suites.paced import workloads
from scripts.benchmarks.suites.paced.runs import Hosts
from scripts.benchmarks.suites.paced.workloads import Goal, Workload

BITS_PER_WEIGHT = 32
FOUR = (1.0,) * 4
"""The speeds of the hosts for which the workloads' paces are chosen."""


@dataclass(frozen=True)
class Scenario:
    """One comparison of several hosts with one.

    Attributes:
        name: The name of its case.
        workload: What both sides train.
        hosts: Our side; the other one is a single host of the full speed.
        first: The index of the length at which the search for our side starts. The index 0 is about
            what one host needs, and 2 is twice that.
        target: The ratio that the project aims for; None if there is none.
        keys: Overrides for our side, which otherwise has the defaults of ASP.
        is_plotted: Whether the README plots its loss over time, which takes some shorter runs.
    """

    name: str
    workload: Workload
    hosts: Hosts
    first: int = 2
    target: float | None = None
    keys: Mapping[str, Any] = field(default_factory=dict)
    is_plotted: bool = False


def paced_hosts(workload: Goal, speeds: tuple[float, ...], r: float) -> Hosts:
    """Return hosts whose links send the float32 model once in ``r`` steps at full speed.

    More than four hosts get a slower pace, so that they need no more of the machine than four.
    """
    pace = workload.pace * max(len(speeds) / len(FOUR), 1.0)
    return Hosts(speeds, BITS_PER_WEIGHT * workload.parameters / (r * pace), pace)


def _paced(
    name: str,
    workload: Workload,
    speeds: tuple[float, ...] = FOUR,
    *,
    r: float = 1,
    first: int = 2,
    target: float | None = None,
) -> Scenario:
    """Return a scenario on `paced_hosts`."""
    return Scenario(name, workload, paced_hosts(workload, speeds, r), first, target)


def _deltas_and_diloco(
    name: str, workload: Workload, r: float, codec: str, local_steps: int
) -> tuple[Scenario, Scenario]:
    """Return a scenario with compressed deltas, and the same one with DiLoCo."""
    scenario = _paced(name, workload, r=r)
    deltas = {"train.compression": codec}
    diloco = {**deltas, "mode": "diloco", "train.local_steps": local_steps}
    return (
        replace(scenario, name=f"{name}/deltas", keys=deltas),
        replace(scenario, name=f"{name}/diloco", keys=diloco),
    )


MEAN = "4-hosts/r1/mean"
MEAN_TARGET = 1.5
IN_MEAN = (
    replace(_paced("4-hosts/r1/mnist", workloads.MNIST), is_plotted=True),
    _paced("4-hosts/r1/lenet", workloads.LENET),
    _paced("4-hosts/r1/transformer", workloads.TRANSFORMER),
)
"""The scenarios of which the case `MEAN` is the geometric mean."""
TWO_REAL = Hosts((1.0, 1.0), rate=1e9, pace=None)
SCENARIOS = (
    *IN_MEAN,
    _paced("4-hosts/r10/long", workloads.LONG, r=10, target=1.0),
    _paced("4-hosts/r10/mnist", workloads.MNIST, r=10),
    *_deltas_and_diloco("compressed/r1/mnist", workloads.MNIST, 1, "int8", local_steps=10),
    *_deltas_and_diloco("compressed/r10/long", workloads.LONG, 10, "int4", local_steps=50),
    *_deltas_and_diloco("compressed/r50/long", workloads.LONG, 50, "int4", local_steps=100),
    _paced("unequal/r1/mnist", workloads.MNIST, (1.0, 1.0, 0.5, 0.05)),
    _paced("8-hosts/r1/mnist", workloads.MNIST, (1.0,) * 8, first=4),
    Scenario("2-real/mnist", workloads.MNIST_ACCURACY, TWO_REAL, first=1),
    Scenario("2-real/charlm-transformer", workloads.CHARLM, TWO_REAL, first=1),
)
