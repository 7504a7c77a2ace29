"""A run says when BatchNorm, and not the user, limits its number of workers."""

from typing import Any

from nodes.frameworks.description import Description
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.task import ScriptTask


def task(option: int | None = None, **fields: Any) -> ScriptTask:
    settings = ScriptConfig.model_validate({"train": {"microbatches": option}})
    return ScriptTask(Description(framework="torch", **fields), settings)


def test_the_limit_is_that_of_the_run() -> None:
    script = task(uses_batch_statistics=True)
    for workers in (2, 9):
        spec = script.spec("run", workers, None)
        assert not spec.elastic_microbatches
        assert f"{spec.table.microbatches} microbatches" in str(
            script.explain_worker_limit(workers)
        )


def test_no_limit_or_a_chosen_one_needs_no_explanation() -> None:
    assert task().explain_worker_limit(2) is None
    assert task(2, uses_batch_statistics=True).explain_worker_limit(2) is None
    assert task(uses_batch_statistics=True, microbatches=2).explain_worker_limit(2) is None
