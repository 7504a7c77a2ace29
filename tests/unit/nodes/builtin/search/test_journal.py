"""The journal, and the ranking of its trials."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from nodes.builtin.search.journal import SearchJournal
from nodes.builtin.search.records import Settings, Trial, is_compared, ranked
from nodes.builtin.search.space import Range
from paramserver.errors import UserError

SETTINGS = Settings(
    {}, {"a": Range(1, 9), "b": Range(1.0, 2.0), "c": [[1]]}, "tpe", 5, True, 2, "x"
)
FIRST = Trial(1, {"a": 3, "b": 1.5, "c": [1]})
DONE = replace(FIRST, status="done", score=0.1 + 0.2, loss=0.3, curve={1: 0.5})


def test_a_crash_at_any_byte_leaves_each_trial_once(tmp_path: Path) -> None:
    journal = SearchJournal(tmp_path)
    journal.append(SETTINGS)
    journal.append(FIRST)
    started = journal.path.stat().st_size
    journal.append(DONE)
    whole = journal.path.read_bytes()
    for size in (started, started + 1, len(whole) - 1):
        journal.path.write_bytes(whole[:size])
        resumed = SearchJournal(tmp_path)
        assert resumed.read() == SETTINGS
        assert resumed.trials == {1: FIRST}
        resumed.append(DONE)
        assert journal.path.read_bytes() == whole
    final = SearchJournal(tmp_path)
    space = final.read().space
    assert final.trials == {1: DONE}
    assert (space["a"].is_integer, space["b"].is_integer) == (True, False)


@pytest.mark.parametrize(
    "trial",
    [
        replace(FIRST, number=2),
        replace(FIRST, params={**FIRST.params, "launch.on": "slurm"}),
        replace(FIRST, params={**FIRST.params, "a": 10}),
        replace(DONE, score=None),
    ],
)
def test_a_trial_that_does_not_belong_is_corrupt(tmp_path: Path, trial: Trial) -> None:
    journal = SearchJournal(tmp_path)
    journal.append(SETTINGS)
    journal.append(trial)
    with pytest.raises(UserError, match="line 2: corrupt"):
        SearchJournal(tmp_path).read()


def test_ranking_uses_only_the_validation_scores_of_trials_that_are_done() -> None:
    trials = [
        Trial(1, {}, "failed"),
        Trial(2, {}, "pruned", 0.99),
        Trial(3, {}, "done", 0.9, loss=0.4, test={"accuracy": 1.0}),
        Trial(4, {}, "done", 0.9, loss=0.3, test={"accuracy": 0.1}),
        Trial(5, {}, "done", 0.0, loss=0.1),
    ]
    assert [trial.number for trial in ranked(trials, maximize=True)] == [4, 3, 5, 2, 1]
    assert [trial.number for trial in ranked(trials, maximize=False)] == [5, 4, 3, 2, 1]


def test_a_long_curve_is_thinned_out() -> None:
    assert all(map(is_compared, range(1, 33)))
    assert sum(map(is_compared, range(1, 10_001))) < 200
