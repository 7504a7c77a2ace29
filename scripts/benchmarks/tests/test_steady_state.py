"""Tests of how the training benchmarks derive a throughput from a run."""

from pathlib import Path
from typing import Any

import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.loading import load_recipe
from scripts.benchmarks.suites.jobs import Job, image_keys, set_options, text_keys
from scripts.benchmarks.suites.lan import MLP, scenarios
from scripts.benchmarks.suites.scaling.emulated import seconds_per_step
from scripts.benchmarks.suites.steady_run import (
    Period,
    Periods,
    seconds_per_example,
)
from scripts.benchmarks.suites.torch import trainer
from scripts.benchmarks.suites.train import workloads

PERIODS = Periods(warmup=Period(1.0, 3), window=Period(2.0, 4))


def progress(*points: tuple[float, int]) -> list[dict[str, Any]]:
    """Return an event log with a line per (time, step); a step has 10 examples."""
    lines = [
        {"kind": "progress", "time": time, "step": step, "examples": 10 * step}
        for time, step in points
    ]
    return [{"kind": "phase", "time": 0.0, "step": 0, "examples": 0}, *lines]


def test_warmup_is_excluded() -> None:
    events = progress((100, 1), (105, 2), (106, 3), (107, 8), (108, 13))
    assert seconds_per_example(events, PERIODS) == pytest.approx(0.02)


def test_warmup_lasts_for_its_seconds_too() -> None:
    events = progress((100, 7), (101, 8), (102, 13), (103, 18))
    assert seconds_per_example(events, PERIODS) == pytest.approx(0.02)


@pytest.mark.parametrize(
    "points",
    [[], [(100, 1)], [(100, 1), (101, 50), (102, 100)], [(100, 1), (110, 3), (120, 6)]],
    ids=["empty", "warming up", "too few seconds", "too few steps"],
)
def test_incomplete_window_has_no_result(points: list[tuple[float, int]]) -> None:
    assert seconds_per_example(progress(*points), PERIODS) is None


def test_emulated_steps_are_timed_from_the_first_steady_step() -> None:
    assert seconds_per_step({0: 0.0, 1: 11.0, 2: 14.0, 3: 17.5, 4: 20.0}, 2) == 3.0


def test_train_cases_name_their_batch_and_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PARAMSERVER_DATA", raising=False)
    images = image_keys(tmp_path, quick=True)
    sizes = []
    jobs = (
        Job("mnist", images),
        Job("lenet", images),
        Job("charlm-transformer", text_keys(tmp_path)),
    )
    for job, variations in workloads(*jobs):
        recipe = load_recipe(job.recipe, sets=set_options(job.overrides)).config
        for name, _, _ in variations:
            assert name.split("/")[1] == f"batch{recipe.train.batch_size}"
        sizes.append(RecipeTask(recipe, load_dataset(recipe.data)).model.size)
    assert sizes == [669_706, 431_080, 818_241, 50_401_546]


def test_lan_ranks_get_equal_shares_of_the_batch(tmp_path: Path) -> None:
    images = image_keys(tmp_path, quick=True)
    mlp = Job("mnist", images).with_keys(MLP)
    text = text_keys(tmp_path)
    for scenario in scenarios(mlp, Job("lenet", images), Job("charlm-transformer", text)):
        size = trainer.BATCH_SIZE
        if (job := scenario.job) is not None:
            size = load_recipe(job.recipe, sets=set_options(job.overrides)).config.train.batch_size
        assert size % scenario.hosts == 0
