"""The lines about a run, on the peer with its scheduler and on another."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from paramserver.training.events.peer_log import log_cluster_events
from tests.harness.cluster import cluster, plan_of, recipe_of, until


async def test_each_peer_tells_of_a_run(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    plan = plan_of(recipe_of(train__epochs=3))

    def told(text: str) -> int:
        return sum(text in record.getMessage() for record in caplog.records)

    async with cluster(shards=1, workers=1) as running:
        books = [asyncio.create_task(log_cluster_events(peer)) for peer in running.peers]
        await until(lambda: told("(2 peers)") == 2)
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        await running.train(plan, spec, tmp_path, lambda _: None)
        await until(lambda: told(f"run {plan.run} is done after 3 epochs, loss 0.") == 1)
        await until(lambda: told(f"run {plan.run} has ended") == 1)
        for book in books:
            book.cancel()
    assert told(f"run {plan.run} started") == 2
    assert told("epoch 3/3  step 69  loss 0.") >= 1
    texts = [record.getMessage() for record in caplog.records]
    assert not [text for text in texts if "driver" in text or "host" in text], "no peers of a run"
