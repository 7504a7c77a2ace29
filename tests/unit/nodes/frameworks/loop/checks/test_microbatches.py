"""When a loop is checked, and what follows from each verdict."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.frameworks.group import LocalGroup
from nodes.frameworks.loop import AdapterOptions
from nodes.frameworks.loop.checks.budget import Budget
from nodes.frameworks.loop.checks.measurements import Sketch
from nodes.frameworks.settings import load_script_config
from paramserver.errors import UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script, script_with

X = np.arange(1, 17, dtype=np.float32)[:, None]


def train(run: NumpyRun, is_sum: Callable[[], bool] = bool, steps: int = 4) -> list[int]:
    """Return the number of microbatches in each step. The loss is a sum while ``is_sum`` says so."""
    counts = []
    for batch in run.steps([X] * steps):
        for x in batch:
            gradient = x.sum(0) if is_sum() else x.mean(0)
            run.backward(gradient[0], gradient)
        counts.append(len(batch.outputs))
    return counts


def probed_steps(steps: int) -> set[int]:
    run = NumpyRun(Model(1))
    probed = set()
    for batch in run.steps([X] * steps):
        for x in batch:
            if run._context.microbatch.is_probe:
                probed.add(run.step)
            run.backward(0.0, x.mean(0))
    return probed


@pytest.mark.parametrize("has_time", [False, True])
def test_checks_thin_out_and_the_later_ones_need_time(has_time: bool) -> None:
    with script_with(), mock.patch.object(Budget, "allows", return_value=has_time):
        assert probed_steps(40) == {0, 1, 2, 4, 8, 16} | ({32} if has_time else set())


def test_plain_python_with_one_microbatch_is_not_checked() -> None:
    with new_script():
        assert not probed_steps(3)


def test_a_sole_worker_is_refused_before_another_joins() -> None:
    with script_with(), pytest.raises(UserError, match='reduction="sum"'):
        train(NumpyRun(Model(1)), lambda: True)


def test_microbatches_from_the_command_line_only_warn(caplog: pytest.LogCaptureFixture) -> None:
    with script_with("train.microbatches=2"), mock.patch.object(LocalGroup, "microbatches", 2):
        assert train(NumpyRun(Model(1)), lambda: True) == [2] * 4
    assert caplog.text.count('reduction="sum" with it') == 1


def test_a_rehearsal_refuses_a_later_failure_too() -> None:
    group = LocalGroup()
    vars(group).update(microbatches=2, begin_phase=mock.Mock(), cut=lambda *_: 8)
    with new_script(group):
        run = NumpyRun(Model(1))
        with pytest.raises(UserError, match='reduction="sum"'):
            train(run, lambda: run.step >= 2, steps=8)


def test_a_later_failure_fixes_the_split_also_for_a_resume(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def counts(group: SavingGroup, microbatches: int) -> set[int]:
        group.microbatches = microbatches
        with new_script(group):
            run = NumpyRun(Model(1))
            return set(train(run, lambda: run.step >= 2, steps=8))

    assert counts(first := SavingGroup(tmp_path), 2) == {2}
    assert counts(SavingGroup(start=first.saved[5]), 4) == {2}
    assert caplog.text.count("keeps 2 microbatches") == 1


@pytest.mark.parametrize(
    ("fixed", "failing_step", "expected"),
    [(None, 0, [1, 1, 1, 1]), (None, 2, [2, 2, 1, 1]), (2, 0, [1, 1, 1, 1]), (2, 2, [2, 2, 2, 2])],
)
def test_an_adapter_keeps_its_batches_whole(
    fixed: int | None, failing_step: int, expected: list[int]
) -> None:
    with new_script(), mock.patch.object(LocalGroup, "microbatches", 2):
        options = AdapterOptions(falls_back_to_whole_batches=True)
        run = NumpyRun(Model(1), microbatches=fixed, options=options)
        assert train(run, lambda: run.step >= failing_step) == expected


def test_each_loss_of_a_step_is_checked_even_at_one_place() -> None:
    def backward(reduce: Any) -> None:
        for x in batch:
            run.backward(reduce(x), reduce(x, 0))

    with script_with():
        run = NumpyRun(Model(1))
        steps = iter(run.steps([X]))
        batch = next(steps)
        for _ in range(3):
            backward(np.mean)
        with pytest.raises(UserError, match="a sum"):
            backward(np.sum)


def test_a_probe_is_no_larger_than_a_microbatch() -> None:
    with script_with():
        run = NumpyRun(Model(1), max_microbatch_size=4)
        sizes = set()
        for batch in run.steps([X]):
            for x in batch:
                sizes.add(len(x))
                run.backward(0.0, x.mean(0))
    assert sizes == {2, 4}


def test_state_that_a_microbatch_changes_is_refused() -> None:
    class Trainer:
        def __init__(self) -> None:
            self.seen = 0

        def fit(self) -> None:
            run = NumpyRun(Model(1), self)
            for batch in run.steps([X]):
                for self.inputs in batch:  # which is as harmless as a local variable
                    self.seen += len(self.inputs)
                    run.state.largest = float(self.inputs.max())

    with script_with(), pytest.raises(UserError, match=r"`run.state.largest`, `Trainer.seen`, but"):
        Trainer().fit()


def test_a_finding_in_one_worker_binds_no_other(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> list[int]:
        run = NumpyRun(Model(1))
        return train(run, lambda: name == "b" and run._context.microbatch.examples < 8)

    workers = Threads(tmp_path, b=("prepare", 1)).run(script)
    assert [one.result() for one in workers.values()] == [[2] * 4] * 2
    assert "split" not in caplog.text


@pytest.mark.parametrize("wrong", [None, 1, 5, 9])
def test_the_workers_share_the_trials_and_lose_none(wrong: int | None, tmp_path: Path) -> None:
    def script(_: str) -> int:
        run = NumpyRun(Model(1))
        executions = []
        for batch in run.steps([X]):
            for x in batch:
                executions.append(len(x))
                is_wrong = len(x) == 8 and x[0] == wrong  # which only one trial sees
                run.backward(0.0, x.sum(0) if is_wrong else x.mean(0))
        return executions.count(4)

    workers = Threads(tmp_path, b=("prepare", 1)).run(script).values()
    if wrong is None:
        assert [one.result() for one in workers] == [3, 2]
    else:
        assert all("two halves" in str(one.exception()) for one in workers)


@pytest.mark.parametrize("overridden", ["admission", "repeat", "split"])
@pytest.mark.parametrize("failing", ["admission", "repeat", "split"])
def test_warn_only_overrides_one_check(
    failing: str, overridden: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> None:
        run = NumpyRun(Model(1))
        calls = itertools.count(1)
        for batch in run.steps([X] * 2):
            for x in batch:
                factors = {"admission": 1 + (name == "b"), "repeat": next(calls), "split": len(x)}
                run.backward(0.0, factors[failing] * x.mean(0))

    joins: dict[str, Any] = {"b": ("prepare", 1)} if failing == "admission" else {}
    threads = Threads(tmp_path, **joins)
    for worker in threads.workers.values():
        worker.settings = load_script_config([], {"warn_only": [overridden]})
    with mock.patch.object(LocalGroup, "report_inexact") as report:
        *_, youngest = threads.run(script).values()
    if failing == overridden:
        youngest.result()
        assert "differs by" in caplog.text
        report.assert_called_with(f"the {failing} check has failed under --warn-only")
    else:
        assert f"--warn-only {failing}" in str(youngest.exception())
        report.assert_not_called()


def test_a_sole_worker_gives_its_group_no_arrays(tmp_path: Path) -> None:
    threads = Threads(tmp_path)
    model = Model(1)
    threads.run(lambda _: train(NumpyRun(model, microbatches=1)))["a"].result()
    assert (threads.computed["a"], model.gradient) == ([], X.mean())


def test_a_frequent_check_does_not_starve_another() -> None:
    now = 0.0
    budget = Budget(lambda: now)
    now = 1000.0
    assert budget.allows("drift", 10)
    budget.spend("drift", 11)
    assert not budget.allows("drift")
    assert budget.allows("loops", 3)
    assert not budget.allows("loops", 4)


@pytest.mark.parametrize("is_sparse", [False, True])
def test_a_sketch_is_linear_and_keeps_norms(is_sparse: bool, rng: np.random.Generator) -> None:
    def sketch(rows: Any) -> Any:
        result = Sketch()
        if is_sparse:
            result.add_rows(0, np.arange(len(rows)), rows)
        else:
            result.add(0, rows.ravel())
        return result.values

    first, second = rng.standard_normal((2, 700, 16), np.float32)
    np.testing.assert_allclose(sketch(first + second), sketch(first) + sketch(second), atol=1e-4)
    assert np.linalg.norm(sketch(first)) == pytest.approx(np.linalg.norm(first), rel=0.2)
