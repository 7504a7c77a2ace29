"""Devices that return finite garbage are named and left out, and healthy ones are never named."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.learning import backend
from paramserver.base.arrays import Floats
from paramserver.training.result import Result
from paramserver.training.task import Compute, LocalSteps, StepResult
from paramserver_kernels.factory import open_engine
from tests.harness.cluster import recipe_of, train, train_reference
from tests.harness.computes import Wrapped
from tests.harness.faulty_devices import (
    FOR_GOOD,
    Damage,
    FaultyGradients,
    flip_exponent,
    nan,
    noise,
    scale,
)

FAULTY = "worker-1"
EARLY = 10
"""A number of gradients that each of four workers computes long before the end of a run."""
BSP_EARLY = 2
"""The same in BSP, where a worker that seems slow on a busy machine soon gets no microbatch."""
MODES: dict[str, dict[str, Any]] = {
    "bsp": {"train__microbatches": 4, "train__epochs": 3},
    "deltas": {"consistency": "asp", "train__local_steps": 10, "train__epochs": 30},
    "gradients": {
        "consistency": "ssp",
        "mode": "gradient",
        "staleness": 0,
        "train__epochs": 30,
        "train__learning_rate": 0.02,
    },
    "averaging": {"train__local_steps": 2, "train__microbatches": 4, "train__epochs": 30},
}
ADAM = {"train__optimizer": "adam", "train__learning_rate": 0.01}
ROUTINE = ("joined", "preparing", "straggling", "recovered")
"""The kinds of events that name a worker without doubting its results."""
long = partial(pytest.param, marks=pytest.mark.long)


class FaultyTransfers(Wrapped):
    """A `Compute` that damages up to ``count`` deltas as they are read, after ``healthy`` steps."""

    def __init__(self, inner: Compute, damage: Damage, healthy: int, count: int = 10_000) -> None:
        super().__init__(inner, lambda: None, lambda: None)
        self._damage = damage
        self._healthy = healthy
        self._count = count
        self._unsent = np.zeros_like(inner.initial_weights(0))  # what the steps have changed
        self._in_flight: set[int] = set()  # the starts of fragments that were read but not written

    def train_locally(self, steps: LocalSteps) -> StepResult:
        self._healthy -= len(steps.batches)
        before = self._weights()
        result = super().train_locally(steps)
        self._unsent += self._weights() - before
        return result

    def _weights(self) -> Floats:
        weights = np.empty_like(self._unsent)
        super().read_weights(0, weights)
        return weights

    def write_weights(self, start: int, values: Floats) -> None:
        super().write_weights(start, values)
        self._in_flight.discard(start)
        if len(values) == len(self._unsent):  # a task begins
            self._in_flight.clear()
            self._unsent[:] = 0

    def read_weights(self, start: int, out: Floats) -> None:
        super().read_weights(start, out)
        # An exchange reads twice: first what it pushes, and then what it merges and writes back.
        if start in self._in_flight:
            return
        self._in_flight.add(start)
        delta = self._unsent[start : start + len(out)]
        if self._healthy < 0 and self._count:
            self._count -= 1
            out -= delta
            self._damage(delta)
            out += delta
        delta[:] = 0


async def train_with(
    directory: Path,
    mode: str,
    wrap: Mapping[str, Callable[[Compute], Compute]],
    workers: int = 4,
    **keys: Any,
) -> tuple[Result, Floats, list[str]]:
    """Return the result, the weights and the messages about workers, who must all be in ``wrap``."""
    messages: dict[str, None] = {}

    def observe(state: dict[str, Any]) -> None:
        events = [event for event in state["events"] if event["kind"] not in ROUTINE]
        messages.update(dict.fromkeys(event.get("message", "") for event in events))

    recipe = recipe_of(**MODES[mode] | keys)
    result, weights = await train(
        recipe, directory, shards=1, workers=workers, wrap=wrap, progress=observe
    )
    named = set(re.findall(r"worker-\d", f"{[*messages]} {result.error}"))
    assert named <= wrap.keys(), (messages, result.error)
    return result, weights, [message for message in messages if "worker-" in message]


def assert_unharmed(result: Result, weights: Floats, mode: str, **keys: Any) -> None:
    assert (result.status, result.examples) == ("done", MODES[mode]["train__epochs"] * 1438)
    if mode == "bsp":
        expected = train_reference(recipe_of(**MODES[mode] | keys), 4, "numpy")
        assert weights.tobytes() == expected.tobytes()
    else:
        assert result.accuracy is not None
        assert result.accuracy > 0.92


def from_on(first: int, damage: Damage = scale) -> FaultyGradients:
    return FaultyGradients(damage, range(first, FOR_GOOD))


@pytest.mark.parametrize(
    ("mode", "damage", "first", "keys"),
    [
        ("bsp", scale, BSP_EARLY, {}),
        ("bsp", noise, 0, ADAM),
        ("deltas", noise, EARLY, ADAM),
        ("deltas", flip_exponent, EARLY, {}),
        ("deltas", scale, 0, ADAM),
        ("gradients", scale, EARLY, {}),
        ("averaging", scale, EARLY, ADAM),
        *(
            long(mode, damage, first, keys)
            for mode in MODES
            for damage in (scale, flip_exponent, noise, nan)
            for first in (0, EARLY)
            for keys in ({}, ADAM)
        ),
    ],
)
async def test_the_worker_is_quarantined_and_the_model_is_unharmed(
    tmp_path: Path, mode: str, damage: Damage, first: int, keys: dict[str, Any]
) -> None:
    wrap = {FAULTY: from_on(first, damage)}
    result, weights, messages = await train_with(tmp_path, mode, wrap, **keys)
    assert_unharmed(result, weights, mode, **keys)
    assert messages[-1].startswith(f"{FAULTY} was evicted: quarantined")
    assert "check its hardware" in messages[-1]


@pytest.mark.parametrize(
    ("mode", "damage", "first"),
    [("bsp", nan, BSP_EARLY), ("bsp", nan, 0), ("deltas", scale, EARLY)],
)
async def test_two_bad_workers_of_four_are_both_quarantined(
    tmp_path: Path, mode: str, damage: Damage, first: int
) -> None:
    wrap = {name: from_on(first, damage) for name in (FAULTY, "worker-2")}
    result, weights, messages = await train_with(tmp_path, mode, wrap)
    assert_unharmed(result, weights, mode)
    assert {text.split()[0] for text in messages if "quarantined" in text} == wrap.keys()


@pytest.mark.parametrize("mode", ["bsp", "deltas"])
async def test_a_tie_fails_the_run_and_names_both_sides(tmp_path: Path, mode: str) -> None:
    wrap = {FAULTY: from_on(0), "worker-2": from_on(FOR_GOOD)}
    result, _, _ = await train_with(tmp_path, mode, wrap, workers=2)
    assert (result.status, result.cause, result.steps) == ("failed", "FaultyDevice", 0)
    assert all(name in str(result.error) for name in wrap)
    assert "learning_rate" not in str(result.error)


@pytest.mark.parametrize("mode", ["bsp", "deltas", long("gradients"), long("averaging")])
async def test_a_transient_fault_is_corrected(tmp_path: Path, mode: str) -> None:
    wrap = {FAULTY: FaultyGradients(scale, {BSP_EARLY if mode == "bsp" else EARLY})}
    result, weights, messages = await train_with(tmp_path, mode, wrap)
    assert_unharmed(result, weights, mode)
    (message,) = messages
    assert message.startswith(f"warning: the device of {FAULTY} had a fault")


@pytest.mark.parametrize("number", [EARLY + 1, EARLY + 2])
async def test_a_sum_on_the_device_is_repeated_as_a_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    def open_with_own_memory(*_: Any, **__: Any) -> Any:
        engine = open_engine("numpy")
        engine.zero_copy = engine.unified_memory = False
        return engine

    monkeypatch.setattr(backend, "open_engine", open_with_own_memory)
    wrap = {FAULTY: FaultyGradients(scale, {number})}
    result, weights, (_,) = await train_with(tmp_path, "bsp", wrap, workers=2)
    assert_unharmed(result, weights, "bsp")


async def test_a_faulty_gradient_that_was_sent_ahead_is_not_applied(tmp_path: Path) -> None:
    layers = [{"units": 1024, "activation": "relu"}, {"units": 512}, {"units": 10}]
    recipe = recipe_of(
        model__layers=layers, train__microbatches=2, train__epochs=1, train__learning_rate=0.01
    )
    wrap: Any = {"peer-0": faulty_out}
    _, expected = await train(recipe, tmp_path / "healthy", both=2, hosts=2)
    result, weights = await train(recipe, tmp_path, both=2, hosts=2, wrap=wrap)
    assert result.status == "done"
    assert weights.tobytes() == expected.tobytes()


def faulty_out(compute: Any) -> Any:
    """Compute the first overlapped gradient after step 3 from weights that are far too large."""
    gradient = compute.gradient

    def faulty(weights: Floats | None, *args: Any) -> Any:
        if args[4].step <= 3 or args[4].transfers is None or weights is None:
            return gradient(weights, *args)
        compute.gradient = gradient
        args[4].transfers.wait_for_weights(0, len(weights))
        return gradient(weights * 100, *args)

    compute.gradient = faulty
    return compute


@pytest.mark.parametrize("count", [1, FOR_GOOD])
async def test_a_delta_that_is_damaged_after_its_steps_is_not_pushed(
    tmp_path: Path, count: int
) -> None:
    wrap = partial(FaultyTransfers, damage=flip_exponent, healthy=EARLY, count=count)
    result, weights, messages = await train_with(tmp_path, "deltas", {FAULTY: wrap})
    assert_unharmed(result, weights, "deltas")
    assert ["quarantined" in message for message in messages] == ([] if count == 1 else [True])


async def test_a_lone_worker_ends_the_run_instead_of_ruining_the_model(tmp_path: Path) -> None:
    wrap = partial(FaultyTransfers, damage=scale, healthy=31)
    result, _, _ = await train_with(tmp_path, "deltas", {FAULTY: wrap}, workers=1)
    assert (result.status, result.cause, result.steps) == ("failed", "FaultyDevice", 3)
    assert FAULTY in str(result.error)
    assert result.checkpoint is not None


@pytest.mark.parametrize("mode", ["bsp", "deltas"])
@pytest.mark.parametrize("data", ["rare class", "heavy tails"])
async def test_data_with_large_gradients_is_trained_in_silence(
    tmp_path: Path, mode: str, data: str, rng: np.random.Generator
) -> None:
    x = rng.normal(size=(2000, 8)).astype(np.float32)
    keys: dict[str, Any] = {"train__epochs": 3, **ADAM}
    if data == "rare class":
        y = (np.arange(len(x)) % 400 == 0).astype(np.int64)
        keys |= {"model__layers": [{"units": 2}], "train__class_weights": {"1": 1000.0}}
    else:
        y = (x[:, :1] + rng.standard_cauchy((len(x), 1))).astype(np.float32)
        keys |= {"model": {"layers": [{"units": 1}], "loss": "mean_squared_error"}}
    np.savez(tmp_path / "data.npz", x=x, y=y)
    task = "classification" if data == "rare class" else "regression"
    source = {"source": "npz", "path": str(tmp_path / "data.npz"), "task": task}
    result, _, _ = await train_with(tmp_path / "run", mode, {}, data=source, **keys)
    assert (result.status, result.epochs) == ("done", 3)


@pytest.mark.parametrize("mode", ["bsp", "deltas"])
@pytest.mark.parametrize("rate", [long(3.0), 1e20])
async def test_a_rate_that_is_too_high_is_blamed_on_no_worker(
    tmp_path: Path, mode: str, rate: float
) -> None:
    result, _, _ = await train_with(tmp_path, mode, {}, train__learning_rate=rate, train__epochs=3)
    assert result.status == "done" or "lower train.learning_rate" in str(result.error)
