"""Staleness bounds and the overlap of communication with computation in SSP and ASP."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.shard.messages import Pull
from paramserver.training.task import Compute
from tests.harness.cluster import cluster, plan_of, recipe_of, train
from tests.harness.computes import Poisoned, StartTogether, Wrapped

MAX_WAIT = 0.5
"""Seconds after which a blocked worker continues, since the others may have run out of work."""


class Steps:
    """Thread-safe named counters, such as gradients per worker, that a test can wait on."""

    def __init__(self) -> None:
        self.done: dict[str, int] = {}
        self._changed = threading.Condition()

    def count(self, name: str) -> None:
        with self._changed:
            self.done[name] = self.done.get(name, 0) + 1
            self._changed.notify_all()

    def wait_for(self, name: str, number: int, seconds: float = MAX_WAIT) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self.done.get(name, 0) >= number, seconds)


def slowed(lead: int) -> dict[str, Callable[[Compute], Compute]]:
    """Let worker-1 finish a step only when worker-2 is ``lead`` steps ahead of it."""
    steps = Steps()

    def slow(inner: Compute) -> Compute:
        def before() -> None:
            steps.wait_for("worker-2", steps.done.get("worker-1", 0) + lead)

        return Wrapped(inner, before, lambda: steps.count("worker-1"))

    def fast(inner: Compute) -> Compute:
        return Wrapped(inner, lambda: None, lambda: steps.count("worker-2"))

    return {"worker-1": slow, "worker-2": fast}


@pytest.mark.parametrize("bound", [1, 3])
async def test_ssp_staleness_reaches_but_never_exceeds_the_bound(
    tmp_path: Path, bound: int
) -> None:
    recipe = recipe_of(
        consistency="ssp", mode="gradient", staleness=bound, train__batch_size=16, train__epochs=1
    )
    result, _ = await train(recipe, tmp_path, shards=1, workers=2, wrap=slowed(bound + 1))
    assert result.status == "done"
    assert result.examples == 1438
    assert result.staleness["max_lead"] == result.staleness["bound"] == bound
    assert result.staleness["mean"] > 0


async def test_asp_staleness_is_unbounded(tmp_path: Path) -> None:
    lead = 20  # five times the default bound of SSP
    steps = Steps()
    leads: list[int] = []

    def hold() -> None:
        steps.count("worker-1")
        if steps.done["worker-1"] == 1:
            steps.wait_for("worker-2", lead, seconds=20.0)
            leads.append(steps.done["worker-2"])

    def follow() -> None:
        steps.wait_for("worker-1", 1, seconds=20.0)  # or the run may end before it has any work
        steps.count("worker-2")

    wrap: dict[str, Callable[[Compute], Compute]] = {
        "worker-1": lambda inner: Wrapped(inner, hold, lambda: None),
        "worker-2": lambda inner: Wrapped(inner, follow, lambda: None),
    }
    recipe = recipe_of(mode="hogwild", train__batch_size=16, train__epochs=1, cluster__timeout=30.0)
    result, _ = await train(recipe, tmp_path, shards=1, workers=2, wrap=wrap)
    assert leads[0] >= lead
    assert result.status == "done"
    assert result.examples == 1438
    assert result.staleness["bound"] is None
    assert result.staleness["mean"] > 0


@pytest.mark.parametrize("consistency", ["ssp", "asp"])
async def test_next_pull_overlaps_computation(tmp_path: Path, consistency: str) -> None:
    recipe = recipe_of(
        consistency=consistency, mode="gradient", train__batch_size=128, train__epochs=1
    )
    plan = plan_of(recipe)
    pulls = Steps()
    seen: list[bool] = []

    def watch(inner: Compute) -> Compute:
        def before() -> None:
            # This step's weights are already pulled, so one more pull is the prefetch.
            wanted = len(seen) + 2
            pulls.wait_for("pull", wanted, 30.0)
            seen.append(pulls.done.get("pull", 0) >= wanted)

        return Wrapped(inner, before, lambda: None)

    async with cluster(shards=1, workers=1, wrap={"worker-1": watch}) as running:
        shard = running.peers[0]
        answer = shard.requests.handlers[Pull]

        def counted(request: Any) -> Any:
            pulls.count("pull")
            return answer(request)

        shard.requests.handlers[Pull] = counted
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
    assert result.status == "done"
    assert len(seen) == 12
    assert all(seen)


@pytest.mark.parametrize("reports_nan", [True, False])
@pytest.mark.parametrize("consistency", ["bsp", "ssp", "asp"])
async def test_worker_producing_nan_is_evicted_and_the_others_finish(
    tmp_path: Path, consistency: str, reports_nan: bool
) -> None:
    recipe = recipe_of(consistency=consistency, mode="gradient", train__epochs=1)
    states: list[dict[str, Any]] = []
    start = StartTogether(3)

    def on_progress(state: dict[str, Any]) -> None:
        states.append(state)
        start.observe(state)

    wrap = {
        "peer-0": start.wrap,
        "peer-1": lambda inner: start.wrap(Poisoned(inner, reports_nan)),
        "peer-2": start.wrap,
    }
    result, weights = await train(recipe, tmp_path, both=3, wrap=wrap, progress=on_progress)
    assert result.status == "done"
    assert result.examples == 1438
    assert np.isfinite(weights).all()
    assert list(states[-1]["evicted"]) == ["peer-1"]
    assert "NaN or infinity" in states[-1]["evicted"]["peer-1"]
    assert result.pushes["rejected"] == 0, "no shard may get a part of the gradient"


async def test_run_fails_as_diverged_if_every_worker_produces_nan(tmp_path: Path) -> None:
    recipe = recipe_of(train__epochs=1)
    wrap = {f"peer-{i}": lambda inner: Poisoned(inner, True) for i in range(2)}
    result, _ = await train(recipe, tmp_path, both=2, wrap=wrap)
    assert result.status == "failed"
    assert "training diverged" in str(result.error)
    assert "lower train.learning_rate" in str(result.error)
