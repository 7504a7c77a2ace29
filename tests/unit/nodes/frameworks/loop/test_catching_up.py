"""Scripts that follow the contract give one result, from whichever state a worker starts."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.errors import UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.scripts import SavingGroup
from tests.unit.nodes.frameworks.loop.test_contract import BATCHES, alone, epoch, step


def schedule_from_the_step(name: str) -> float:
    run = NumpyRun(Model(1))
    return [epoch(run, factor=run.step) for _ in run.epochs(3)][-1]


def phases_with_a_number_of_steps(name: str) -> float:
    model = Model(1)
    for factor in (1, 100):
        run = NumpyRun(model)
        while run.step < 10:
            epoch(run, factor)
    return float(model.weights[0])


def reference_copied_after_prepare(name: str) -> float:
    run = NumpyRun(model := Model(1))
    reference = model.weights.copy()
    return [epoch(run, 1 + reference[0]) for _ in run.epochs(2)][-1]


def second_name_for_an_epochs_totals(name: str) -> list[int]:
    run = NumpyRun(Model(1), history := list[int]())
    for _ in run.epochs(2):
        totals = run.state.totals = {"examples": 0}
        for batch in run.steps(BATCHES):
            step(run, batch)
            totals["examples"] += batch.size
        history.append(totals["examples"])
    return history


def labels_between_two_loops(name: str) -> float:
    run = NumpyRun(model := Model(1))
    run.state.labels = examples = np.stack(BATCHES)
    for _ in run.epochs(2):
        epoch(run)
        run.state.labels = examples + model.weights
        weight = epoch(run, batches=run.state.labels)
    return weight


def one_stream_and_a_generator_for_each_validation(name: str) -> float:
    run = NumpyRun(model := Model(1))
    stream = (BATCHES[0] * number for number in itertools.count())
    for _ in run.epochs(3):
        for batch in run.steps(stream):
            step(run, batch)
            run.evaluate(iter(BATCHES), len)
            if batch.index == 1:
                break
    return float(model.weights[0])


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (schedule_from_the_step, 75),
        (phases_with_a_number_of_steps, 1010),
        (reference_copied_after_prepare, 10),
        (second_name_for_an_epochs_totals, [20, 20]),
        (labels_between_two_loops, 245),
        (one_stream_and_a_generator_for_each_validation, 15),
    ],
)
def test_every_resume_gives_the_same_result(script: Any, expected: Any, tmp_path: Path) -> None:
    group = SavingGroup(tmp_path)
    assert alone(script, group) == expected
    for state in group.saved:
        assert alone(script, SavingGroup(start=state)) == expected, state.name


def test_a_worker_that_begins_a_phase_too_early_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def script(name: str) -> None:
        for _ in range(2):
            run = NumpyRun(Model(1))
            while run.step < 15:
                epoch(run)

    monkeypatch.setattr("nodes.frameworks.loop.script.MAX_ENDED_LOOPS", 1)
    alone(script, group := SavingGroup(tmp_path))
    with pytest.raises(UserError, match="same loops in the same order"):
        alone(script, SavingGroup(start=group.saved[-1]))


@pytest.mark.parametrize("epochs", [1, 2])
def test_a_finished_run_resumes_with_the_variables_of_its_loops_end(
    epochs: int, tmp_path: Path
) -> None:
    def script(epochs: int) -> list[float]:
        run = NumpyRun(model := Model(1))
        run.state.scores = []
        for _ in run.epochs(epochs):
            epoch(run)
        run.state.scores.append(model.weights[0])
        run._script._save(tmp_path / "end")
        return list(run.state.scores)

    alone(lambda _: script(1), SavingGroup())
    assert alone(lambda _: script(epochs), SavingGroup(start=tmp_path / "end")) == [5 * epochs]
