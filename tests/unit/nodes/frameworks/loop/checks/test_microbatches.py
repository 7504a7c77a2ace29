"""When a loop is checked, and what follows from a failure."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.frameworks.group import LocalGroup
from nodes.frameworks.loop import AdapterOptions
from nodes.frameworks.messages import SizeLimit
from nodes.frameworks.settings import load_script_config
from nodes.frameworks.state.sketch import sketch, sketch_rows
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


def count_probes(steps: int, **options: Any) -> list[int]:
    """Return the number of probes in each step that this worker takes."""
    run = NumpyRun(Model(1), **options)
    counts = []
    for batch in run.steps([X] * steps):
        counts.append(0)
        for x in batch:
            counts[-1] += run._context.microbatch.is_probe
            run.backward(0.0, x.mean(0))
    return counts


def in_two_parts(group: LocalGroup | None = None) -> Any:
    group = group or LocalGroup()
    group.microbatches = 2
    return new_script(group)


def test_only_the_first_step_and_step_17_have_probes() -> None:
    with script_with():
        assert count_probes(34) == [4, *[0] * 16, 3, *[0] * 16]
    with script_with():
        assert count_probes(18, microbatches=1) == [2, *[0] * 17]


def test_a_join_costs_one_probe_on_the_newcomer_and_one_member(tmp_path: Path) -> None:
    workers = Threads(tmp_path, b=("prepare", 1), c=("step", 2)).run(lambda _: count_probes(4))
    assert [one.result() for one in workers.values()] == [[4, 0, 1, 0], [4, 0, 0, 0], [1, 0]]


def test_plain_python_with_one_microbatch_is_not_checked() -> None:
    with new_script():
        assert count_probes(2) == [0, 0]


@pytest.mark.parametrize("options", [{}, {"microbatches": 2}, {"max_microbatch_size": 4}])
def test_a_loop_that_would_be_split_wrongly_is_stopped(options: dict[str, int]) -> None:
    with in_two_parts(), pytest.raises(UserError, match=r"differs by [\d.]+%") as refusal:
        train(NumpyRun(Model(1), **options), lambda: True)
    _, _, loss, noise, sizes, *_, override = str(refusal.value).splitlines()
    assert 'reduction="sum"' in loss
    assert "random numbers" in noise
    assert "batches of varying size" in sizes
    assert re.search("--warn-only split.*DDP", override)


def test_batches_stay_whole_if_the_first_split_would_come_later(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first = SavingGroup(tmp_path)
    with new_script(first), mock.patch.object(first, "settings", load_script_config([], {})):
        assert train(NumpyRun(Model(1)), lambda: True) == [1] * 4
    with in_two_parts(SavingGroup(start=first.saved[2])):
        assert train(NumpyRun(Model(1)), lambda: True) == [1] * 2
    assert caplog.text.count("each batch stays whole") == 1


def test_the_check_waits_for_a_batch_that_can_be_split(caplog: pytest.LogCaptureFixture) -> None:
    with in_two_parts():
        model = Model(1)
        run = NumpyRun(model)
        for batch in run.steps([X[:1], X]):
            for x in batch:
                run.backward(0.0, x.sum(0))
    assert model.gradient == X.sum()
    assert "each batch stays whole" in caplog.text


def test_a_limit_of_one_worker_triggers_the_check_in_all(tmp_path: Path) -> None:
    def script(name: str) -> None:
        limit = 4 if name == "b" else None
        train(NumpyRun(Model(1), microbatches=1, max_microbatch_size=limit), lambda: True)

    for worker in Threads(tmp_path, b=("prepare", 1)).run(script).values():
        assert "split check has failed" in str(worker.exception())


def test_the_limit_of_a_newcomer_also_triggers_the_check_of_a_later_loop(tmp_path: Path) -> None:
    def script(name: str) -> bool:
        run = NumpyRun(Model(1), microbatches=1, max_microbatch_size=4 if name == "b" else None)
        for batch in run.steps([X] * 4):
            for x in batch:
                run.backward(0.0, x.mean(0))
            if run.step in (0, 3):
                for x in batch:
                    run.backward(0.0, x.sum(0))
        return run._context.splitter.keeps_batches_whole

    workers = Threads(tmp_path, b=("step", 1)).run(script)
    assert [one.result() for one in workers.values()] == [True, True]


def with_late_sum(**options: Any) -> list[int]:
    """Like `train`, for 19 steps of a loss that is a mean only in the first one."""
    run = NumpyRun(Model(1), **options)
    return train(run, lambda: run.step > 0, steps=19)


@pytest.mark.parametrize("join", [("prepare", 1), ("step", 9), ("step", 17), ("loop_end", 1)])
def test_a_failure_in_step_17_keeps_the_batches_whole_in_all_workers(
    join: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    workers = Threads(tmp_path, b=join).run(lambda _: with_late_sum(microbatches=2))
    counts = workers["a"].result()
    assert counts == [2] * 17 + [1] * 2
    assert workers["b"].result() == counts[-len(workers["b"].result()) :]
    assert "steps 0 to 16 may have been wrong, and each batch stays whole" in caplog.text


def test_the_second_check_also_runs_within_a_cycle_of_local_steps(tmp_path: Path) -> None:
    threads = Threads(tmp_path, b=("prepare", 1))
    for worker in threads.workers.values():
        worker.settings = load_script_config(["train.local_steps=10"], {})
    for outcome in threads.run(lambda _: with_late_sum()).values():
        assert outcome.result()[16:] == [2, 1, 1]


def test_the_second_check_outlasts_a_worker_that_dies_in_it(tmp_path: Path) -> None:
    def script(name: str) -> list[int]:
        def is_sum() -> bool:
            if (name, run.step) == ("a", 17):
                raise OSError("killed")
            return run.step > 0

        run = NumpyRun(Model(1), microbatches=2)
        return train(run, is_sum, steps=19)

    assert Threads(tmp_path, b=("prepare", 1)).run(script)["b"].result() == [2] * 17 + [1] * 2


def test_a_resume_has_the_verdict_of_the_second_check_unless_it_overrides_it(
    tmp_path: Path,
) -> None:
    with new_script(first := SavingGroup(tmp_path)):
        assert with_late_sum(microbatches=2)[16:] == [2, 1, 1]
    with new_script(SavingGroup(start=first.saved[16])):
        assert with_late_sum(microbatches=2) == [2, 1, 1]
    with new_script(SavingGroup(start=first.saved[18])):
        assert with_late_sum(microbatches=2) == [1]
    overriding = SavingGroup(start=first.saved[18])
    overriding.settings = load_script_config([], {"warn_only": ["split"]})
    with new_script(overriding):
        assert with_late_sum(microbatches=2) == [2]


def test_warn_only_covers_the_second_check(caplog: pytest.LogCaptureFixture) -> None:
    with script_with('warn_only=["split"]'):
        assert with_late_sum(microbatches=2) == [2] * 19
    assert "steps 0 to 16 may have been wrong, and the result depends" in caplog.text


def test_steps_that_were_not_split_are_not_blamed(caplog: pytest.LogCaptureFixture) -> None:
    with script_with(), mock.patch.object(LocalGroup, "report_inexact") as report:
        with_late_sum()
    assert "has failed, so each batch stays whole" in caplog.text
    report.assert_not_called()


def test_a_loop_that_begins_late_is_checked_again_too(caplog: pytest.LogCaptureFixture) -> None:
    with in_two_parts():
        run = NumpyRun(Model(1))
        for batch in run.steps([X] * 38):
            for x in batch if run.step >= 20 else ():
                run.backward(0.0, x.sum(0) if run.step > 20 else x.mean(0))
    # The run does not count the first 20 iterations as steps, because they have trained nothing.
    assert "steps 0 to 16 may have been wrong" in caplog.text


def test_the_blamed_steps_count_those_of_earlier_phases(caplog: pytest.LogCaptureFixture) -> None:
    with in_two_parts():
        train(NumpyRun(Model(1)), lambda: False, steps=5)
        with_late_sum()
    assert "steps 5 to 21 may have been wrong" in caplog.text


def test_a_limit_of_one_example_does_not_fail_the_second_check() -> None:
    group = LocalGroup()
    with in_two_parts(group):
        run = NumpyRun(Model(1))
        train(run, steps=2)
        group.memory.found = [SizeLimit(group.name, "numpy", 1, 0)]
        assert train(run, steps=17) == [16] * 17


def test_a_rehearsal_repeats_the_checks() -> None:
    group = LocalGroup()
    vars(group).update(begin_phase=mock.Mock(), cut=lambda *_: 8)
    with in_two_parts(group):
        run = NumpyRun(Model(1))
        with pytest.raises(UserError, match='reduction="sum"'):
            train(run, lambda: run.step >= 3, steps=8)


@pytest.mark.parametrize("sizes", [{}, {"microbatches": 2}, {"max_microbatch_size": 4}])
def test_an_adapter_keeps_its_batches_whole(sizes: dict[str, int]) -> None:
    with in_two_parts():
        options = AdapterOptions(falls_back_to_whole_batches=True)
        assert train(NumpyRun(Model(1), options=options, **sizes), lambda: True) == [1] * 4


def test_batches_stay_whole_once_one_cannot_be_split(caplog: pytest.LogCaptureFixture) -> None:
    counts = []
    with in_two_parts():
        run = NumpyRun(Model(1))
        for batch in run.steps([(X, X), (X, X[:4]), (X, X)]):
            for x, _ in batch:
                run.backward(0.0, x.mean(0))
            counts.append(len(batch.outputs))
    assert counts == [2, 1, 1]
    assert "batch[1] has 4 rows instead of 16" in caplog.text


def test_a_run_that_splits_says_once_what_it_assumes(capsys: pytest.CaptureFixture[str]) -> None:
    with script_with():
        train(NumpyRun(Model(1)))
    assert not capsys.readouterr().err
    with new_script():
        train(NumpyRun(Model(1), microbatches=3))
    (line,) = capsys.readouterr().err.splitlines()
    assert all(text in line for text in ("2 x 5", "1 x 6", "mean over the examples", "weight="))


def test_a_term_that_ignores_the_scale_of_the_loss_is_found() -> None:
    def step() -> None:
        run = NumpyRun(Model(1))
        for batch in run.steps([X]):
            for x in batch:
                run.backward(0.0, x.mean(0))
                run._backend.pending += 0.1

    with in_two_parts(), pytest.raises(UserError, match="split check has failed"):
        step()


def test_each_loss_of_a_step_is_checked_even_at_one_place() -> None:
    def backward(reduce: Any) -> None:
        for x in batch:
            run.backward(reduce(x), reduce(x, 0))

    with in_two_parts():
        run = NumpyRun(Model(1))
        steps = iter(run.steps([X]))
        batch = next(steps)
        for _ in range(3):
            backward(np.mean)
        with pytest.raises(UserError, match="split check has failed"):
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
                factors = {"admission": 1 + (name == "b"), "repeat": 1, "split": len(x)}
                if failing == "repeat" and next(calls) == 4:  # the last probe
                    factors["repeat"] = 2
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
        report.assert_called_with(f"the {failing} check has failed, so the model may be wrong")
    else:
        assert f"--warn-only {failing}" in str(youngest.exception())
        report.assert_not_called()


def test_a_sole_worker_gives_its_group_no_arrays(tmp_path: Path) -> None:
    threads = Threads(tmp_path)
    model = Model(1)
    threads.run(lambda _: train(NumpyRun(model, microbatches=1)))["a"].result()
    assert (threads.computed["a"], model.gradient) == ([], X.mean())


@pytest.mark.parametrize("is_sparse", [False, True])
def test_a_sketch_is_linear_and_keeps_norms(is_sparse: bool, rng: np.random.Generator) -> None:
    def of(rows: Any) -> Any:
        return sketch_rows(np.arange(len(rows)), rows, 0) if is_sparse else sketch(rows, 0)

    first, second = rng.standard_normal((2, 700, 16), np.float32)
    np.testing.assert_allclose(of(first + second), of(first) + of(second), atol=1e-4)
    assert np.linalg.norm(of(first)) == pytest.approx(np.linalg.norm(first), rel=0.2)


def test_both_of_two_tasks_in_turn_are_checked_even_after_a_bad_batch(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with in_two_parts():
        run = NumpyRun(Model(1))
        parts = []
        for batch in run.steps([X] * 21):
            for x in batch:
                gradient = x.sum(0) if run.step % 2 else x.mean(0)
                run.backward(np.inf if run.step == 17 else gradient[0], gradient)
            parts.append(len(batch.outputs))
    assert parts == [2] * 19 + [1, 1]
    assert "steps 0 to 18 may have been wrong" in caplog.text


@pytest.mark.parametrize(
    ("options", "examples", "warning"),
    [
        ({"options": AdapterOptions(splits_batches=False)}, 16, "whole, so only 1 .* accumulate=3"),
        ({"microbatches": 2}, 16, "is fixed, so only 2 .* raise it to 3"),
        ({}, 2, "only 2 of 3 workers .* raise the batch size to 3"),
        ({}, 3, None),
    ],
)
def test_fewer_microbatches_than_workers_get_a_warning_with_a_remedy(
    options: dict[str, Any], examples: int, warning: str | None
) -> None:
    with script_with():
        run = NumpyRun(Model(1), **options)
        with mock.patch.object(run._script.group, "members", ("a", "b", "c"), create=True):
            context = run._context
            advice = context.splitter.advice([examples], context.options.accumulation)
    assert re.search(warning or "^$", "".join(advice.values()))
