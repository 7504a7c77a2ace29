"""A run says when BatchNorm, and not the user, limits its number of workers."""

from typing import Any

import pytest

from nodes.frameworks.description import Description
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.task import ScriptTask
from paramserver.errors import UserError


def task(option: int | None = None, **fields: Any) -> ScriptTask:
    settings = ScriptConfig.model_validate({"train": {"microbatches": option}})
    return ScriptTask(Description(framework="torch", **fields), settings)


def test_the_limit_is_that_of_the_run() -> None:
    script = task(uses_batch_statistics=True)
    for workers in (2, 9):
        spec = script.spec("run", workers, None)
        assert not spec.elastic_microbatches
        assert f"{spec.microbatches} microbatches" in str(script.explain_worker_limit(workers))


def test_no_limit_or_a_chosen_one_needs_no_explanation() -> None:
    assert task().explain_worker_limit(2) is None
    assert task(2, uses_batch_statistics=True).explain_worker_limit(2) is None
    assert task(uses_batch_statistics=True, microbatches=2).explain_worker_limit(2) is None


def test_conflicting_microbatches_are_refused_with_a_remedy() -> None:
    script = Description(framework="torch", parameters=1, microbatches=2)
    settings = ScriptConfig.model_validate({"train": {"microbatches": 3}})
    with pytest.raises(UserError, match="pass microbatches=3 in the script"):
        ScriptTask(script, settings).spec("run", 3, None)
