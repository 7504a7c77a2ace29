"""The sparse tables in a script's description."""

import pytest

from nodes.frameworks.description import Description
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.task import ScriptTask
from paramserver.config.spec.rows import RowsSpec
from paramserver.errors import BadCheckpoint
from paramserver.training.driver.plan import Resume, ScriptPlan
from tests.harness.checkpoints import unwritten


def test_each_table_has_its_own_seed_which_a_resumed_run_keeps() -> None:
    script = Description(framework="torch", rows=dict.fromkeys(("users", "items"), RowsSpec(dim=4)))
    first, other = (ScriptTask(script, ScriptConfig(seed=seed)) for seed in (0, 1))
    specs = [task.spec("r", 1, None) for task in (first, other)]
    assert len({rows.seed for spec in specs for rows in spec.table.rows.values()}) == 4
    resume = Resume(unwritten(specs[0]))
    resumed = ScriptPlan(other, "r", 1.0, 1, resume).spec(workers=1, min_workers=1, min_shards=1)
    assert resumed.table == specs[0].table


def test_a_resumed_script_can_neither_gain_nor_lose_its_table() -> None:
    dense = ScriptTask(Description(framework="torch"), ScriptConfig())
    sparse = ScriptTask(
        Description(framework="torch", rows={"ids": RowsSpec(dim=4)}), ScriptConfig()
    )
    assert dense.spec("r", 1, None).table is None
    for before, after in (dense, sparse), (sparse, dense):
        plan = ScriptPlan(after, "r", 1.0, 1, Resume(unwritten(before.spec("r", 1, None))))
        with pytest.raises(BadCheckpoint, match="sparse tables have other names"):
            plan.spec(workers=1, min_workers=1, min_shards=1)
