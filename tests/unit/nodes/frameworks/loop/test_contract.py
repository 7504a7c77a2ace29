"""The rules of a script's contract, and the admission of newcomers, with workers that are threads."""

from __future__ import annotations

import io
import random
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.errors import NotAdmitted
from nodes.frameworks.group import LocalGroup
from nodes.frameworks.state import suspects
from paramserver.errors import TryAgain
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script, script_with

BATCHES = [np.ones((4, 1), np.float32)] * 5
IN_EPOCH_1: Any = ("step", 5)
"""The boundary after step 7. An epoch has three such boundaries, and one before its last step."""


def step(run: NumpyRun, batch: Any, factor: float = 1.0) -> None:
    """Add ``factor`` times the mean of the batch to the weight."""
    for x in batch:
        run.backward(float(x.mean()), -factor * x.mean(0))
    run._model.weights -= run._model.gradient


def epoch(run: NumpyRun, factor: float = 1.0, batches: Any = BATCHES) -> float:
    for batch in run.steps(batches):
        step(run, batch, factor)
    return float(run._model.weights[0])


def values(results: dict[str, Future[Any]]) -> list[Any]:
    return [one.result() for one in results.values()]


def alone(script: Callable[[str], Any], group: SavingGroup | None = None) -> Any:
    random.seed(0)
    with new_script(group):
        return script("a")


@pytest.fixture
def three(tmp_path: Path) -> Threads:
    """Two workers from the start, and one that joins in the middle of the second epoch."""
    return Threads(tmp_path, b=("prepare", 1), c=IN_EPOCH_1)


# State and positions


def test_trainer_in_site_packages(three: Threads, monkeypatch: pytest.MonkeyPatch) -> None:
    class Meter:
        steps = 0

    class Trainer:
        def __init__(self, host: str) -> None:
            self.host = host
            self.iteration = 0
            self.meter = Meter()
            self.log = io.StringIO()

        def fit(self) -> Any:
            self.run = run = NumpyRun(model := Model(1), self)
            for batch in run.steps(BATCHES * 2):
                self.iteration += 1
                self.meter.steps += 1
                step(run, batch, self.iteration)
            return self.host, self.meter.steps, model.weights[0]

    monkeypatch.setattr("nodes.frameworks.state.trees.is_user_file", lambda _: False)
    assert values(three.run(lambda name: Trainer(name).fit())) == [(name, 10, 55) for name in "abc"]


def test_own_resume_logic(three: Threads) -> None:
    def script(name: str) -> float:
        run = NumpyRun(Model(1))
        return [epoch(run, number) for number in run.epochs(range(name == "c", 4))][-1]

    assert values(three.run(script)) == [30] * 3


def test_own_resume_logic_over_steps(three: Threads) -> None:
    def script(name: str) -> float:
        run = NumpyRun(model := Model(1))
        for number in run.steps(range(4 * (name == "c"), 10)):
            step(run, run.split(BATCHES[0]), number)
        return float(model.weights[0])

    assert values(three.run(script)) == [45] * 3


@pytest.mark.parametrize("steps", [1, 3])
def test_the_code_after_a_loop_has_its_last_batch_after_any_resume(
    steps: int, tmp_path: Path
) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(Model(1), seen := list[Any]())
        for _ in run.epochs(2):
            for batch in run.steps(BATCHES[:steps]):
                step(run, batch)
            seen.append((batch.index, batch.loss))
        return seen

    expected = alone(script, group := SavingGroup(tmp_path))
    assert len(group.saved) > 2
    assert [alone(script, SavingGroup(start=one)) for one in group.saved] == [expected] * len(
        group.saved
    )


def test_random_numbers_depend_on_neither_a_branch_nor_a_join(three: Threads) -> None:
    def script(name: str) -> list[float]:
        run = NumpyRun(Model(1), drawn := list[float]())
        for _ in run.epochs(3):
            drawn.append(random.random())
            for batch in run.steps(BATCHES):
                drawn.append(random.random())
                _ = run.is_main and random.random()
                step(run, batch)
                drawn.append(random.random())
            _ = run.is_main and random.random()
            run.barrier()
            drawn.append(random.random())
        return drawn

    assert values(three.run(script)) == [expected := alone(script)] * 3
    assert len(set(expected)) == len(expected)


# The main worker decides


def test_the_main_workers_state_reaches_its_replacement(three: Threads) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(Model(1))
        run.state.best = None
        run.state.history = []
        for number in run.epochs(3):
            assert (name, number) != ("a", 2), "killed"
            run.state.noisy = epoch(run) + ord(name) * 1e-12
            if run.is_main:
                run.state.best = run.state.best or name
                run.state.history.append(name)
        return dict(run.state.items())

    results = three.run(script)
    expected = {"best": "a", "history": ["a", "a", "b"], "noisy": 15 + ord("b") * 1e-12}
    assert results["b"].result() == results["c"].result() == expected


def test_early_stop_in_main(three: Threads) -> None:
    def script(name: str) -> float:
        run = NumpyRun(Model(1))
        stop = False
        for _ in run.epochs(6):
            weight = epoch(run)
            if run.is_main:
                stop = weight > 12
            if run.broadcast(stop):
                break
        return weight

    assert values(three.run(script)) == [15] * 3


@pytest.mark.parametrize(("dies", "steps"), [(False, 8), (True, 10)])
def test_time_budget(dies: bool, steps: int, three: Threads) -> None:
    def script(name: str) -> int:
        run = NumpyRun(Model(1))
        deadline = {"a": 7, "b": 9, "c": 0}[name]
        for now in run.steps(10**6):
            step(run, run.split(BATCHES[0]))
            assert not (dies and name == "a" and now == 6), "killed"
            if run.broadcast(now >= deadline):
                break
        return run.step

    results = three.run(script)
    assert results["b"].result() == results["c"].result() == steps


def test_reload_best_between_phases(three: Threads, tmp_path: Path) -> None:
    def script(name: str) -> list[float]:
        run = NumpyRun(model := Model(1))
        for number in run.epochs(3):
            epoch(run)
            if run.is_main and number < 2:
                np.save(tmp_path / "best.npy", model.weights)
        model.weights[:] = run.broadcast(np.load(tmp_path / "best.npy") if run.is_main else None)
        return run.evaluate(BATCHES, lambda _: float(model.weights[0]))

    assert values(three.run(script)) == [[10] * 5] * 3


def test_the_state_of_an_epoch_that_a_broadcast_ends_is_shared(three: Threads) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(Model(1))
        for number in run.epochs(6):
            weight = epoch(run)
            if run.is_main:
                run.state.best = weight
            if run.broadcast(number == 2):
                break
        return run.state.best

    assert values(three.run(script)) == [15] * 3


def test_each_fold_starts_from_the_main_workers_model_and_seeds(three: Threads) -> None:
    def script(name: str) -> float:
        for _ in range(3):
            model = Model(1)
            model.weights += random.randrange(1000)
            run = NumpyRun(model)
            for batch in run.steps(BATCHES):
                step(run, batch, random.randrange(1000))
            _ = run.is_main and random.random()  # as a validation's data loader does
        return float(model.weights[0])

    assert values(three.run(script)) == [alone(script)] * 3


def test_a_shared_validation_never_mixes_two_models(tmp_path: Path) -> None:
    def script(name: str) -> None:
        epoch(run := NumpyRun(model := Model(1)))
        model.weights += bool(run.is_main)
        run.evaluate(BATCHES, len)

    error = Threads(tmp_path, b=("prepare", 1)).run(script)["a"].exception()
    assert "differ in Model.weights" in str(error)


def test_a_worker_that_catches_up_gets_the_recorded_results(three: Threads) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(Model(1))
        folder = run.broadcast(name)
        for number in run.epochs(2):
            factor = run.broadcast(number + 1 if run.is_main else None)
            if run.is_main:
                run.state.extra = 10 * number
            run.barrier()
            weight = epoch(run, factor + run.state.extra)
        return folder, weight

    assert values(three.run(script)) == [("a", 65)] * 3


@pytest.mark.parametrize(
    "wait", [NumpyRun.barrier, lambda run: run.broadcast(None), lambda _: NumpyRun(Model(1))]
)
def test_the_run_rolls_back_if_nobody_has_run_the_main_workers_code(
    wait: Any, tmp_path: Path
) -> None:
    def script(name: str) -> None:
        epoch(run := NumpyRun(Model(1)))
        assert not run.is_main, "killed"
        wait(run)

    with pytest.raises(TryAgain, match="main worker was lost"):
        Threads(tmp_path, b=("prepare", 1)).run(script)["b"].result()


def test_a_new_main_worker_has_the_variables_of_the_last_step_and_their_files(
    three: Threads,
) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(Model(1))
        run.state.best = None
        for number in run.steps(16):
            assert (name, number) != ("a", 13), "killed"
            step(run, run.split(BATCHES[0]))
            if run.is_main and number == 12:
                run.state.best = number
        return run.state.best

    with mock.patch.object(three.workers["a"], "return_files") as return_files:
        results = three.run(script)
    assert results["b"].result() == results["c"].result() == 12
    return_files.assert_called_once()


@pytest.mark.parametrize("has_time", [True, False])
def test_a_large_variable_counts_as_shared_only_once_it_is(has_time: bool, three: Threads) -> None:
    def script(name: str) -> None:
        run = NumpyRun(Model(1))
        run.state.best = np.zeros(10_000)
        run._script.main._budget.spend(-1000.0)
        run._script.main._large_budget.spend(-1000.0 if has_time else 1000.0)
        for number in run.steps(14):
            if (name, number) == ("b", 12):
                note.reset_mock()
            if (name, number) == ("b", 13):
                assert note.called == run.state.best.all() == has_time
            step(run, run.split(BATCHES[0]))
            if run.is_main and number == 12:
                run.state.best += 1

    with mock.patch.object(three.workers["b"], "note_variables_shared") as note:
        values(three.run(script))


@pytest.mark.parametrize("join", [("prepare", 1), ("epoch_start", 2), IN_EPOCH_1])
def test_an_epochs_opening_is_set_up_wherever_a_worker_joins(join: Any, tmp_path: Path) -> None:
    def script(name: str) -> None:
        run = NumpyRun(Model(1))
        for _ in run.epochs(3):
            bool(run.is_main)  # as a script does to open this epoch's log
            epoch(run)

    threads = Threads(tmp_path, b=join)
    with mock.patch.object(threads.workers["b"], "require_main_setup") as require:
        values(threads.run(script))
    require.assert_called_once()


def test_a_subclass_of_run_is_no_suspect() -> None:
    with new_script():
        run = NumpyRun(Model(1))
        holder = [run]
        before = suspects.fingerprints(run._script.state)
        epoch(holder[0])
        assert suspects.differing(before, suspects.fingerprints(run._script.state)) == []


@pytest.mark.parametrize(("reads_in", "noted"), [(None, 0), ("epoch", 2), ("step", 10)])
def test_only_a_script_that_reads_is_main_pays_for_it(
    reads_in: str | None, noted: int, tmp_path: Path
) -> None:
    def script(name: str) -> None:
        run = NumpyRun(Model(1))
        run.state.best = None
        for _ in run.epochs(2):
            for batch in run.steps(BATCHES):
                step(run, batch)
                bool(reads_in == "step" and run.is_main)
            bool(reads_in == "epoch" and run.is_main)

    threads = Threads(tmp_path, b=("prepare", 1))
    with mock.patch.object(threads.workers["b"], "note_main_code") as note:
        values(threads.run(script))
    assert note.call_count == noted
    assert threads.workers["b"].has_step_barriers == (reads_in == "step")


# Admission


class Shuffled:
    """Batches whose order comes from a generator of their own."""

    def __init__(self) -> None:
        self.rng = random.Random(0)

    def __len__(self) -> int:
        return 5

    def __iter__(self) -> Any:
        return (BATCHES[0] * number for number in self.rng.sample(range(99), 5))


def frozen_target_per_epoch(name: str) -> float:
    run = NumpyRun(model := Model(1))
    data = Shuffled()
    for _ in run.epochs(3):
        target = model.weights[0] + 1
        weight = epoch(run, target, data)
    return weight


def labels_from_the_model(name: str) -> float:
    run = NumpyRun(model := Model(1))
    return [epoch(run, 1, [x + model.weights for x in BATCHES]) for _ in run.epochs(3)][-1]


@pytest.mark.parametrize("script", [frozen_target_per_epoch, labels_from_the_model])
@pytest.mark.parametrize("is_large", [False, True])
def test_an_epoch_that_opens_with_a_large_model_admits_workers_only_at_its_start(
    script: Any, is_large: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_large:
        monkeypatch.setattr("nodes.frameworks.loop.script.EPOCH_MARK_BYTES", 0)
    threads = Threads(tmp_path, b=IN_EPOCH_1, c=("epoch_start", 3))
    results = threads.run(script)
    assert results["a"].result() == results["c"].result() == alone(script)
    assert threads.confirmed == ({"a", "c"} if is_large else {"a", "b", "c"})
    assert bool(threads.computed["b"]) != is_large


def counting(name: str) -> float:
    run = NumpyRun(model := Model(1))
    iteration = 0
    for iteration, batch in enumerate(run.steps(BATCHES * 2), 1):
        step(run, batch, iteration)
    return float(model.weights[0])


def test_a_newcomer_with_another_gradient_computes_nothing(tmp_path: Path) -> None:
    results = (threads := Threads(tmp_path, b=("step", 5))).run(counting)
    with pytest.raises(NotAdmitted, match=r"gradient.*`counting\.iteration`"):
        results["b"].result()
    assert (results["a"].result(), threads.computed["b"]) == (55, [])


def test_a_resume_names_the_variables_that_it_has_lost(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    alone(counting, group := SavingGroup(tmp_path))
    assert not caplog.text
    alone(counting, SavingGroup(start=group.saved[5]))
    assert "`counting.iteration`" in caplog.text


def test_a_newcomer_with_a_shorter_loop_is_not_admitted(three: Threads) -> None:
    def script(name: str) -> float:
        run = NumpyRun(Model(1))
        return [epoch(run) for _ in run.epochs(4 - (name == "c"))][-1]

    results = three.run(script)
    with pytest.raises(NotAdmitted, match="lengths"):
        results.pop("c").result()
    assert values(results) == [20, 20]


@pytest.mark.parametrize("number", [5, 7])
def test_a_late_worker_with_other_data_leaves_no_trace(number: int, tmp_path: Path) -> None:
    def script(name: str) -> float:
        run = NumpyRun(model := Model(1))
        for _ in run.steps(10):
            examples = BATCHES[0] + ((name, run.step) == ("b", number))
            step(run, run.split(examples))
        return float(model.weights[0])

    results = Threads(tmp_path, b=("step", 5)).run(script)
    with pytest.raises(
        NotAdmitted, match=r"examples.*\n.*\n- a stream.*seed.*\n- persistent_workers"
    ):
        results["b"].result()
    assert "examples`" not in str(results["b"].exception())
    assert results["a"].result() == 10


def test_a_move_of_the_main_role_names_what_stays_behind(caplog: pytest.LogCaptureFixture) -> None:
    with script_with(), mock.patch.multiple(LocalGroup, must_switch=True, gives_up_main=True):
        run = NumpyRun(Model(1))
        best = 0.0
        for _ in run.epochs(2):
            assert ".best`" not in caplog.text
            best = max(best, epoch(run))
    assert ".best`" in caplog.text
