"""Invalid runs are rejected with a reason, and the peers remain available for the next run."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from paramserver.config.spec.run import TableRunSpec
from paramserver.errors import BadMessage, ParamserverError, UserError
from paramserver.scheduler.messages import Report
from paramserver.shard.messages import Push
from tests.harness.cluster import cluster, plan_of, recipe_of, until
from tests.harness.computes import Wrapped
from tests.harness.coordination_clusters import put_config


async def test_run_spec_with_unknown_keys_is_rejected_immediately(tmp_path: Path) -> None:
    class Newer(TableRunSpec):
        color: str = "red"

    async with cluster(both=1) as running:
        plan = plan_of(recipe_of(train__epochs=1))
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        async with asyncio.timeout(spec.recovery_timeout / 2):
            with pytest.raises(UserError) as caught:
                await running.train(plan, Newer(**spec.model_dump()), tmp_path, lambda _: None)
        assert str(caught.value).startswith(
            f"run {plan.run} was rejected: invalid configuration: color: unknown key"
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
        ({"data_fingerprint": "another"}, "is not the hash of a dataset's manifest"),
    ],
    ids=["types", "many", "path", "size", "data"],
)
async def test_workers_reject_an_invalid_recipe_and_join_the_next_run(
    changes: dict[str, Any], reason: str, tmp_path: Path
) -> None:
    plan = plan_of(RECIPE)
    spec = plan.spec(workers=1, min_workers=1, min_shards=1)
    invalid = spec.model_copy(update={"name": "invalid", **changes})
    async with cluster(shards=1, workers=1) as running:
        records = running.host.coordinator.records
        await put_config(records, "invalid", invalid.model_dump(mode="json"))
        run = running.peers[0].runs
        await until(lambda: (run.document() or {}).get("error") is not None)
        assert reason in str((run.document() or {})["error"])
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert result.status == "done"


async def test_worker_with_rejected_pushes_joins_the_next_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    plan = plan_of(recipe_of(consistency="asp", train__epochs=1_000_000))
    spec = plan.spec(workers=1, min_workers=1, min_shards=2)
    released = threading.Event()
    blocked = threading.Event()
    released.set()

    def before() -> None:
        if not released.is_set():
            blocked.set()
            released.wait(30)

    slow = {"worker-2": lambda inner: Wrapped(inner, before, lambda: None)}
    async with cluster(shards=2, workers=1, wrap=slow) as running:
        coordinator = running.host.coordinator
        view = running.host.view
        await put_config(coordinator.records, plan.run, spec.model_dump(mode="json"))
        scheduler = running.peers[0].runs
        await until(lambda: (scheduler.document() or {}).get("steps", 0) > 0)
        # Move all slices to the other shard, which has no weights for them, while the worker is
        # between its pull and its push.
        released.clear()
        await until(blocked.is_set)
        moved = view.map.dump()
        moved["revision"] += 1
        entry = moved["tables"][spec.table_name]
        for block in entry["blocks"]:
            block[1] = [1]
        await coordinator.documents.put("/local/1/map", moved)
        await until(
            lambda: all(one.view.map.revision >= moved["revision"] for one in running.peers)
        )
        released.set()
        await until(lambda: f"stopped computing for run {plan.run}" in caplog.text)
        await coordinator.records.delete_config(plan.run)
        plan = plan_of(RECIPE)
        spec = plan.spec(workers=1, min_workers=1, min_shards=2)
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
        assert result.status == "done"


@pytest.mark.parametrize(
    ("message_type", "error"),
    [
        (Push, ZeroDivisionError("injected fault")),
        (Push, BadMessage("the message cannot be read")),
        (Report, UserError("an error that no scheduler raises")),
    ],
)
async def test_request_handler_error_ends_the_run_but_not_the_worker(
    message_type: type, error: Exception, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_: Any) -> None:
        raise error

    plan = plan_of(recipe_of(consistency="asp", train__epochs=1_000_000))
    spec = plan.spec(workers=1, min_workers=1, min_shards=1)
    async with cluster(shards=1, workers=1) as running:
        records = running.host.coordinator.records
        shard = running.peers[0]
        await put_config(records, plan.run, spec.model_dump(mode="json"))
        await until(lambda: (shard.runs.document() or {}).get("steps", 0) > 0)
        serving = shard.requests.handlers[message_type]
        shard.requests.handlers[message_type] = fail
        await until(lambda: f"stopped computing for run {plan.run}" in caplog.text)
        shard.requests.handlers[message_type] = serving
        await records.delete_config(plan.run)
        plan = plan_of(RECIPE)
        result, _ = await running.train(
            plan, plan.spec(workers=1, min_workers=1, min_shards=1), tmp_path, lambda _: None
        )
        assert result.status == "done"


async def test_outcome_of_an_earlier_attempt_is_ignored(tmp_path: Path) -> None:
    plan = plan_of(RECIPE)
    spec = plan.spec(workers=1, min_workers=1, min_shards=1).model_copy(update={"attempt": 3})
    async with cluster(shards=1) as running:
        documents = running.host.coordinator.documents
        waiting = asyncio.create_task(running.train(plan, spec, tmp_path, lambda _: None))
        path = f"/local/1/outcomes/{plan.run}"
        async with asyncio.timeout(30.0):
            while await documents.get(f"/local/1/config/{plan.run}") is None:
                await asyncio.sleep(0.01)
        outcome = {"status": "failed", "error": "lost shard-9", "attempt": 2}
        await documents.put(path, outcome)
        async with asyncio.timeout(30.0):
            while await documents.get(path) is not None:  # the leader deletes it
                await asyncio.sleep(0.01)
        assert not waiting.done()
        await documents.put(path, {**outcome, "attempt": 3})
        with pytest.raises(ParamserverError, match="lost shard-9"):
            await waiting
