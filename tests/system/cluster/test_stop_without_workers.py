"""A run ends even if its workers, its scheduler or a shard stop responding."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.checkpoint.runs.saved import load_latest
from paramserver.errors import TryAgain
from paramserver.scheduler.messages import Heartbeat, Report, StopRun, WatchRun
from paramserver.training.driver.driver import Driver
from tests.harness.cluster import cluster, plan_of, recipe_of, train_reference


async def hang(_: Any) -> None:
    """Handle a request by never replying."""
    await asyncio.Event().wait()


async def test_applied_but_unreported_steps_are_checkpointed(tmp_path: Path) -> None:
    recipe = recipe_of(train__epochs=10_000, cluster__timeout=1.0)
    plan = plan_of(recipe)
    drivers: list[Driver] = []
    reported: list[int] = []

    async with cluster(shards=1, workers=1, timeout=1.0) as running:
        handlers = running.peers[0].requests.handlers

        def on_progress(state: dict[str, Any]) -> None:
            reported.append(state["steps"])
            if state["steps"]:  # drop all further messages from the worker
                handlers.update({Report: hang, Heartbeat: hang})
            if state["evicted"]:
                drivers[0].stop("enough")

        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        result, weights = await running.train(plan, spec, tmp_path, on_progress, drivers.append)
    assert (result.status, result.stopped_because) == ("stopped", "enough")
    saved = load_latest(tmp_path)
    assert saved.run["steps"] == result.steps > reported[-1]
    alone = train_reference(recipe, 1, "numpy", steps=saved.run["steps"])
    assert np.allclose(weights, alone, atol=1e-5)


async def test_stopping_an_unreachable_run_times_out(tmp_path: Path) -> None:
    plan = plan_of(recipe_of(train__epochs=10_000, cluster__timeout=1.0))
    drivers: list[Driver] = []

    async with cluster(shards=1, workers=1, timeout=1.0) as running:
        handlers = running.peers[0].requests.handlers

        def on_progress(state: dict[str, Any]) -> None:
            if state["steps"]:
                handlers.update({WatchRun: hang, StopRun: hang})
                drivers[0].stop("enough")

        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        assert spec.recovery_timeout == 60
        with pytest.raises(TryAgain, match="did not respond"):
            async with asyncio.timeout(spec.recovery_timeout / 2):
                await running.train(plan, spec, tmp_path, on_progress, drivers.append)


@pytest.mark.parametrize("stopped", [False, True])
async def test_run_ends_after_losing_a_shard_and_the_coordinator(
    tmp_path: Path, stopped: bool
) -> None:
    timeouts = {"timeout": 1.0, "recovery_timeout": 60.0 if stopped else 0.3}
    plan = plan_of(recipe_of(train__epochs=10_000, cluster=timeouts))
    spec = plan.spec(workers=1, min_workers=1, min_shards=2)
    steps = asyncio.Event()
    drivers: list[Driver] = []

    async with (
        cluster(shards=2, workers=1, timeout=1.0) as running,
        running.another_driver() as driven,
    ):
        training = asyncio.create_task(
            driven.train(
                plan, spec, tmp_path, lambda state: state["steps"] and steps.set(), drivers.append
            )
        )
        await steps.wait()
        host = running.host
        shards = running.peers[:2]
        dead = next(one for one in shards if not one.runs.is_primary(spec.name))
        await asyncio.gather(host._listener.close(0.1), dead._listener.close(0.1))
        if stopped:
            drivers[0].stop("enough")
        with pytest.raises(TryAgain, match="did not respond" if stopped else dead.me.name):
            await asyncio.wait_for(training, 30.0)
