"""Sampling and pruning, with Optuna, on synthetic scores."""

from __future__ import annotations

import statistics
from dataclasses import replace

import pytest

from nodes.builtin.search.records import Sampler, Settings, Trial
from nodes.builtin.search.space import Range, Space
from nodes.builtin.search.study import Study

LINE: Space = {"x": Range(0.0, 1.0)}


def study_of(
    space: Space, sampler: Sampler, trials: int, *earlier: Trial, prune: bool = True
) -> Study:
    settings = Settings({}, space, sampler, trials, prune, 1, "")
    return Study(settings, earlier, maximize=False, seed=0)


@pytest.mark.parametrize("sampler", ["grid", "random", "tpe"])
def test_no_point_is_repeated_also_after_a_resume(sampler: Sampler) -> None:
    space: Space = {"a": [[1], {"b": 2}], "n": Range(1, 3)}
    study = study_of(space, sampler, 6)
    trials = []
    for _ in range(3):
        trials.append(replace(study.ask(), status="done", score=1.0))
        study.tell(trials[-1])
    trials.append(study.ask())
    study = study_of(space, sampler, 6, *trials)
    trials += [study.ask(), study.ask()]
    assert [trial.number for trial in trials] == [1, 2, 3, 4, 5, 6]
    assert len({str(trial.params) for trial in trials}) == 6


def test_a_resumed_random_search_draws_the_same_points() -> None:
    whole = study_of(LINE, "random", 3)
    trials = [whole.ask() for _ in range(3)]
    assert study_of(LINE, "random", 3, *trials[:2]).ask() == trials[2]


def late_points(sampler: Sampler) -> list[float]:
    """Return the second half of a search for the minimum at 0.2, which diverges from 0.5 on."""
    study = study_of(LINE, sampler, 40)
    points = []
    for _ in range(40):
        trial = study.ask()
        points.append(x := trial.params["x"])
        done = replace(trial, status="done", score=abs(x - 0.2))
        study.tell(done if x < 0.5 else replace(trial, status="failed"))
    return points[20:]


def test_tpe_beats_random_search_and_avoids_divergence() -> None:
    both = late_points("tpe"), late_points("random")
    tpe, random = (statistics.median(abs(x - 0.2) for x in points) for points in both)
    assert tpe < random / 2
    tpe, random = (sum(x >= 0.5 for x in points) for points in both)
    assert tpe < random / 2


def test_only_a_trial_below_the_median_is_pruned_and_neither_early_nor_last() -> None:
    curve = dict.fromkeys(range(1, 21), 1.0)
    done = [Trial(n, {"x": n / 10}, "done", 1.0, curve=curve) for n in (1, 2, 3)]

    def decisions(score: float, earlier: list[Trial], *, prune: bool = True) -> list[bool]:
        study = study_of(LINE, "random", 9, *earlier, prune=prune)
        number = study.ask().number
        return [study.should_prune(number, epoch, 20, score) for epoch in (3, 4, 4, 20)]

    assert decisions(2.0, done) == [False, True, True, False]
    assert not any(decisions(0.5, done))
    assert not any(decisions(2.0, done[:2]))
    assert not any(decisions(2.0, done, prune=False))
