"""The cases of the suite: which hosts train which workload, and the targets."""

from __future__ import annotations

from dataclasses import dataclass, replace

from scripts.benchmarks.suites.paced import workloads
from scripts.benchmarks.suites.paced.runs import Hosts
from scripts.benchmarks.suites.paced.workloads import Goal, Workload

BITS_PER_WEIGHT = 32
FOUR = (1.0,) * 4
"""The speeds of the hosts for which the workloads' paces are chosen."""
FAST_LINK_SLOWDOWN = 1.5
"""On a fast link, a worker exchanges a fragment after every step, which would saturate the machine."""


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
        is_plotted: Whether the README plots its loss over time, which takes some shorter runs.
    """

    name: str
    workload: Workload
    hosts: Hosts
    first: int = 0
    target: float | None = None
    is_plotted: bool = False


def paced_hosts(workload: Goal, speeds: tuple[float, ...], r: float) -> Hosts:
    """Return hosts whose links send the float32 model once in ``r`` steps at full speed.

    More than four hosts get a slower pace, so that they need no more of the machine than four.
    """
    pace = workload.pace * max(len(speeds) / len(FOUR), 1.0)
    return Hosts(speeds, BITS_PER_WEIGHT * workload.parameters / (r * pace), pace)


def _paced(
    name: str, workload: Workload, speeds: tuple[float, ...] = FOUR, *, r: float = 1
) -> Scenario:
    """Return a scenario on `paced_hosts`. On slow links, our side's search starts with a longer run."""
    if r >= 10:
        return Scenario(name, workload, paced_hosts(workload, speeds, r), first=2)
    slowed = replace(workload, pace=FAST_LINK_SLOWDOWN * workload.pace)
    return Scenario(name, workload, paced_hosts(slowed, speeds, r), first=1)


def _three_models(r: int) -> tuple[Scenario, ...]:
    """Return the scenarios of a mean, each on four hosts."""
    return (
        replace(_paced(f"4-hosts/r{r}/mnist", workloads.MNIST, r=r), is_plotted=r == 1),
        _paced(f"4-hosts/r{r}/lenet", workloads.LENET, r=r),
        _paced(f"4-hosts/r{r}/transformer", workloads.TRANSFORMER, r=r),
    )


R1 = _three_models(r=1)
R10 = _three_models(r=10)
MEANS = {"4-hosts/r1/mean": (R1, 2.5), "4-hosts/r10/mean": (R10, 1.8)}
"""The scenarios and the target of each case that is a geometric mean."""
FIXED_FIFTH = replace(R1[0].hosts, fixed=0.2)
"""A step on a quarter of the batch takes these hosts 0.4 of the time, so they gain at most 2.5."""
TWO_REAL = Hosts((1.0, 1.0), rate=1e9, pace=None)
SCENARIOS = (
    *R1,
    *R10,
    replace(_paced("4-hosts/r10/long", workloads.LONG, r=10), target=1.0),
    _paced("4-hosts/r50/mnist", workloads.MNIST, r=50),
    _paced("low-rate/r1/mnist", workloads.MNIST_LOW_RATE),
    Scenario("fixed-fifth/r1/mnist", workloads.MNIST, FIXED_FIFTH, first=1),
    _paced("unequal/r1/mnist", workloads.MNIST, (1.0, 1.0, 0.5, 0.05)),
    _paced("8-hosts/r1/mnist", workloads.MNIST, (1.0,) * 8),
    Scenario("2-real/mnist", workloads.MNIST_ACCURACY, TWO_REAL),
    Scenario("2-real/charlm-transformer", workloads.CHARLM, TWO_REAL),
)
