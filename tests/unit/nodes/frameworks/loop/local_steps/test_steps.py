"""Local steps, with NumPy scripts that take turns in threads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.frameworks.loop.local_steps import LocalSgd, agreement, exchanges, loop, notes
from nodes.frameworks.loop.local_steps.schedule import Timing
from nodes.frameworks.settings import load_script_config
from paramserver.errors import Diverged, UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script, script_with

SIZE = 6
STEPS = 11
BATCHES = list(np.random.default_rng(0).standard_normal((STEPS, 6, SIZE)).astype(np.float32))
ROWS = {"a": slice(0, 4), "b": slice(4, 6)}
"""Microbatches of two rows are too small to show whether the rows may be mixed."""


def three_workers(directory: Path, *sets: str) -> Threads:
    """Return workers with two thirds, a third and none of each batch, in cycles of three steps."""
    threads = Threads(directory, b=("prepare", 1), idle=("prepare", 1))
    threads.take_local_steps("train.local_steps=3", *sets)
    shares = {"a": slice(2), "b": slice(2, 3), "idle": slice(0)}
    for name, worker in threads.workers.items():
        worker.microbatches = 3
        worker.own_parts = shares[name]
    return threads


def train(after_step: Callable[[NumpyRun, Any], object] = lambda *_: False) -> Any:
    """Move the weights toward the examples, until ``after_step`` returns True."""
    run = NumpyRun(model := Model(SIZE))
    for batch in run.steps(BATCHES):
        for x in batch:
            run.backward(float(((model.weights - x) ** 2).mean()), model.weights - x.mean(0))
        model.weights -= 0.1 * np.tanh(model.gradient)  # so that the moments of averaging matter
        if after_step(run, batch):
            break
    return model.weights


def reference(names: Sequence[str] = ("a", "b"), last: int = STEPS) -> Any:
    """Return the mean after ``last`` steps of the streaming rule, on some of `three_workers`."""
    shares = [len(BATCHES[0][ROWS[name]]) for name in names]
    base = np.zeros(SIZE)
    weights = np.zeros((len(names), SIZE))
    in_flight = None
    turn = 0
    for step, batch in enumerate(BATCHES[:last], 1):
        weights -= 0.1 * np.tanh(weights - [batch[ROWS[name]].mean(0) for name in names])
        if in_flight is not None:
            fragment, own = in_flight
            mean = np.average(own, 0, shares)
            base[fragment] += mean
            weights[:, fragment] += mean - own
            in_flight = None
        if step in (1, STEPS - 1, last):  # after the first step, and at the loop's last boundary
            base = np.average(weights, 0, shares)
            weights[:] = base
        else:
            fragment = slice(2 * (turn % 3), 2 * (turn % 3) + 2)
            in_flight = fragment, weights[:, fragment] - base[fragment]
            turn += 1
    return base


def assert_all_have(results: dict[str, Future[Any]], expected: Any, error: float = 1e-5) -> None:
    assert len({one.result().tobytes() for one in results.values()}) == 1
    np.testing.assert_allclose(results["a"].result(), expected, atol=error)


def test_the_workers_follow_the_streaming_rule(tmp_path: Path) -> None:
    assert_all_have(three_workers(tmp_path).run(lambda _: train()), reference())


@pytest.mark.parametrize(("codec", "error"), [("int8", 0.002), ("int4", 0.02), ("int2", 0.1)])
def test_workers_on_several_hosts_compress(codec: str, error: float, tmp_path: Path) -> None:
    threads = three_workers(tmp_path, f"train.compression={codec}")
    for worker in threads.workers.values():
        worker.spans_hosts = True
    results = threads.run(lambda _: train())
    assert_all_have(results, reference(), error)
    assert np.abs(results["a"].result() - reference()).max() > error / 100


def test_a_boundary_is_passed_only_if_a_worker_needs_one(tmp_path: Path) -> None:
    threads = three_workers(tmp_path)
    threads.workers["b"].wanted_boundaries = {5}
    results = threads.run(lambda _: train())
    assert_all_have(results, reference(), 0.05)
    # The loop has one before its first step, one after it, and one before its last step.
    assert threads.workers["a"].boundaries == [0, 0, 1, 6, STEPS - 1]


def test_all_workers_see_one_loss_and_may_break_on_it(tmp_path: Path) -> None:
    losses: dict[str, list[float]] = {"a": [], "b": [], "idle": []}

    def script(name: str) -> Any:
        return train(lambda run, batch: losses[name].append(batch.loss) or run.step == 6)

    assert_all_have(three_workers(tmp_path).run(script), reference(last=7))
    assert losses["a"] == losses["b"] == losses["idle"]
    assert len(set(losses["a"])) == 5  # an exchange brings the loss of the step before the last


@pytest.mark.parametrize("step", [2, 4])
def test_a_break_in_only_one_worker_is_refused(step: int, tmp_path: Path) -> None:
    def script(name: str) -> Any:
        runs = []
        train(lambda run, _: runs.append(run) or (name == "b" and run.step == step))
        step_once(runs[0])  # a generator's finalizer cannot raise the error itself

    with pytest.raises(UserError, match=r"leave a loop only on .* run\.evaluate"):
        three_workers(tmp_path).run(script)["b"].result()


def test_an_exception_costs_only_its_workers_last_cycle(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> Any:
        return train(lambda run, _: name == "b" and run.step == 7 and 1 / 0)

    results = three_workers(tmp_path).run(script)
    assert isinstance(results.pop("b").exception(), ZeroDivisionError)
    assert_all_have(results, results["a"].result())
    found = results["a"].result()
    assert np.abs(found - reference()).max() < np.abs(reference(["a"]) - reference()).max()
    assert "examples of steps 5 to 8 were lost with b" in caplog.text


def test_a_merge_in_which_a_worker_has_died_is_repeated(tmp_path: Path) -> None:
    threads = three_workers(tmp_path)
    threads.workers["b"].dies_after = "a merge"
    results = threads.run(lambda _: train())
    assert isinstance(results.pop("b").exception(), OSError)
    assert_all_have(results, reference(["a"]))


def step_once(run: NumpyRun) -> None:
    for batch in run.steps(BATCHES[:1]):
        for x in batch:
            run.backward(0.0, x.mean(0))


def test_weights_that_only_the_main_worker_has_changed_are_refused(tmp_path: Path) -> None:
    def script(name: str) -> None:
        run = NumpyRun(model := Model(SIZE))
        step_once(run)
        model.weights += name == "a"
        step_once(run)

    with pytest.raises(UserError, match="a and b differ in weights"):
        three_workers(tmp_path).run(script)["b"].result()


@pytest.mark.parametrize("victim", ["a", "b"])
def test_a_flipped_bit_in_the_common_weights_is_repaired(
    victim: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(model := Model(SIZE))
        model.weights += 1
        step_once(run)
        model.weights.view(np.int32)[0] ^= (name == victim) << 22
        step_once(run)
        return model.weights

    assert_all_have(three_workers(tmp_path).run(script), np.ones(SIZE), 0)
    assert f"weights of {victim} differed" in caplog.text


def test_a_guard_on_the_loss_skips_one_step_for_a_bad_batch(tmp_path: Path) -> None:
    batches = [batch.copy() for batch in BATCHES]
    batches[4][0, 0] = np.nan
    skipped: dict[str, list[int]] = {"a": [], "b": [], "idle": []}

    def script(name: str) -> Any:
        run = NumpyRun(model := Model(SIZE))
        for batch in run.steps(batches):
            for x in batch:
                run.backward(float(((model.weights - x) ** 2).mean()), model.weights - x.mean(0))
            if np.isfinite(batch.loss):
                model.weights -= 0.1 * np.tanh(model.gradient)
            else:
                skipped[name].append(run.step)
        return model.weights

    assert_all_have(three_workers(tmp_path).run(script), reference(), 0.15)
    assert skipped["a"] == skipped["b"] == skipped["idle"]
    assert len(skipped["a"]) == 1


def test_a_step_that_a_guard_skips_does_not_get_a_clipped_excess(tmp_path: Path) -> None:
    batches = np.ones((STEPS, 6, SIZE), np.float32)
    batches[3, 0] = 601
    batches[4, 5] = np.nan

    def script(_: str) -> Any:
        run = NumpyRun(model := Model(SIZE))
        for batch in run.steps(list(batches)):
            for x in batch:
                run.backward(float(x.mean()), x.mean(0))
            if np.isfinite(batch.loss):
                model.weights += model.gradient
        return model.weights

    assert_all_have(three_workers(tmp_path).run(script), np.full(SIZE, 100 + STEPS), 2)


def test_outputs_are_refused(tmp_path: Path) -> None:
    def script(_: str) -> None:
        run = NumpyRun(Model(SIZE))
        for batch in run.steps(BATCHES):
            for x in batch:
                run.output(x)

    with pytest.raises(
        UserError, match=r"local steps, batch\.outputs .* run\.log.*--local-steps 1"
    ):
        three_workers(tmp_path).run(script)["a"].result()


def test_workers_that_begin_with_rounded_weights_are_made_equal(tmp_path: Path) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(model := Model(SIZE))
        model.weights += 1 + 2e-7 * (name == "b")
        step_once(run)
        return model.weights

    assert_all_have(three_workers(tmp_path).run(script), np.ones(SIZE), 0)


def test_weights_that_the_script_loads_after_a_validation_stay_exact(tmp_path: Path) -> None:
    best = np.linspace(1, 50, SIZE, dtype=np.float32)

    def script(_: str) -> Any:
        run = NumpyRun(model := Model(SIZE))
        for batch in run.steps(BATCHES):
            for x in batch:
                run.backward(0.0, x.mean(0))
            if run.step <= 4:
                model.weights -= model.gradient
            if run.step == 4:
                run.evaluate(BATCHES[:1], len)
                model.weights[:] = best
        return model.weights

    threads = three_workers(tmp_path)
    for worker in threads.workers.values():
        worker.spans_hosts = True
    assert_all_have(threads.run(script), best, 0)


def test_an_update_that_follows_a_validation_is_averaged(tmp_path: Path) -> None:
    def script(_: str) -> Any:
        run = NumpyRun(model := Model(SIZE))
        for batch in run.steps(BATCHES):
            for x in batch:
                run.backward(0.0, x.mean(0))
            run.evaluate(BATCHES[:1], len)
            model.weights -= model.gradient
        return model.weights

    assert_all_have(three_workers(tmp_path).run(script), -np.sum(BATCHES, 0).mean(0))


def test_a_loop_that_ends_with_a_break_counts_as_an_epoch(tmp_path: Path) -> None:
    def script(name: str) -> int:
        run = NumpyRun(Model(SIZE))
        for batch in run.steps(BATCHES):
            for x in batch:
                run.backward(1.0, x.mean(0))
            break
        return run._script.progress.epochs

    assert three_workers(tmp_path).run(script)["a"].result() == 1


def test_the_workers_mean_of_a_metric_respects_its_weights(tmp_path: Path) -> None:
    def script(name: str) -> float:
        run = NumpyRun(Model(SIZE))
        for batch in run.steps(BATCHES):
            for x in batch:
                run.backward(1.0, x.mean(0))
                run.log(recall=float(name == "b"), weight={"a": 1, "b": 6, "idle": 0}[name])
        return batch.metrics["recall"]

    assert three_workers(tmp_path).run(script)["a"].result() == 6 / (1 + 1 + 6)


@pytest.mark.parametrize("step", [0, 4])
def test_weights_that_are_not_finite_end_the_run(step: int, tmp_path: Path) -> None:
    def script(_: str) -> Any:
        return train(lambda run, _: run.step == step and run._model.weights.fill(np.nan))

    with pytest.raises(Diverged, match="weights NaN"):
        three_workers(tmp_path).run(script)["a"].result()


@pytest.mark.parametrize("first", [0, 3])
@pytest.mark.parametrize("garbage", [1e3, 1e15, np.nan])
def test_a_worker_whose_deltas_are_unexplained_is_named_and_left_out(
    garbage: float, first: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> Any:
        is_bad = name == "b"
        return train(
            lambda run, _: is_bad and run.step >= first and run._model.weights.fill(garbage)
        )

    results = three_workers(tmp_path).run(script)
    assert_all_have(results, reference(["a"]), 0.15 if first else 1e-5)
    assert caplog.text.count("were lost with b, because") == 1


def test_a_fault_in_one_fragment_starts_one_test_and_stays_out_of_the_mean(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(model := Model(SIZE))
        for batch in run.steps([np.ones((6, SIZE), np.float32)] * 30):
            for x in batch:
                run.backward(1.0, x.mean(0))
            model.weights -= 0.1 * model.gradient
            model.weights[0] += 1e6 * (name == "b" and run.step > 4)
        return model.weights

    with mock.patch.object(loop, "compare_devices", wraps=loop.compare_devices) as test:
        assert_all_have(three_workers(tmp_path).run(script), np.full(SIZE, -3.0), 0.3)
    assert (test.call_count, caplog.text.count("were lost with b")) == (3, 1)


def test_a_single_outlier_costs_only_its_examples(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(name: str) -> Any:
        return train(lambda run, _: name == "b" and run.step == 3 and run._model.weights.fill(1e3))

    assert_all_have(three_workers(tmp_path).run(script), reference(), 0.1)
    assert caplog.text.count("were lost with b") == 1


@pytest.mark.parametrize("ignoring", ["", "b"])
@pytest.mark.parametrize(("noise", "expected"), [(0.01, 1.0), (100.0, 0.25)])
def test_the_workers_share_a_factor_that_one_of_them_cannot_lower(
    noise: float, expected: float, ignoring: str, tmp_path: Path
) -> None:
    def script(name: str) -> list[float]:
        run = NumpyRun(model := Model(SIZE))
        model.weights += 1
        rng = np.random.default_rng(ord(name))
        factors = []
        for batch in run.steps([np.ones((4, SIZE), np.float32)] * 90):
            for x in batch:
                run.backward(0.0, x.mean(0))
            factors.append(run.rate_factor)
            step = 0.05 if name == ignoring else factors[-1] * noise
            model.weights += step * rng.standard_normal(SIZE) - 0.2 * (model.weights - 1)
        return factors

    threads = Threads(tmp_path, **dict.fromkeys("bcd", ("prepare", 1)))
    threads.take_local_steps("train.local_steps=6")
    for worker in threads.workers.values():
        worker.microbatches = 4
    first, *others = [one.result() for one in threads.run(script).values()]
    assert others == [first] * 3
    assert first[-1] == expected


def test_a_jump_in_all_workers_is_no_outlier(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script(_: str) -> Any:
        return train(lambda run, _: run.step == 5 and run._model.weights.fill(1e3))

    assert_all_have(three_workers(tmp_path).run(script), np.full(SIZE, 1e3 - 0.5), 0.05)
    assert "lost" not in caplog.text


def test_all_workers_get_the_main_workers_variables(tmp_path: Path) -> None:
    def script(name: str) -> Any:
        run = NumpyRun(Model(SIZE))
        for _ in run.epochs(1):
            step_once(run)
            run.state.best = name
        return run.state.best

    assert {one.result() for one in three_workers(tmp_path).run(script).values()} == {"a"}


def test_a_lone_worker_learns_exactly_what_it_does_in_synchronous_steps() -> None:
    with script_with():
        expected = train()
    with script_with("train.local_steps=2"):
        assert train().tobytes() == expected.tobytes()


@pytest.mark.parametrize("steps", [("1", "auto"), ("auto", "1")])
def test_a_state_continues_in_the_other_kind_of_steps(steps: Sequence[str], tmp_path: Path) -> None:
    first = SavingGroup(tmp_path)
    first.settings = load_script_config([f"train.local_steps={steps[0]}"], {})
    with new_script(first):
        expected = train()
    second = SavingGroup(start=first.saved[4])
    second.settings = load_script_config([f"train.local_steps={steps[1]}"], {})
    with new_script(second):
        assert train().tobytes() == expected.tobytes()


def rows_of_workers(
    tmp_path: Path, gradient: Callable[[Any], float], rows: int = 16
) -> list[list[list[int]]]:
    """Return the rows that each of two workers gets in three steps, of a batch with ``rows``."""

    def script(_: str) -> list[list[int]]:
        run = NumpyRun(Model(1))
        seen = []
        for batch in run.steps([np.arange(float(rows))] * 3):
            for x in batch:
                run.backward(1.0, np.array([gradient(x)]))
            seen.append(x.astype(int).tolist())
        return seen

    threads = Threads(tmp_path, b=("prepare", 1))
    threads.take_local_steps("train.local_steps=auto")
    return [worker.result() for worker in threads.run(script).values()]


def test_each_worker_gets_the_same_rows_from_all_over_each_batch(tmp_path: Path) -> None:
    first, second = rows_of_workers(tmp_path, np.mean)
    assert (first, second) == (first[:1] * 3, second[:1] * 3)
    assert sorted(first[0] + second[0]) == [*range(16)]
    assert first[0] == sorted(first[0])
    assert 3 <= sum(row < 8 for row in first[0]) <= 5


@pytest.mark.parametrize("rows", [8, 16, 24])
def test_a_loss_of_neighboring_rows_keeps_their_order(rows: int, tmp_path: Path) -> None:
    first, second = rows_of_workers(tmp_path, lambda x: np.mean(x[1::2] - x[::2]), rows)
    assert (first, second) == ([[*range(rows // 2)]] * 3, [[*range(rows // 2, rows)]] * 3)


def test_each_execution_of_a_loop_has_its_own_metrics(tmp_path: Path) -> None:
    def script(_: str) -> set[tuple[float, ...]]:
        run = NumpyRun(Model(SIZE))
        seen = set()
        for batch in run.steps(BATCHES):
            for loss in 1.0, 9.0:
                for x in batch:
                    run.backward(loss, x.mean(0))
                    if run.step % 5 == 0:
                        run.log(rare=-loss)
                seen.add((loss, round(batch.loss, 6), round(batch.metrics["rare"], 6)))
        return seen

    assert three_workers(tmp_path).run(script)["a"].result() == {(1, 1, -1), (9, 9, -9)}


def test_an_error_in_the_merge_after_a_break_prevents_the_final_state(tmp_path: Path) -> None:
    def script(_: str) -> None:
        runs = []
        train(
            lambda run, _: (
                run.step == 4 and not (runs.append(run) or run._model.weights.fill(np.inf))
            )
        )
        runs[0]._script._save(tmp_path / "final")

    with pytest.raises(Diverged):
        three_workers(tmp_path).run(script)["a"].result()


def test_tensors_are_averaged_in_pieces_that_all_workers_can_gather(tmp_path: Path) -> None:
    with mock.patch.object(agreement, "MAX_GATHERED_BYTES", 50):
        test_an_update_that_follows_a_validation_is_averaged(tmp_path)


def test_the_workers_agree_on_an_automatic_cycle_and_begin_anew_after_a_join(
    tmp_path: Path,
) -> None:
    def common_timing(notes_: Any) -> Timing | None:
        """Stand in for a link that needs 6.5 steps for the model."""
        timing = notes.common_timing(notes_)
        return timing and Timing(
            1.0, 0.01 + (timing.fragments and 6.5 / timing.fragments), timing[2]
        )

    def script(_: str) -> list[int]:
        run = NumpyRun(Model(64))
        assert isinstance(run._kind, LocalSgd)
        cycles = []
        for step in run.steps(1000):
            for x in run.split(np.ones((6, 64))):
                run.backward(0.0, x.mean(0))
            cycles.append(run._kind.exchanges.schedule.cycle.steps)
            if step == 69:
                break
        return cycles

    threads = Threads(tmp_path, b=("prepare", 1), c=("step", 3))
    threads.take_local_steps("train.local_steps=auto")
    threads.workers["a"].wanted_boundaries = {40}
    with mock.patch.object(exchanges, "common_timing", common_timing):
        a, b, c = (worker.result() for worker in threads.run(script).values())
    assert a == b
    assert a[-len(c) :] == c
    assert (a[0], a[-len(c) - 1], c[0], c[-1]) == (4, 7, 4, 7)
