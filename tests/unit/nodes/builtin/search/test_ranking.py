"""The metrics that can rank trials, and the warnings about keys without an effect."""

from dataclasses import replace

import pytest

from nodes.builtin.driver.sanity_checks import find_dense_only_keys
from nodes.builtin.recipe.loading import load_recipe
from nodes.builtin.search.ranking import find_idle_keys, is_maximized
from nodes.builtin.search.records import Settings, Trial
from nodes.builtin.search.space import Range
from nodes.builtin.search.study import Study
from nodes.builtin.search.variants import TrialRecipes, check_keys, choose_pruning, with_validation
from paramserver.errors import UserError


def test_a_metric_must_be_defined_for_the_data() -> None:
    recipe = with_validation(load_recipe("iris", environ={}).config)
    variants = TrialRecipes(recipe, 1, "macro_f1")
    assert (variants.maximize, variants.curves_rise) == (True, False)
    check_keys(recipe, ["train.class_weights"], "macro_f1")
    for metric in ("r2", "top_5", "auc"):
        with pytest.raises(UserError, match=rf"--metric {metric}: .* mcc, roc_auc"):
            TrialRecipes(recipe, 1, metric)
    assert not any(map(is_maximized, ("mae", "mse", "hamming_loss")))


def test_a_loss_prunes_trials_that_a_rising_metric_ranks() -> None:
    settings = Settings({}, {"x": Range(0.0, 1.0)}, "random", 9, True, 1, "", "roc_auc")
    done = [Trial(n, {"x": n / 10}, "done", 0.9, curve={5: 1.0}) for n in (1, 2, 3)]
    study = Study(settings, done, maximize=True, seed=0, curves_rise=False)
    assert study.should_prune(study.ask().number, 5, 10, 2.0)
    assert not study.should_prune(study.ask().number, 5, 10, 0.5)


def test_a_key_is_idle_if_it_matters_in_no_combination() -> None:
    trials = [
        Trial(1, {"a": a, "b": b}, "done", 0.9, loss=a + 1e-4 * b) for a in (1, 2) for b in (0, 1)
    ]
    (line,) = find_idle_keys(trials, "ab")
    assert line.startswith("--over b: ")
    assert not find_idle_keys([*trials[:3], replace(trials[3], score=0.8)], "ab")
    assert not find_idle_keys([trials[0], trials[3]], "ab")


def test_a_dense_model_is_reached_by_every_key() -> None:
    assert not find_dense_only_keys(load_recipe("iris", environ={}).config.model, ["train.l1"])


def test_different_losses_prune_no_trial() -> None:
    recipe = load_recipe("iris", environ={}).config
    assert choose_pruning(recipe, ["train.l1"], None, "tpe")
    assert not choose_pruning(recipe, ["train.l1", "model.loss"], None, "tpe")
    with pytest.raises(UserError, match="--prune: .* train.class_weights"):
        choose_pruning(recipe, ["train.class_weights"], True, "tpe")
