"""The sparse tables in a script's description."""

from typing import Any
from unittest import mock

from nodes.frameworks.description import DataInfo, Description, TensorInfo
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.task import ScriptTask
from paramserver.config.spec.rows import RowsSpec, SparseOptimizer
from paramserver.config.spec.table import Optimizer
from paramserver.training.driver.plan import Plan


def described(seed: int = 0, **users: Any) -> Description:
    return Description(
        framework="torch",
        tensors=(TensorInfo(names=("users.anchor",), shape=(0,)),),
        optimizer=Optimizer(),
        rows={"users": RowsSpec(**{"dim": 4, **users}), "items": RowsSpec(dim=4)},
        data=DataInfo(length=8, batch_size=4),
        epochs=1,
        seed=seed,
    )


FASTER = SparseOptimizer(learning_rate=1.0)


def test_workers_must_agree_but_a_resumed_run_may_change_hyperparameters() -> None:
    assert described(seed=1).first_difference(described()) is None
    faster = described(optimizer=FASTER)
    difference = "learning_rate of users is 1.0, but 0.1 in the run"
    assert faster.first_difference(described()) == difference
    assert faster.first_difference(described(), resuming=True) is None
    for change in ({"dim": 5}, {"admit_after": 2}, {"optimizer": SparseOptimizer(name="sgd")}):
        assert " of users is " in str(described(**change).first_difference(described(), True))


def test_each_table_has_its_own_seed_which_a_resumed_run_keeps() -> None:
    first, other = (
        ScriptTask(described(seed, optimizer=FASTER), ScriptConfig()) for seed in (0, 1)
    )
    specs = [task.spec("r", 1, None) for task in (first, other)]
    assert len({rows.seed for spec in specs for rows in spec.table.rows.values()}) == 4
    resume = mock.Mock(checkpoint=mock.Mock(spec=["spec", "directory"]))
    resume.checkpoint.spec = specs[0]
    resumed = Plan(other, "r", 1.0, 1, resume).spec(workers=1, min_workers=1, min_shards=1)
    assert resumed.table == specs[0].table
