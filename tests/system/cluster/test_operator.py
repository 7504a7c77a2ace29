"""Operator requests to a run on real peers."""

from __future__ import annotations

import asyncio

import pytest

from paramserver.client.connect import open_client
from paramserver.client.operator import Operator
from paramserver.errors import NotReady
from tests.harness.cluster import SECRET, cluster, plan_of, recipe_of, until
from tests.harness.coordination_clusters import put_config


async def test_checkpoint_fails_when_the_driver_is_silent() -> None:
    """The driver's peer stays in the cluster, so the leader never withdraws the run."""
    spec = plan_of(recipe_of(train__epochs=100_000)).spec(workers=1, min_workers=1, min_shards=1)
    async with cluster(both=1) as running:
        host = running.host
        spec = spec.model_copy(update={"driver": tuple(host.me), "recovery_timeout": 2.0})
        await put_config(host.coordinator.records, spec.name, spec.model_dump(mode="json"))
        await until(lambda: host.view.map.default_run is not None)
        async with (
            open_client(
                Operator, [host.address], cluster="local", secret=SECRET, timeout=5.0
            ) as run,
            asyncio.timeout(30.0),
        ):
            with pytest.raises(NotReady, match=f"driver of run {spec.name}"):
                await run.checkpoint()
