"""Runs that cannot be done as they are asked for: refused by name, and the peers take the next one."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from paramserver.errors import BadMessage, ParamserverError, UserError
from paramserver.spec.run import RunSpec
from paramserver.wire.messages.scheduler import Report
from paramserver.wire.messages.shard import Pull, Push
from tests.harness.cluster import cluster, plan_of, recipe_of, until
from tests.harness.computes import Wrapped


async def test_a_run_of_a_newer_release_is_refused_at_once_in_one_line(tmp_path: Path) -> None:
    class Newer(RunSpec):
        colour: str = "red"

    async with cluster(both=1) as running:
        plan = plan_of(recipe_of(train__epochs=1))
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        async with asyncio.timeout(3.0):
            with pytest.raises(UserError) as caught:
                await running.train(plan, Newer(**spec.model_dump()), tmp_path, lambda _: None)
        assert str(caught.value).startswith(
            f"run {plan.run} was rejected: invalid configuration: colour: unknown key"
        )
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert result.status == "done"


RECIPE = recipe_of(train__epochs=1)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"recipe": {"model": {"layers": [3]}}}, "model.layers.0: must be a table of keys"),
        ({"recipe": dict.fromkeys(map(str, range(10_000)))}, "model: missing (and 10001 more)"),
        ({"recipe": {**RECIPE.dump(), "data": {"path": "/a\0b.csv"}}}, "not a valid file name"),
        ({"recipe": recipe_of(model__layers=[{"units": 10}]).dump()}, "the recipe's model has 650"),
        ({"data_fingerprint": "another"}, "its data differs from the run's"),
    ],
    ids=["types", "many", "path", "size", "data"],
)
async def test_workers_decline_a_recipe_that_they_cannot_follow_and_take_the_next_run(
    changes: dict[str, Any], reason: str, tmp_path: Path
) -> None:
    plan = plan_of(RECIPE)
    spec = plan.spec(workers=1, min_workers=1, min_shards=1)
    strange = spec.model_copy(update={"name": "strange", **changes})
    async with cluster(shards=1, workers=1) as running:
        records = running.host.coordinator.records
        await records.put_config("strange", strange.model_dump(mode="json"))
        run = running.peers[0].runs
        await until(lambda: (run.document() or {}).get("error") is not None)
        assert reason in str((run.document() or {})["error"])
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert result.status == "done"


async def test_a_worker_whose_pushes_are_refused_takes_the_next_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    plan = plan_of(recipe_of(consistency="asp", train__epochs=1_000_000))
    spec = plan.spec(workers=1, min_workers=1, min_shards=2)
    going, stands = threading.Event(), threading.Event()
    going.set()

    def before() -> None:
        if not going.is_set():
            stands.set()
            going.wait(30)

    slow = {"worker-2": lambda inner: Wrapped(inner, before, lambda: None)}
    async with cluster(shards=2, workers=1, wrap=slow) as running:
        coordinator, view = running.host.coordinator, running.host.view
        await coordinator.records.put_config(plan.run, spec.model_dump(mode="json"))
        scheduler = running.peers[0].runs
        await until(lambda: (scheduler.document() or {}).get("steps", 0) > 0)
        # Somebody gives all slices to the other shard, which has no weights for them, while the worker
        # has weights and no gradient yet.
        going.clear()
        await until(stands.is_set)
        moved = view.map.dump()
        moved["serial"] += 1
        entry = moved["tables"][spec.table_name]
        for block in entry["blocks"]:
            block[1] = [1]
        await coordinator.documents.put("/local/1/map", moved)
        await until(lambda: all(one.view.map.serial >= moved["serial"] for one in running.peers))
        going.set()
        await until(lambda: f"stopped computing for run {plan.run}" in caplog.text)
        await coordinator.records.delete_config(plan.run)
        plan = plan_of(RECIPE)
        spec = plan.spec(workers=1, min_workers=1, min_shards=2)
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert result.status == "done"


@pytest.mark.parametrize(
    ("asked", "error"),
    [
        (Push, ZeroDivisionError("a fault that nobody thought of")),
        (Pull, BadMessage("the message cannot be read")),
        (Report, UserError("an error that is none of a scheduler's")),
    ],
)
async def test_a_peer_that_fails_at_a_request_ends_a_run_and_no_worker(
    asked: type, error: Exception, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_: Any) -> None:
        raise error

    plan = plan_of(recipe_of(consistency="asp", train__epochs=1_000_000))
    spec = plan.spec(workers=1, min_workers=1, min_shards=1)
    async with cluster(shards=1, workers=1) as running:
        records, shard = running.host.coordinator.records, running.peers[0]
        await records.put_config(plan.run, spec.model_dump(mode="json"))
        await until(lambda: (shard.runs.document() or {}).get("steps", 0) > 0)
        serving = shard.requests.handlers[asked]
        shard.requests.handlers[asked] = fail
        await until(lambda: f"stopped computing for run {plan.run}" in caplog.text)
        shard.requests.handlers[asked] = serving
        await records.delete_config(plan.run)
        plan = plan_of(RECIPE)
        result, _ = await running.train(
            plan, plan.spec(workers=1, min_workers=1, min_shards=1), tmp_path, lambda _: None
        )
        assert result.status == "done"


async def test_an_outcome_that_comes_late_ends_its_own_attempt_alone(tmp_path: Path) -> None:
    plan = plan_of(RECIPE)
    spec = plan.spec(workers=1, min_workers=1, min_shards=1).model_copy(update={"attempt": 3})
    async with cluster(shards=1) as running:
        documents = running.host.coordinator.documents
        waiting = asyncio.create_task(running.train(plan, spec, tmp_path, lambda _: None))
        path = f"/local/1/outcomes/{plan.run}"
        async with asyncio.timeout(5.0):
            while await documents.get(f"/local/1/config/{plan.run}") is None:
                await asyncio.sleep(0.01)
        told = {"status": "failed", "error": "lost shard-9", "attempt": 2}
        await documents.put(path, told)
        async with asyncio.timeout(5.0):
            while await documents.get(path) is not None:  # the leader forgets it
                await asyncio.sleep(0.01)
        assert not waiting.done()
        await documents.put(path, {**told, "attempt": 3})
        with pytest.raises(ParamserverError, match="lost shard-9"):
            await waiting
