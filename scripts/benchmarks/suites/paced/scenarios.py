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
    """

    name: str
    workload: Workload
    hosts: Hosts
    first: int = 0
    target: float | None = None


def paced_hosts(workload: Goal, speeds: tuple[float, ...], r: float) -> Hosts:
    """Return hosts whose links send the float32 model once in ``r`` steps at full speed.

    More than four hosts get a slower pace, so that they need no more of the machine than four: twice as
    many take twice as many steps on their shares, and each has twice as many shards to exchange with.
    """
    pace = workload.pace * max(len(speeds) / len(FOUR), 1.0) ** 2
    return Hosts(speeds, BITS_PER_WEIGHT * workload.parameters / (r * pace), pace)


def _paced(
    name: str, workload: Workload, speeds: tuple[float, ...] = FOUR, *, r: float = 1
) -> Scenario:
    """Return a scenario on `paced_hosts`.

    With more hosts, and on slow links, our side's search starts with a longer run.
    """
    first = len(speeds) // len(FOUR)
    if r >= 10:
        return Scenario(name, workload, paced_hosts(workload, speeds, r), first + 1)
    slowed = replace(workload, pace=FAST_LINK_SLOWDOWN * workload.pace)
    return Scenario(name, workload, paced_hosts(slowed, speeds, r), first)


def _three_models(prefix: str, hosts: int, r: int) -> tuple[Scenario, ...]:
    """Return the scenarios of a mean. A ``prefix`` gives them a tenth of the best rate."""
    transformer = workloads.TRANSFORMER if hosts <= len(FOUR) else workloads.WIDE_TRANSFORMER
    models = workloads.MNIST, workloads.LENET, transformer
    if prefix:
        models = workloads.MNIST_LOW_RATE, workloads.LENET_LOW_RATE, workloads.TRANSFORMER_LOW_RATE
    scenarios = [
        _paced(f"{prefix}{hosts}-hosts/r{r}/{name}", model, (1.0,) * hosts, r=r)
        for name, model in zip(("mnist", "lenet", "transformer"), models, strict=True)
    ]
    if prefix:  # at a low rate, only the transformer needs many more steps than one host
        firsts = 0, 0, scenarios[-1].first // 2
        scenarios = [replace(one, first=f) for one, f in zip(scenarios, firsts, strict=True)]
    return tuple(scenarios)


TARGETS = {
    ("", 4, 1): 3.5,
    ("", 4, 10): 1.8,
    ("", 8, 1): 6.0,
    ("", 8, 10): None,
    ("", 16, 1): 8.0,
    ("low-rate/", 8, 1): 7.5,
    ("low-rate/", 16, 1): 14.0,
}
"""The target of each geometric mean, by its prefix, its hosts and its r."""
MEANS = {
    f"{prefix}{hosts}-hosts/r{r}/mean": (_three_models(prefix, hosts, r), target)
    for (prefix, hosts, r), target in TARGETS.items()
}
"""The scenarios and the target of each case that is a geometric mean."""
FIXED_FIFTH = replace(_paced("", workloads.MNIST).hosts, fixed=0.2)
"""A step on a quarter of the batch takes these hosts 0.4 of the time, so they gain at most 2.5."""
TWO_REAL = Hosts((1.0, 1.0), rate=1e9, pace=None)
SCENARIOS = (
    *(one for scenarios, _ in MEANS.values() for one in scenarios),
    replace(_paced("4-hosts/r10/long", workloads.LONG, r=10), target=1.0),
    _paced("4-hosts/r50/mnist", workloads.MNIST, r=50),
    _paced("low-rate/r1/mnist", workloads.MNIST_LOW_RATE),
    Scenario("fixed-fifth/r1/mnist", workloads.MNIST, FIXED_FIFTH, first=1),
    _paced("unequal/r1/mnist", workloads.MNIST, (1.0, 1.0, 0.5, 0.05)),
    Scenario("2-real/mnist", workloads.MNIST_ACCURACY, TWO_REAL),
    Scenario("2-real/charlm-transformer", workloads.CHARLM, TWO_REAL),
)
CPU_SCENARIOS = (
    _paced("cpu/8-hosts/mnist", workloads.MNIST, (1.0,) * 8),
    _paced("cpu/16-hosts/mnist", workloads.MNIST, (1.0,) * 16),
    _paced("cpu/4-hosts/25M", workloads.LARGE),
)
"""The cases of `cpu_time`, which keep their pace on any machine."""
