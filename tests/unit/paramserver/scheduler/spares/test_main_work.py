"""The time of the code under ``is_main`` is no reason to set the main worker aside."""

from __future__ import annotations

from paramserver.scheduler.messages import Speed
from paramserver.scheduler.spares.model import WorkerCost, spread_main_work


def test_only_a_faster_worker_would_validate_sooner() -> None:
    speeds = {
        "main": Speed(1, periodic=8),
        "equal": Speed(1),
        "fast": Speed(0.25),
        "slow": Speed(2),
    }
    costs = spread_main_work({name: WorkerCost(name, one) for name, one in speeds.items()}, "main")
    assert [cost.speed.periodic for cost in costs.values()] == [8, 8, 2, 8]
