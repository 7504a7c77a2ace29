"""`--resume auto` calls a run finished only if its own model is in its output."""

import json
from pathlib import Path

import pytest

from nodes.builtin.driver.session import TrainingSession
from nodes.run.auto_resume import finished_result
from nodes.run.session import record_outcome
from paramserver.checkpoint.runs.saved import MODEL_FILE
from paramserver.monitor import ProgressDisplay
from paramserver.training.result import RESULT_FILE, Result
from tests.harness.cluster import recipe_of


@pytest.mark.parametrize("origin", ["elsewhere", "s3://bucket/run"])
def test_a_copied_run_is_finished_only_with_its_model(tmp_path: Path, origin: str) -> None:
    recipe = recipe_of()
    result = Result("run", "recipe", "done", output=origin, settings=recipe.dump())
    result.model_file, result.checkpoint = f"{origin}/{MODEL_FILE}", f"{origin}/checkpoints/last"
    result.write(tmp_path)
    assert finished_result(tmp_path, tmp_path, recipe) is None
    (tmp_path / MODEL_FILE).write_bytes(b"model")
    found = finished_result(tmp_path, tmp_path, recipe)
    assert found is not None
    paths = (tmp_path, tmp_path / MODEL_FILE, tmp_path / "checkpoints/last")
    assert (found.output, found.model_file, found.checkpoint) == tuple(map(str, paths))


async def test_a_crash_after_the_last_step_does_not_finish_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model in the directory is that of an earlier attempt, with fewer epochs."""
    recipe = recipe_of()
    result = Result("run", "recipe", output=str(tmp_path), settings=recipe.dump())

    async def crash(*_: object) -> None:
        result.status = "done"  # as the scheduler has reported
        raise MemoryError

    (tmp_path / MODEL_FILE).write_bytes(b"stale")
    monkeypatch.setattr(TrainingSession, "_train", crash)
    with pytest.raises(MemoryError), record_outcome(result):
        await TrainingSession(result, output=tmp_path).run(ProgressDisplay())
    assert json.loads((tmp_path / RESULT_FILE).read_bytes())["status"] == "failed"
    assert finished_result(tmp_path, tmp_path, recipe) is None
