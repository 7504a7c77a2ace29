"""The recipes of trials, their placement, and the searches that are refused before they start."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import paramserver
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import load_recipe
from nodes.builtin.search.attempt import place
from nodes.builtin.search.variants import (
    TrialRecipes,
    check_keys,
    resumed_recipe,
    with_validation,
)
from nodes.errors import InvalidPoint
from nodes.run.driver.peers import plan_peers
from paramserver.errors import NotReady, UserError
from paramserver.training.driver.directory import RunDirectory
from tests.harness.process import ROOT


def iris(*sets: str) -> Recipe:
    return with_validation(load_recipe("iris", sets=sets, environ={}).config)


def test_validation_is_added_only_if_there_is_none() -> None:
    assert iris().data.validation == 0.2
    assert iris("data.validation=0.3").data.validation == 0.3
    with pytest.raises(UserError, match="ranked on validation data"):
        iris("data.validation=0")


@pytest.mark.parametrize(
    "key",
    [
        *("data", "data.split_seed", "data.validation", "data.label", "data.standardize_target"),
        *("model.loss", "model.outputs.0.weight", "train.class_weights", "early_stopping.metric"),
        *("cluster.peers", "launch.on"),
    ],
)
def test_incomparable_keys_are_refused(key: str) -> None:
    with pytest.raises(UserError, match=f"--over {key}: "):
        check_keys(iris(), [key])


def test_which_keys_are_comparable_depends_on_the_metric_and_the_targets() -> None:
    check_keys(iris("early_stopping.metric=accuracy"), ["model.loss", "train.class_weights"])
    check_keys(iris(), ["data.standardize", "data.augment.shift", "seed"])
    with pytest.raises(UserError, match="validation rows or their labels"):
        check_keys(iris("data.reconstruct=true"), ["data.standardize"])


def test_a_trial_fixes_its_microbatches_and_shares_the_data() -> None:
    variants = TrialRecipes(iris(), workers=4)
    recipe, dataset = variants.build({"model.layers.0.units": 5})
    assert (recipe.model.layers[0].units, recipe.train.microbatches) == (5, 4)
    assert dataset is variants.dataset
    assert variants.build({"train.batch_size": 3})[0].train.microbatches == 3
    assert variants.build({"train.microbatches": 2})[0].train.microbatches == 2
    assert variants.build({"data.standardize": False})[1] is not dataset


def test_a_cosine_schedule_follows_the_length_of_the_trial() -> None:
    cosine = 'train.learning_rate={kind="cosine",start=0.1,end=0.0,steps=240}'
    variants = TrialRecipes(iris(cosine), workers=1)

    def steps(point: dict[str, Any]) -> int:
        return variants.build(point)[0].train.learning_rate.steps

    assert steps({"train.epochs": 80}) == 480
    assert steps({"train.batch_size": 32}) == 120
    assert steps({"train.epochs": 80, "train.learning_rate.steps": 7}) == 7


def test_other_features_are_compared_only_on_the_same_rows(tmp_path: Path) -> None:
    header, *rows = (ROOT / "examples/pumps.csv").read_text().splitlines()
    rows[:50] = [f",{row.partition(',')[2]}" for row in rows[:50]]
    (tmp_path / "rows.csv").write_text("\n".join([header, *rows]))

    def build(missing: str) -> None:
        data = {"path": str(tmp_path / "rows.csv"), "validation": 0.2, "missing": missing}
        recipe = load_recipe({"data": data, "model": {"layers": [{}]}}).config
        TrialRecipes(recipe, workers=1).build({"data.drop": "hours"})

    build("impute")
    with pytest.raises(InvalidPoint, match="with data.drop=hours: the validation rows"):
        build("drop")


def test_a_resumed_search_may_change_its_peers_but_not_its_model() -> None:
    stored = iris("launch.on=slurm", "cluster.peers=3").dump_explicit()
    recipe = resumed_recipe(stored, (), {"cluster.workers": 2})
    assert (recipe.launch.on, recipe.cluster.worker_count) == ("local", 2)
    with pytest.raises(UserError, match="train.epochs: cannot change"):
        resumed_recipe(stored, ("train.epochs=2",), {})


def test_simultaneous_trials_get_their_own_cores_and_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {2, 3, 6, 7})
    recipe = iris("status.port=8000")
    assert [place(recipe, slot, 2)[1] for slot in (0, 1)] == [{2, 3}, {6, 7}]
    crowded, cores = place(recipe, 4, 5)
    assert (cores, crowded.device.cores) == (set(), 1)
    assert (crowded.status.port, crowded.cluster.port) == (8004, 0)
    assert place(iris("launch.on=ray"), 0, 2)[1] == set()


@pytest.mark.parametrize(
    ("over", "message"),
    [
        ({"train.learning_rat": [0.1]}, "did you mean"),
        ({"train.batch_size": [8, 16, 0]}, "with train.batch_size=0: "),
        ({"train.momentum": "0.5:1.5"}, "with train.momentum=1.5: "),
        ({"model.layers.1.units": [3, 4]}, "with model.layers.1.units=4: "),
        ({"model.layers.5.units": [3]}, "only has indices"),
    ],
)
def test_an_invalid_point_is_refused_before_anything_starts(
    tmp_path: Path, over: dict[str, Any], message: str
) -> None:
    with pytest.raises(UserError, match=message) as raised:
        paramserver.search("iris", over, output=tmp_path / "out", progress=False)
    assert "\n" not in str(raised.value)
    assert not list(tmp_path.iterdir())


def test_a_manager_error_ends_the_search_and_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(NotReady, match="--on ray requires ray"):
        paramserver.search("iris", {"seed": [1, 2]}, on="ray", output=tmp_path / "out")
    assert not list(tmp_path.iterdir())


def test_a_directory_is_used_by_one_search(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="not the directory of a search"):
        paramserver.search(resume=tmp_path)
    (tmp_path / "search.jsonl").touch()
    with pytest.raises(UserError, match="holds another search"):
        paramserver.search("iris", {"seed": [1]}, output=tmp_path)
    with RunDirectory(tmp_path), pytest.raises(UserError, match="is using this directory"):
        paramserver.search(resume=tmp_path)


def test_simultaneous_trials_take_the_gpus_in_turn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gpus = [SimpleNamespace(index=index, type="gpu") for index in range(4)]
    monkeypatch.setattr("nodes.run.driver.peers.select_gpus", lambda *_: gpus)

    def devices(peers: int, slot: int) -> list[str]:
        job = plan_peers(iris(f"cluster.peers={peers}"), "run", tmp_path, slot).job
        return [one.arguments[one.arguments.index("--device") + 1] for one in job.commands.values()]

    assert [devices(2, slot) for slot in range(3)] == [["0", "1"], ["2", "3"], ["0", "1"]]
    assert [devices(1, slot) for slot in range(3)] == [["auto"], ["1"], ["2"]]
