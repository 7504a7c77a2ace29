"""The gradient check, in synchronous and in local steps, with NumPy scripts in threads."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.errors import DevicesDisagree, FaultyWorker, NotAdmitted
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.script_threads import Threads

SIZE = 8
STEPS = 40
BATCHES = 1 + np.random.default_rng(0).standard_normal((STEPS, 16, SIZE)).astype(np.float32)
EXPECTED = BATCHES.mean(1).sum(0)
Device = Callable[[str, int, Any], Any]
"""Maps a worker's name, the step and a correct gradient to what that worker's device computes."""

both_kinds = pytest.mark.parametrize("is_local", [False, True], ids=["synchronous", "local"])


def train(
    directory: Path,
    device: Device = lambda _, __, gradient: gradient,
    *,
    is_local: bool,
    names: str = "abcd",
    batches: Any = BATCHES,
) -> dict[str, Future[Any]]:
    """Add up the batches' means, so that the weights show every gradient that was lost or wrong."""

    def script(name: str) -> Any:
        model = Model(SIZE)
        run = NumpyRun(model, microbatches=4)
        for batch in run.steps(list(batches)):
            for x in batch:
                run.backward(float(x.mean()), device(name, run.step, x.mean(0)))
            model.weights += model.gradient
        return model.weights

    threads = Threads(directory, **dict.fromkeys(names[1:], ("prepare", 1)))
    for worker in threads.workers.values():
        worker.microbatches = worker.initial_microbatches = 4
    if is_local:
        threads.take_local_steps("train.local_steps=2")
    return threads.run(script)


def assert_sound(results: dict[str, Future[Any]], *, is_local: bool) -> None:
    """With local steps, the examples of a worker that has left are missing from these tests' steps."""
    for result in results.values():
        np.testing.assert_allclose(result.result(), EXPECTED, rtol=0.25 if is_local else 1e-5)


def scale(gradient: Any) -> Any:
    return 1000 * gradient


def flip_exponent(gradient: Any) -> Any:
    return np.append(gradient[1:], np.float64(1e36))


NOISE = np.random.default_rng(1)


def make_noise(gradient: Any) -> Any:
    return 10 ** NOISE.uniform(3, 8) * NOISE.standard_normal(gradient.shape)


@both_kinds
@pytest.mark.parametrize("damage", [scale, flip_exponent, make_noise])
@pytest.mark.parametrize(("victim", "first"), [("a", 0), ("c", 0), ("a", 20), ("c", 20)])
def test_a_faulty_worker_leaves_and_does_no_harm(
    damage: Any, victim: str, first: int, is_local: bool, tmp_path: Path
) -> None:
    def device(name: str, step: int, gradient: Any) -> Any:
        return damage(gradient) if name == victim and step >= first else gradient

    results = train(tmp_path, device, is_local=is_local)
    with pytest.raises((FaultyWorker, NotAdmitted), match=f"{victim} has"):
        results.pop(victim).result()
    assert_sound(results, is_local=is_local)


@both_kinds
def test_a_single_mistake_is_named_and_changes_nothing(
    is_local: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    mistakes = [scale]

    def device(name: str, step: int, gradient: Any) -> Any:
        return mistakes.pop()(gradient) if (name, step) == ("b", 20) and mistakes else gradient

    assert_sound(train(tmp_path, device, is_local=is_local), is_local=False)
    assert "b has computed its gradient of step 20 twice" in caplog.text


def test_a_fault_that_ends_before_the_test_of_the_devices_is_clipped(tmp_path: Path) -> None:
    def device(name: str, step: int, gradient: Any) -> Any:
        return scale(gradient) if (name, step) == ("b", 20) else gradient

    assert_sound(train(tmp_path, device, is_local=True), is_local=True)


@both_kinds
def test_the_check_does_not_depend_on_the_size_of_healthy_gradients(
    is_local: bool, tmp_path: Path
) -> None:
    def device(name: str, step: int, gradient: Any) -> Any:
        return scale(gradient) if name == "c" and step >= 20 else gradient

    batches = 1e-7 * BATCHES
    batches[21:25] = 0  # with these, a test of the devices shows nothing
    results = train(tmp_path, device, is_local=is_local, batches=batches)
    assert isinstance(results.pop("c").exception(), FaultyWorker)
    np.testing.assert_allclose(results["a"].result(), batches.mean(1).sum(0), rtol=0.3)


@both_kinds
@pytest.mark.parametrize(("names", "victims"), [("ab", "b"), ("abcd", "bc")])
def test_a_tie_stops_all_workers_and_names_them(
    names: str, victims: str, is_local: bool, tmp_path: Path
) -> None:
    def device(name: str, step: int, gradient: Any) -> Any:
        return scale(gradient) if name in victims and step >= 20 else gradient

    for result in train(tmp_path, device, is_local=is_local, names=names).values():
        with pytest.raises(DevicesDisagree, match=r"a has .* b has"):
            result.result()


@both_kinds
@pytest.mark.parametrize("rows", [slice(1), slice(None)], ids=["one example", "a whole batch"])
def test_unusual_data_counts_in_full_and_nobody_is_blamed(
    rows: slice, is_local: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    batches = BATCHES.copy()
    batches[10, rows] *= 300
    batches[25, rows] *= 30_000
    for result in train(tmp_path, is_local=is_local, batches=batches).values():
        np.testing.assert_allclose(result.result(), batches.mean(1).sum(0), rtol=1e-4)
    assert not caplog.text
