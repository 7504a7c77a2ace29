"""Neither noise nor the code under ``is_main`` is a reason to set the main worker aside."""

from __future__ import annotations

import pytest

from paramserver.scheduler.messages import LinkSpeed, Speed
from paramserver.scheduler.spares.choice import SpareLimits, best_subset
from paramserver.scheduler.spares.model import StepModel, WorkerCost, spread_main_work


def test_only_a_faster_worker_would_validate_sooner() -> None:
    speeds = {
        "main": Speed(1, periodic=8),
        "equal": Speed(1),
        "fast": Speed(0.25),
        "slow": Speed(2),
    }
    costs = spread_main_work({name: WorkerCost(name, one) for name, one in speeds.items()}, "main")
    assert [cost.speed.periodic for cost in costs.values()] == [8, 8, 2, 8]


@pytest.mark.parametrize(("slowness", "kept"), [(1.05, "main"), (1.2, "other")])
def test_main_worker_stays_unless_it_is_clearly_slower(slowness: float, kept: str) -> None:
    workers = {"main": WorkerCost("a", Speed(slowness)), "other": WorkerCost("b", Speed(1))}
    links = dict.fromkeys("ab", LinkSpeed(byte=1))
    model = StepModel(workers, links, examples=2, microbatches=2, payload=100)
    limits = SpareLimits(lone_hosts=frozenset("ab"), preferred="main")
    both = frozenset(workers)
    assert best_subset(model, both, both, limits, lambda one: model.predict(one).seconds) == {kept}
