"""The sparse tables in a script's description."""

from unittest import mock

from nodes.frameworks.description import Description
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.task import ScriptTask
from paramserver.config.spec.rows import RowsSpec
from paramserver.training.driver.plan import ScriptPlan


def test_each_table_has_its_own_seed_which_a_resumed_run_keeps() -> None:
    script = Description(framework="torch", rows=dict.fromkeys(("users", "items"), RowsSpec(dim=4)))
    first, other = (ScriptTask(script, ScriptConfig(seed=seed)) for seed in (0, 1))
    specs = [task.spec("r", 1, None) for task in (first, other)]
    assert len({rows.seed for spec in specs for rows in spec.table.rows.values()}) == 4
    resume = mock.Mock(checkpoint=mock.Mock(spec=["spec", "spec_as", "directory"]))
    resume.checkpoint.spec = specs[0]
    resume.checkpoint.spec_as.return_value = specs[0]
    resumed = ScriptPlan(other, "r", 1.0, 1, resume).spec(workers=1, min_workers=1, min_shards=1)
    assert resumed.table == specs[0].table
