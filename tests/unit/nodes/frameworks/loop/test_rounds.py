"""DiLoCo's rounds, with NumPy scripts that take turns in threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.errors import FaultyWorker
from nodes.frameworks.group import LocalGroup, Place, SaveState, Total
from nodes.frameworks.loop.rounds import OuterOptimizer
from nodes.frameworks.loop.rounds.length import RoundLength, RoundTimes
from nodes.frameworks.loop.script import Script
from nodes.frameworks.settings import load_script_config
from paramserver.base.spans import Span
from paramserver.errors import ParamserverError, UserError
from paramserver.shard.reducer.messages import FloatType, Weighting
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script, script_with

SETTINGS = load_script_config(
    ["mode=diloco", "train.local_steps=3", "diloco.learning_rate=0.8", "diloco.momentum=0.45"], {}
)
BATCHES = list(np.random.default_rng(0).standard_normal((7, 6, 2)).astype(np.float32))
SHARES = {"a": [0, 1], "b": [2], "idle": []}


class Cluster:
    """Runs one script at a time. A script's turn ends only while it waits in a collective."""

    def __init__(self, directory: Path, *, start: Path | None = None) -> None:
        self.directory = directory
        self.start = start
        self.saved = list[Path]()
        self.turn = threading.Condition()
        self.live = list(SHARES)
        self.arrived: dict[int, dict[str, Worker]] = {}
        self.totals: dict[int, Total | None] = {}
        self.dies_in_sum: str | None = None

    def run(self, script: Callable[[str], Any]) -> dict[str, Future[Any]]:
        local = threading.local()

        def work(name: str) -> Any:
            with self.turn:
                local.group = Worker(self, name)
                try:
                    return script(name)
                finally:
                    self.live.remove(name)
                    self.turn.notify_all()

        with (
            mock.patch("nodes.frameworks.loop.run.script_of", Script),
            mock.patch(
                "nodes.frameworks.loop.script.current_group", side_effect=lambda: local.group
            ),
            ThreadPoolExecutor(len(SHARES)) as pool,
        ):
            return {name: pool.submit(work, name) for name in SHARES}


class Worker(LocalGroup):
    """A worker's `Group`, and its open collective. It takes over nothing from a dead worker."""

    microbatches = 3
    settings = SETTINGS
    members = tuple(SHARES)

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__()
        self.cluster = cluster
        self.name = name
        self.number = 0
        self.is_main = name == "a"

    def share(self, parts: int) -> Sequence[int]:
        return SHARES[self.name]

    def join(self, description: object) -> Path | None:
        return self.cluster.start

    def boundary(self, save: SaveState, *, checkpoint: bool = False, place: Place = "step") -> None:
        if place == "epoch_start":  # no checkpoint is saved there
            return
        if self.is_main:
            self.cluster.saved.append(self.cluster.directory / str(len(self.cluster.saved)))
            save(self.cluster.saved[-1])

    def begin(
        self,
        label: str,
        parts: int,
        sizes: Sequence[int],
        note: bytes = b"",
        stream: str = "",
        dtypes: Sequence[FloatType] = (),
        exact: int = 0,
        any_order: bool = False,
    ) -> Worker:
        self.label = label
        self.note = note
        self.number = self.number + 1
        self.arrays = [np.zeros(size, np.float32) for size in sizes]
        self.parts = list[bytes]()
        self.is_done = not (sizes and SHARES[self.name])
        return self

    def weigh(self, weighting: Weighting) -> None:
        raise AssertionError("the changes of a round are float32")

    def send(self, index: int, array: Any) -> None:
        self.arrays[index] = array

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        self.parts = [*parts]
        self.is_done = True

    def next(self) -> Span | Total:
        cluster = self.cluster
        number = self.number
        if not self.is_done:
            return Span(0, 1)
        arrived = cluster.arrived.setdefault(number, {})
        arrived[self.name] = self
        cluster.turn.notify_all()
        if self.arrays and self.name == cluster.dies_in_sum:
            self.parts = []  # its arrays have arrived, but not its weight
            raise OSError("killed")
        is_complete = lambda: number in cluster.totals or arrived.keys() >= {*cluster.live}  # noqa: E731
        assert cluster.turn.wait_for(is_complete, 30)
        if number not in cluster.totals:
            workers = [arrived[name] for name in sorted(arrived)]
            arrays = [sum(each) for each in zip(*(one.arrays for one in workers), strict=False)]
            parts = [part for one in workers for part in one.parts]
            total = Total(arrays, parts, {one.name: one.note for one in workers})
            cluster.totals[number] = total if len({one.label for one in workers}) == 1 else None
        if (result := cluster.totals[number]) is None:
            raise UserError(f"diverged at {self.label}")
        return result


def train(after_step: Callable[[NumpyRun, Any], object] = lambda *_: False) -> Any:
    """Move the weights toward the examples, for two epochs or until ``after_step`` returns True."""
    run = NumpyRun(model := Model(2))
    for _ in run.epochs(2):
        for batch in run.steps(BATCHES):
            for x in batch:
                run.backward(float(((model.weights - x) ** 2).mean()), model.weights - x.mean(0))
            model.weights -= 0.1 * model.gradient
            if after_step(run, batch):
                break
    return model.weights


def reference(steps: int = 7, rows: Sequence[slice] = (slice(0, 4), slice(4, 6))) -> Any:
    """Return the last mean of two epochs of ``steps``, for workers with these rows of each batch."""
    weights = np.zeros(2)
    velocity = np.zeros(2)
    shares = np.array([own.stop - own.start for own in rows])
    for number, first in enumerate([*range(0, steps, 3)] * 2):
        copies = [weights.copy() for _ in rows]
        for batch in BATCHES[first : min(first + 3, steps)]:
            for own, local in zip(rows, copies, strict=True):
                local -= 0.1 * (local - batch[own].mean(0))
        mean = np.average(copies, 0, shares)
        change = weights - mean
        momentum = min(0.45, number / (number + 3))
        velocity = momentum * velocity + change
        weights = weights - 0.8 * (change + momentum * velocity)
    return mean


def assert_all_have(results: dict[str, Future[Any]], expected: Any) -> None:
    assert len({one.result().tobytes() for one in results.values()}) == 1
    np.testing.assert_allclose(results["a"].result(), expected, rtol=1e-4)


def test_rounds_match_a_reference_and_continue_from_every_boundary(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    assert_all_have(cluster.run(lambda _: train()), reference())
    assert len(cluster.saved) == 1 + 2 * 3  # at prepare(), and before each round
    (later := tmp_path / "later").mkdir()
    for state in cluster.saved:
        assert_all_have(Cluster(later, start=state).run(lambda _: train()), reference())


def test_all_workers_see_one_loss_and_a_break_ends_the_round(tmp_path: Path) -> None:
    losses: dict[str, list[float]] = {name: [] for name in SHARES}

    def script(name: str) -> Any:
        return train(lambda run, batch: losses[name].append(batch.loss) or run.step % 5 == 4)

    assert_all_have(Cluster(tmp_path).run(script), reference(5))
    assert losses["a"] == losses["b"] == losses["idle"]
    assert len(set(losses["a"])) == 4  # that of the first step, and of three rounds


@pytest.mark.parametrize("step", [1, 2])
def test_a_break_in_only_one_worker_is_refused(step: int, tmp_path: Path) -> None:
    def script(name: str) -> Any:
        return train(lambda run, _: name == "b" and run.step == step)

    with pytest.raises(UserError, match=r"leave a loop only on batch\.loss"):
        Cluster(tmp_path).run(script)["b"].result()


def test_an_exception_ends_only_its_worker(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    results = Cluster(tmp_path).run(lambda name: train(lambda *_: name == "b" and 1 / 0))
    assert isinstance(results.pop("b").exception(), ZeroDivisionError)
    assert_all_have(results, reference(rows=[slice(0, 4)]))
    assert "6 of the 18 examples of steps 0 to 2 were lost" in caplog.text


def test_a_sum_in_which_a_worker_has_died_is_repeated(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    cluster.dies_in_sum = "b"
    results = cluster.run(lambda _: train())
    assert isinstance(results.pop("b").exception(), OSError)
    assert_all_have(results, reference(rows=[slice(0, 4)]))


def test_workers_that_begin_a_round_with_different_weights_are_refused(tmp_path: Path) -> None:
    def script(name: str) -> None:
        run = NumpyRun(model := Model(2))
        model.weights += name == "b"
        list(run.steps(1))

    with pytest.raises(UserError, match="b and a differ in weights"):
        Cluster(tmp_path).run(script)["a"].result()


def test_workers_that_begin_a_round_with_rounded_weights_are_made_equal(tmp_path: Path) -> None:
    def script(name: str) -> bytes:
        model = Model(2)
        run = NumpyRun(model)
        model.weights += 1 + 2e-7 * (name == "b")
        list(run.steps(1))
        return model.weights.tobytes()

    assert len({one.result() for one in Cluster(tmp_path).run(script).values()}) == 1


def test_a_loop_that_ends_with_a_break_counts_as_an_epoch(tmp_path: Path) -> None:
    def script(name: str) -> int:
        run = NumpyRun(Model(2))
        for batch in run.steps(BATCHES):
            for x in batch:
                run.backward(1.0, x.mean(0))
            break
        return run._script.progress.epochs

    assert Cluster(tmp_path).run(script)["a"].result() == 1


def test_the_workers_mean_of_a_metric_respects_its_weights(tmp_path: Path) -> None:
    def script(name: str) -> float:
        run = NumpyRun(Model(2))
        for batch in run.steps(BATCHES):
            for x in batch:
                run.backward(1.0, x.mean(0))
                run.log(recall=float(name == "b"), weight={"a": 1, "b": 6, "idle": 0}[name])
        return batch.metrics["recall"]

    assert Cluster(tmp_path).run(script)["a"].result() == 6 / (1 + 1 + 6)


def test_weights_that_are_not_finite_end_the_run(tmp_path: Path) -> None:
    results = Cluster(tmp_path).run(lambda _: train(lambda run, _: run._model.weights.fill(np.nan)))
    with pytest.raises(ParamserverError, match="diverged.* weights NaN"):
        results["a"].result()


@pytest.mark.parametrize("garbage", [1e3, 1e15, np.nan])
def test_a_worker_with_two_outliers_in_a_row_has_no_effect_and_is_quarantined(
    garbage: float, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> Any:
        return train(lambda run, _: name == "b" and run._model.weights.fill(garbage))

    results = Cluster(tmp_path).run(script)
    with pytest.raises(FaultyWorker, match="before step 6, its change on NumPy"):
        results.pop("b").result()
    assert_all_have(results, reference(rows=[slice(0, 4)]))
    assert "6 of the 18 examples of steps 0 to 2 were lost with b" in caplog.text


def test_a_single_outlier_costs_only_its_examples(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> Any:
        return train(
            lambda run, _: name == "b" and run.step in (4, 11) and run._model.weights.fill(1e3)
        )

    results = Cluster(tmp_path).run(script)
    assert_all_have(results, results["b"].result())
    assert np.abs(results["a"].result()).max() < 1
    assert caplog.text.count("were lost with b") == 2


def test_a_jump_in_all_workers_is_no_outlier(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    results = Cluster(tmp_path).run(
        lambda _: train(lambda run, _: run.step == 13 and run._model.weights.fill(1e3))
    )
    assert_all_have(results, [1e3, 1e3])
    assert "lost" not in caplog.text


def test_all_workers_get_the_main_workers_variables(tmp_path: Path) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(Model(2))
        for _ in run.epochs(1):
            for batch in run.steps(BATCHES[:1]):
                for x in batch:
                    run.backward(0.0, x.mean(0))
            run.state.best = name
        return run.state.best

    assert {one.result() for one in Cluster(tmp_path).run(script).values()} == {"a"}


HALF = ["mode=diloco", "train.local_steps=2", "diloco.momentum=0.5", "diloco.momentum_warmup=false"]


def descend(
    before: Callable[[NumpyRun], object] = lambda _: None,
    after: Callable[[NumpyRun], object] = lambda _: None,
) -> tuple[list[float], list[float]]:
    """Lower a weight by 1 in six steps; return its values at their starts, and in the microbatches."""
    outside = []
    inside = []
    with script_with(*HALF):
        run = NumpyRun(model := Model(1))
        for batch in run.steps([np.zeros((1, 1))] * 6):
            before(run)
            outside.append(float(model.weights[0]))
            for _ in batch:
                run.backward(0.0, np.ones(1, np.float32))
                weight = float(model.weights[0])
            inside.append(weight)
            model.weights -= model.gradient
            after(run)
    return [*outside, float(model.weights[0])], inside


def test_only_the_microbatches_see_the_outer_momentum() -> None:
    outside, inside = descend()
    assert outside == [0, -1, -2, -4, -5, -7.5, -8.5]
    assert inside == [0, -1, -3, -4, -6.5, -7.5]


def test_a_validation_within_a_step_sees_the_mean_and_keeps_the_momentum() -> None:
    seen = []

    def validate(run: NumpyRun) -> None:
        seen.extend(run.evaluate([np.zeros((1, 1))], lambda _: float(run._model.weights[0])))

    expected = descend()
    assert descend(before=lambda run: run.step in (2, 4) and validate(run)) == expected
    assert descend(after=lambda run: run.step in (1, 3) and validate(run)) == expected
    assert seen == [-2, -5] * 2


@pytest.mark.parametrize("is_within_step", [False, True])
def test_a_tensor_that_the_script_has_changed_loses_its_momentum(is_within_step: bool) -> None:
    with script_with(*HALF):
        run = NumpyRun(model := Model(1))
        for epoch in run.epochs(4):
            if epoch == 1 and not is_within_step:
                model.weights[:] = 100
            for batch in run.steps([np.zeros((1, 1))] * 2):
                if run.step == 2 and is_within_step:
                    model.weights[:] = 100
                for _ in batch:
                    run.backward(0.0, np.ones(1, np.float32))
                model.weights -= model.gradient
    assert model.weights == 100 - 3 * 2 - 1  # only the last round follows a velocity


@pytest.mark.parametrize("when", ["before", "after"])
def test_frequent_validations_do_not_prevent_boundaries(when: str, tmp_path: Path) -> None:
    group = SavingGroup(tmp_path)
    group.settings = load_script_config(HALF, {})
    with new_script(group):
        run = NumpyRun(Model(2))
        for batch in run.steps(BATCHES):
            if when == "before":
                run.evaluate(BATCHES[:1], len)
            for x in batch:
                run.backward(0.0, x.mean(0))
            if when == "after":
                run.evaluate(BATCHES[:1], len)
    assert len(group.saved) == {"before": 2 + 3, "after": 2 + 6}[when]


@pytest.mark.parametrize(
    ("weights", "steps", "momentum"),
    [
        ([1.0], 100, 0.0),
        ([0.25] * 4, 100, 0.45),
        ([0.25] * 4, 20, 0.25),
        ([0.25] * 4, 10, 0.0),
        ([0.25] * 4, 1, 0.0),
        ([0.99, 0.01], 100, 0.009),
    ],
)
def test_the_default_momentum_follows_the_workers_and_the_length_of_the_round(
    weights: list[float], steps: int, momentum: float
) -> None:
    outer = OuterOptimizer(load_script_config(["mode=diloco"], {}).diloco)
    outer.rounds = 10
    assert outer.momentum(weights, steps) == pytest.approx(momentum, abs=1e-3)


def test_a_round_of_twenty_steps_gets_half_of_the_default_momentum(tmp_path: Path) -> None:
    def script(_: str) -> float:
        run = NumpyRun(model := Model(1))
        for batch in run.steps([np.ones((2, 1), np.float32)] * 21):
            for x in batch:
                run.backward(0.0, x.mean(0))
            model.weights -= model.gradient
        return float(model.weights[0])

    threads = Threads(tmp_path, b=("prepare", 1))
    threads.take_local_steps("train.local_steps=20", "diloco.momentum_warmup=false")
    assert threads.run(script)["a"].result() == pytest.approx(-21 - 20 * (1 - 0.5**0.5) / 2)


def test_a_lone_worker_that_resumes_takes_the_pending_step_of_several(tmp_path: Path) -> None:
    def script(_: str) -> float:
        run = NumpyRun(model := Model(1))
        for batch in run.steps([np.ones((2, 1), np.float32)] * 42):
            for x in batch:
                run.backward(0.0, x.mean(0))
            model.weights -= model.gradient
            if run.step == 20:
                break
        return float(model.weights[0])

    threads = Threads(tmp_path, b=("prepare", 1), c=("step", 2))
    threads.take_local_steps("train.local_steps=20", "diloco.momentum_warmup=false")
    expected = threads.run(script)["a"].result()
    group = SavingGroup(start=tmp_path / "c")
    group.settings = threads.workers["a"].settings
    with new_script(group):
        assert script("") == pytest.approx(expected)
    assert expected < -22


def test_a_lone_worker_learns_exactly_what_it_does_in_synchronous_steps() -> None:
    with script_with():
        expected = train()
    with script_with("mode=diloco", "train.local_steps=2"):
        assert train().tobytes() == expected.tobytes()


def test_workers_agree_on_a_length_that_suits_the_slowest_and_begin_anew_after_a_join(
    tmp_path: Path,
) -> None:
    seconds = {"a": 0.1, "b": 1.0, "c": 0.1}

    def pop_times(length: RoundLength) -> RoundTimes:
        return measure(length)._replace(
            step=seconds[length._context.script.group.name], exchange=5.0
        )

    def script(_: str) -> list[int]:
        run = NumpyRun(Model(2))
        lengths = []
        for step in run.steps(24 * 25):
            for x in run.split(BATCHES[0]):
                run.backward(0.0, x.mean(0))
            lengths.append(run._script.local_steps)
            if step == 89:
                break
        return lengths

    measure = RoundLength.pop_times
    threads = Threads(tmp_path, b=("prepare", 1), c=("step", 5))
    for worker in threads.workers.values():
        worker.settings = load_script_config(["mode=diloco"], {})
    with mock.patch.object(RoundLength, "pop_times", pop_times):
        a, b, c = (worker.result() for worker in threads.run(script).values())
    assert a == b == [10] * 20 + [20] * 40 + c
    assert c == [10] * 20 + [20] * 10
