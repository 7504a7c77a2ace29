"""The operator log of a run, on the scheduler's peer and on another peer."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from paramserver.monitor.events.peer_log import log_cluster_events
from tests.harness.cluster import cluster, plan_of, recipe_of, until


async def test_every_peer_logs_the_run(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    plan = plan_of(recipe_of(train__epochs=3))

    def count(text: str) -> int:
        return sum(text in record.getMessage() for record in caplog.records)

    async with cluster(shards=1, workers=1) as running:
        tasks = [asyncio.create_task(log_cluster_events(peer)) for peer in running.peers]
        await until(lambda: count("(2 peers)") == 2)
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        await running.train(plan, spec, tmp_path, lambda _: None)
        await until(lambda: count(f"run {plan.run} finished after 3 epochs, loss 0.") == 1)
        await until(lambda: count(f"run {plan.run} ended") == 1)
        for task in tasks:
            task.cancel()
    assert count(f"run {plan.run} started") == 2
    assert count("epoch 3/3  step 69  loss 0.") >= 1
    texts = [record.getMessage() for record in caplog.records]
    assert not [text for text in texts if "driver" in text or "host" in text], (
        "drivers are not listed as members"
    )
