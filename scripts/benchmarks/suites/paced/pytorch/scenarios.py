"""The cases of the suite: which hosts train which task to which quality, and the targets."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from paramserver.errors import NotReady
from scripts.benchmarks.suites.paced.runs import Hosts
from scripts.benchmarks.suites.paced.scenarios import BITS_PER_WEIGHT, FAST_LINK_SLOWDOWN, FOUR
from scripts.benchmarks.suites.paced.workloads import MNIST, Goal


@dataclass(frozen=True)
class ScriptGoal(Goal):
    """The goal of the model whose key in `models.TASKS` is ``task``."""

    task: str


# Each quality is the loss of one host after 2,000 steps, as the median of the seeds 1 to 3.
CNN = ScriptGoal("cnn", parameters=55_066, quality=0.0632, needed_steps=2000, pace=0.1)
TRANSFORMER = ScriptGoal(
    "transformer", parameters=59_521, quality=1.923, needed_steps=2000, pace=0.1
)

LOW_RATE = replace(TRANSFORMER, task="low-rate-transformer", quality=2.111)
"""A tenth of Adam's best rate, as in most public recipes."""
LOW_RATE_CNN = replace(CNN, task="low-rate-cnn", quality=0.125)
HIGH_RATE = replace(CNN, task="high-rate-cnn", quality=0.0661)
"""Three times SGD's best rate."""


@dataclass(frozen=True)
class Scenario:
    """Several paced hosts that train one task.

    Attributes:
        name: The name of the case that compares them with one host.
        goal: What they train.
        r: The steps of one host in which a link sends the float32 model.
        first: The index of the length at which the search for our side starts. The index 0 is the
            goal's ``needed_steps``, and 2 is twice that.
        speeds: The speed of each host. The first one has the driver.
        fixed: See `Hosts.fixed`.
    """

    name: str
    goal: ScriptGoal
    r: float
    first: int
    speeds: tuple[float, ...] = FOUR
    fixed: float = 0.0

    @property
    def hosts(self) -> Hosts:
        """The hosts with their links and their pace."""
        rate = BITS_PER_WEIGHT * self.goal.parameters / (self.r * self.goal.pace)
        return Hosts(self.speeds, rate, self.goal.pace, self.fixed)

    def slowed(self, factor: float) -> Scenario:
        """Return this scenario with steps and transfers that take ``factor`` times as long."""
        return replace(self, goal=replace(self.goal, pace=factor * self.goal.pace))


R1_PACE = 0.14
"""On a fast link, the workers exchange the whole model after each step, which needs more CPU time."""
R10_PACE = 0.1
LOCKSTEP_SLOWDOWNS = {1: 2.0, 10: 1.5}
"""By r. More than four workers would queue for the CPU, which all need at once in each exchange."""


def _scenarios(prefix: str, hosts: int, r: int) -> tuple[Scenario, ...]:
    """Return the scenarios of a mean; see `paced.scenarios.paced_hosts` for their pace."""
    pace = (R1_PACE if r == 1 else R10_PACE) * (hosts / len(FOUR)) ** 2
    is_large = hosts > len(FOUR)
    pace *= LOCKSTEP_SLOWDOWNS[r] if is_large else 1
    goals = (LOW_RATE_CNN, LOW_RATE) if prefix else (CNN, TRANSFORMER)
    first = (4 if r > 1 else 1) if is_large and not prefix else int(r > 1)
    return tuple(
        Scenario(
            f"{prefix}{hosts}-hosts/r{r}/{name}", replace(goal, pace=pace), r, first, (1.0,) * hosts
        )
        for name, goal in zip(("cnn", "transformer"), goals, strict=True)
    )


TARGETS = {
    ("", 4, 1): 2.8,
    ("", 4, 10): 2.2,
    ("", 8, 1): 4.5,
    ("", 8, 10): None,
    ("", 16, 1): None,
    ("low-rate/", 8, 1): None,
    ("low-rate/", 16, 1): None,
}
"""The target of each geometric mean, by its prefix, its hosts and its r."""
MEANS = {
    f"{prefix}{hosts}-hosts/r{r}/mean": (_scenarios(prefix, hosts, r), target)
    for (prefix, hosts, r), target in TARGETS.items()
}
"""The scenarios and the target of each case that is a geometric mean."""
UNEQUAL = Scenario(
    "unequal/r1/transformer", TRANSFORMER, r=1, first=1, speeds=(1.0, 1.0, 0.5, 0.05)
)
OTHER_RECIPES = (
    Scenario("low-rate/r1/transformer", replace(LOW_RATE, pace=R1_PACE), r=1, first=0),
    Scenario("high-rate/r1/cnn", replace(HIGH_RATE, pace=R1_PACE), r=1, first=0),
    Scenario("fixed-fifth/r1/transformer", TRANSFORMER, r=1, first=0, fixed=0.2),
)
SCENARIOS = (
    *(one for scenarios, _ in MEANS.values() for one in scenarios),
    *OTHER_RECIPES,
    UNEQUAL,
)
WITHOUT_SLOWEST = Scenario(
    "3-hosts/r1/transformer", TRANSFORMER, r=1, first=1, speeds=(1.0, 1.0, 0.5)
)
SLOWEST_CASE = "slowest-host/r1/transformer"
"""The case that compares `UNEQUAL` with `WITHOUT_SLOWEST`."""
SLOWEST_TARGET = 1 / 1.1
LARGE = ScriptGoal("large", parameters=25_012_950, quality=0.0, needed_steps=120, pace=0.8)
REAL_SIZE = Scenario("real-size/25M/step", LARGE, r=1, first=0, speeds=(1.0, 1.0))
"""Two hosts at 1 Gbit/s, whose CPUs also do the arithmetic that a GPU would take over."""
WITHOUT_EXCHANGE = replace(REAL_SIZE, speeds=(2.0,))
"""One host that takes as long for the whole batch as each of those for its half."""
MLP = ScriptGoal(
    "mlp",
    parameters=MNIST.parameters,
    quality=MNIST.quality,
    needed_steps=MNIST.needed_steps,
    pace=FAST_LINK_SLOWDOWN * MNIST.pace,
)
LIKE_MNIST = {
    name: Scenario(name, MLP, r=1, first=0, speeds=(1.0,) * hosts)
    for hosts in (4, 8, 16)
    for name in [f"{hosts}-hosts/r1/mnist"]
}
"""What DDP trains in place of the built-in model, in these cases of the suite ``paced``."""


class DdpSetting(NamedTuple):
    """A way in which DDP communicates less often.

    Attributes:
        timed_steps: The length of the run that measures its seconds per step, in whole cycles.
        accumulate: The batches whose gradients make one update.
        period: With post-local SGD, the steps between two averages of the models.
        matrix_rank: With PowerSGD, the rank of the approximation of each gradient.
        rate_factor: The factor on the task's learning rate.
    """

    timed_steps: int
    accumulate: int = 1
    period: int | None = None
    matrix_rank: int | None = None
    rate_factor: float = 1.0


DDP_SETTINGS = {
    "no accumulation": DdpSetting(8),
    "accumulation of 4": DdpSetting(16, accumulate=4),
    "accumulation of 16": DdpSetting(32, accumulate=16),
    "post-local SGD every 10": DdpSetting(30, period=10),
    "post-local SGD every 30": DdpSetting(60, period=30),
    "post-local SGD every 100": DdpSetting(100, period=100),
    "PowerSGD of rank 1": DdpSetting(32, matrix_rank=1),
    "PowerSGD of rank 4": DdpSetting(32, matrix_rank=4),
}
MLP_SETTINGS = {
    f"{name} at {factor:g} times the recipe's rate": setting._replace(rate_factor=factor)
    for name, setting in DDP_SETTINGS.items()
    for factor in (MNIST.rate_factor, 2 * MNIST.rate_factor)
    if setting.period is not None or factor == MNIST.rate_factor
}
"""The settings for `LIKE_MNIST`, whose task has the recipe's own rate.

Synchronous DDP computes what one host does, so it gets the rate that is tuned for one host. An average
of models has less noise than each of them, so post-local SGD also tries twice that rate.
"""
DDP_FIRST = 2
"""The highest index of a length at which the search for a setting of DDP starts."""


def data_directory() -> Path:
    """Return the directory of the tasks' data sets, or raise `NotReady` if none is named."""
    if not (path := os.environ.get("PARAMSERVER_DATA")):
        raise NotReady("set PARAMSERVER_DATA to a directory with mnist/ and tinyshakespeare/")
    return Path(path).absolute()
