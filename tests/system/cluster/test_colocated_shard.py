"""In-process requests from a worker to its colocated shard behave like those over a socket."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from paramserver.shard.applier import Applier
from tests.harness.cluster import cluster, plan_of, recipe_of


async def test_worker_waits_for_its_colocated_shard_to_build_kernels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = Applier._build

    def build_slowly(applier: Applier, optimizer: Any) -> Any:
        time.sleep(0.8)  # longer than one long poll
        return build(applier, optimizer)

    monkeypatch.setattr(Applier, "_build", build_slowly)
    plan = plan_of(recipe_of(train__epochs=1, cluster__timeout=1.0))
    spec = plan.spec(workers=1, min_workers=1, min_shards=1)
    async with cluster(both=1, timeout=1.0) as running:
        result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
    assert (result.status, result.examples) == ("done", 1438)
