"""A run ends though its workers, its scheduler or a shard are heard no more."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.checkpoint.files import load_latest
from paramserver.errors import TryAgain
from paramserver.training.driver.driver import Driver
from paramserver.wire.messages.scheduler import Heartbeat, Report, StopRun, WatchRun
from tests.harness.cluster import cluster, plan_of, recipe_of, train_alone


async def lose(_: Any) -> None:
    """Never answer."""
    await asyncio.Event().wait()


async def test_a_step_that_the_shards_have_and_no_worker_reported_is_saved(tmp_path: Path) -> None:
    recipe = recipe_of(train__epochs=10_000, cluster__timeout=1.0)
    plan = plan_of(recipe)
    drivers: list[Driver] = []

    async with cluster(shards=1, workers=1, timeout=1.0) as running:
        handlers = running.peers[0].requests.handlers

        def note(state: dict[str, Any]) -> None:
            if state["steps"]:  # from now on the worker is heard no more
                handlers.update({Report: lose, Heartbeat: lose})
            if state["evicted"]:
                drivers[0].stop("enough")

        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        result, weights = await running.train(plan, spec, tmp_path, note, drivers.append)
    assert (result.status, result.stopped_because) == ("stopped", "enough")
    saved = load_latest(tmp_path, print)
    assert saved.run["steps"] == result.steps + 1
    alone = train_alone(recipe, 1, "numpy", steps=saved.run["steps"])
    assert np.allclose(weights, alone, atol=1e-5)


async def test_a_run_out_of_reach_ends_a_timeout_after_it_was_to_stop(tmp_path: Path) -> None:
    plan = plan_of(recipe_of(train__epochs=10_000, cluster__timeout=1.0))
    drivers: list[Driver] = []

    async with cluster(shards=1, workers=1, timeout=1.0) as running:
        handlers = running.peers[0].requests.handlers

        def note(state: dict[str, Any]) -> None:
            if state["steps"]:
                handlers.update({WatchRun: lose, StopRun: lose})
                drivers[0].stop("enough")

        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        assert spec.recovery_timeout == 60
        with pytest.raises(TryAgain, match="a peer did not respond within 1 s"):
            async with asyncio.timeout(20):
                await running.train(plan, spec, tmp_path, note, drivers.append)


@pytest.mark.parametrize("stopped", [False, True])
async def test_a_run_that_lacks_a_shard_and_the_coordinator_ends(
    tmp_path: Path, stopped: bool
) -> None:
    patience = {"timeout": 1.0, "recovery_timeout": 60.0 if stopped else 0.3}
    plan = plan_of(recipe_of(train__epochs=10_000, cluster=patience))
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
        host, shards = running.host, running.peers[:2]
        dead = next(one for one in shards if not one.runs.is_primary(host.view.map))
        await asyncio.gather(host._listener.close(0.1), dead._listener.close(0.1))
        if stopped:
            drivers[0].stop("enough")
        with pytest.raises(TryAgain, match="did not respond" if stopped else dead.me.name):
            await asyncio.wait_for(training, 10.0)
