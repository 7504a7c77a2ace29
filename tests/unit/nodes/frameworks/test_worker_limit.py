"""Only the user fixes the microbatches of a script's run."""

from typing import Any

import pytest

from nodes.frameworks.description import Description
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.task import ScriptTask
from paramserver.errors import UserError


def task(option: int | None = None, **fields: Any) -> ScriptTask:
    settings = ScriptConfig.model_validate({"train": {"microbatches": option}})
    return ScriptTask(Description(framework="torch", **fields), settings)


def test_batch_norm_does_not_fix_the_microbatches() -> None:
    assert task(uses_batch_statistics=True).spec("run", 2, None).elastic_microbatches
    assert not task(2).spec("run", 2, None).elastic_microbatches
    assert not task(microbatches=2).spec("run", 2, None).elastic_microbatches


def test_conflicting_microbatches_are_refused_with_a_remedy() -> None:
    script = Description(framework="torch", parameters=1, microbatches=2)
    settings = ScriptConfig.model_validate({"train": {"microbatches": 3}})
    with pytest.raises(UserError, match="pass microbatches=3 in the script"):
        ScriptTask(script, settings).spec("run", 3, None)
