"""Workers that have neither the source nor the driver's cache fetch the data by themselves."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data.preparation import writer
from nodes.builtin.data.remote.shared_cache import SharedCache
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning.compute import ModelCompute
from paramserver.base.arrays import Floats
from paramserver.training.blobs.client import BlobClient
from paramserver.training.driver.plan import Plan
from tests.harness.cluster import cluster, plan_of, recipe_of, train_reference

BLOCK_BYTES = 64 << 10


@dataclass
class Remote:
    """A plan whose source is deleted, and what workers with an empty cache then do, in order."""

    plan: Plan[RecipeTask]
    expected: Floats
    directory: Path
    log: list[str] = field(default_factory=list)

    @property
    def fetched(self) -> list[str]:
        return [entry for entry in self.log if entry != "gradient"]

    async def train(self) -> None:
        spec = self.plan.spec(workers=1, min_workers=1, min_shards=1)
        async with cluster(shards=1, workers=1) as running:
            result, weights = await running.train(self.plan, spec, self.directory, lambda _: None)
        assert result.status == "done", result.error
        assert weights.tobytes() == self.expected.tobytes()


@pytest.fixture
def remote(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator) -> Remote:
    monkeypatch.setattr(writer, "BLOCK_BYTES", BLOCK_BYTES)
    monkeypatch.setattr("nodes.builtin.data.blocks.store.MAX_OPEN_BLOCKS", 8)
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "driver"))
    x = rng.normal(size=(60_000, 4)).astype(np.float32)
    source = tmp_path / "rows.npz"
    np.savez(source, x=x, y=x[:, 0] > 0)
    recipe = recipe_of(
        data={"path": str(source)},
        model__layers=[{"units": 2}],
        train__batch_size=4096,
        cluster__shared_cache=str(tmp_path / "shared"),
    )
    remote = Remote(plan_of(recipe), train_reference(recipe, 1, "numpy"), tmp_path / "run")
    source.unlink()
    monkeypatch.setenv("PARAMSERVER_CACHE_DIR", str(tmp_path / "worker"))
    fetch = BlobClient.fetch
    gradient = ModelCompute.gradient

    def logged_fetch(client: BlobClient, digest: str) -> bytearray:
        remote.log.append(digest)
        return fetch(client, digest)

    def logged_gradient(*arguments: Any) -> Any:
        result = gradient(*arguments)
        remote.log.append("gradient")
        return result

    monkeypatch.setattr(BlobClient, "fetch", logged_fetch)
    monkeypatch.setattr(ModelCompute, "gradient", logged_gradient)
    return remote


async def test_training_starts_before_all_blocks_arrive_and_each_arrives_once(
    remote: Remote,
) -> None:
    await remote.train()
    assert sorted(remote.fetched) == sorted(remote.plan.task.blobs())
    assert remote.log.index("gradient") < len(remote.plan.task.dataset.train.blocks)


async def test_cache_smaller_than_the_data_stays_within_its_bound(
    remote: Remote, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PARAMSERVER_CACHE_SIZE", str(3 * BLOCK_BYTES))
    await remote.train()
    kept = sum(path.stat().st_size for path in (tmp_path / "worker").glob("datasets/*/*"))
    assert BLOCK_BYTES < kept <= 4 * BLOCK_BYTES  # two threads may add a block at once
    assert len(remote.fetched) > len(remote.plan.task.blobs())


async def test_driver_serves_only_what_the_shared_cache_lacks(
    remote: Remote, tmp_path: Path
) -> None:
    store = remote.plan.task.dataset.store
    SharedCache(str(tmp_path / "shared"), store.digest).publish(store)
    missing, damaged = (block.hash for block in store.manifest.blocks[:2])
    (tmp_path / "shared" / store.digest / missing).unlink()
    (tmp_path / "shared" / store.digest / damaged).write_bytes(b"damaged")
    await remote.train()
    assert sorted(remote.fetched) == sorted([missing, damaged])
