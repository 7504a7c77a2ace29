"""Creating tables in simulated clusters, and what the cluster keeps of them."""

from __future__ import annotations

import pytest

from paramserver.config import Optimizer, SparseOptimizer
from paramserver.errors import TableExists
from tests.harness.simulation.durability import DurableCluster
from tests.system.simulation.test_durability import play


def test_exist_ok_accepts_the_stored_rate_unless_another_is_given() -> None:
    async def script(world: DurableCluster) -> None:
        client = world.client
        await client.create_table("t", [0.0], optimizer=Optimizer(name="adam", learning_rate=0.1))
        table = await client.create_table(
            "t", [0.0], optimizer=Optimizer(name="adam"), exist_ok=True
        )
        await table.push([1.0])
        assert await table.pull() == pytest.approx([-0.1])
        adam = Optimizer(name="adam", learning_rate=0.001)
        with pytest.raises(TableExists, match="learning_rate 0.1, not 0.001"):
            await client.create_table("t", [0.0], optimizer=adam, exist_ok=True)
        with pytest.raises(TableExists, match="name adam, not adamw"):
            await client.create_table("t", [0.0], optimizer=Optimizer(name="adamw"), exist_ok=True)
        rule = SparseOptimizer(name="adam", learning_rate=0.1)
        await client.create_sparse_table("old", dim=1, optimizer=rule)
        for name, rate in (("old", 0.1), ("new", 0.001)):
            rows = await client.create_sparse_table(name, dim=1, optimizer="adam", exist_ok=True)
            assert rows.spec.optimizer.learning_rate == rate

    play(script)
