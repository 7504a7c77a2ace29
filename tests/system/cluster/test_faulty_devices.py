"""One worker of an asynchronous run returns deltas that are finite, but garbage."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.training.result import Result
from paramserver.training.task import Compute, LocalSteps, StepResult
from tests.harness.cluster import recipe_of, train
from tests.harness.computes import Wrapped

FAULTY = "worker-1"
THREE_CYCLES = 30
Damage = Callable[[Floats], None]


def scale(delta: Floats) -> None:
    delta *= 1000


def flip_exponent(delta: Floats) -> None:
    delta.view(np.uint32)[np.abs(delta).argmax()] |= 1 << 30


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


class FaultySteps(Wrapped):
    """A `Compute` that damages the change that each call makes, after ``healthy`` steps."""

    def __init__(self, inner: Compute, damage: Damage, healthy: int) -> None:
        super().__init__(inner, lambda: None, lambda: None)
        self._damage = damage
        self._healthy = healthy
        self._old = np.zeros_like(inner.initial_weights(0))

    def train_locally(self, steps: LocalSteps) -> StepResult:
        self.read_weights(0, self._old)
        result = super().train_locally(steps)
        self._healthy -= len(steps.batches)
        if self._healthy < 0:
            delta = np.empty_like(self._old)
            self.read_weights(0, delta)
            with np.errstate(all="ignore"):
                delta -= self._old
                self._damage(delta)
                self.write_weights(0, self._old + delta)
        return result


async def train_with(
    directory: Path, wrap: Callable[[Compute], Compute], workers: int = 4, **keys: Any
) -> tuple[Result, list[str]]:
    """Make one worker faulty, and return the result with the run's messages."""
    messages: dict[str, None] = {}

    def observe(state: dict[str, Any]) -> None:
        messages.update(dict.fromkeys(event.get("message", "") for event in state["events"]))

    recipe = recipe_of(consistency="asp", train__local_steps=10, train__epochs=30, **keys)
    result, _ = await train(
        recipe, directory, shards=1, workers=workers, wrap={FAULTY: wrap}, progress=observe
    )
    # Timing may make a healthy worker repeat a delta, but must never get it evicted.
    outliers = [message for message in messages if "its delta on" in message]
    return result, [message for message in outliers if FAULTY in message or "evicted" in message]


@pytest.mark.parametrize(
    ("fault", "damage", "healthy"),
    [
        (FaultySteps, scale, THREE_CYCLES),
        (FaultyTransfers, flip_exponent, THREE_CYCLES),
        (FaultyTransfers, scale, 0),
        pytest.param(FaultyTransfers, scale, THREE_CYCLES, marks=pytest.mark.long),
        pytest.param(FaultySteps, scale, 0, marks=pytest.mark.long),
    ],
)
async def test_the_worker_is_quarantined_and_the_model_is_unharmed(
    tmp_path: Path, fault: Any, damage: Damage, healthy: int
) -> None:
    result, messages = await train_with(tmp_path, partial(fault, damage=damage, healthy=healthy))
    assert (result.status, result.examples) == ("done", 30 * 1438)
    assert result.accuracy is not None
    assert result.accuracy > 0.92
    (message,) = messages
    assert message.startswith(f"{FAULTY} was evicted: quarantined: its delta on numpy")


async def test_a_single_flipped_bit_costs_one_delta(tmp_path: Path) -> None:
    wrap = partial(FaultyTransfers, damage=flip_exponent, healthy=THREE_CYCLES, count=1)
    result, messages = await train_with(tmp_path, wrap)
    assert result.status == "done"
    (message,) = messages
    assert message.startswith(f"warning: {FAULTY}: its delta on numpy")


async def test_a_lone_worker_ends_the_run_instead_of_ruining_the_model(tmp_path: Path) -> None:
    wrap = partial(FaultyTransfers, damage=scale, healthy=THREE_CYCLES)
    result, _ = await train_with(tmp_path, wrap, workers=1)
    assert (result.status, result.steps) == ("failed", 3)
    assert f"{FAULTY}: its delta on numpy" in str(result.error)


async def test_running_statistics_do_not_hide_an_outlier(tmp_path: Path) -> None:
    def scale_weights(delta: Floats) -> None:
        delta[: 64 * 16] *= 1000

    layers = [{"units": 16}, {"type": "batch_norm"}, {"units": 10}]
    keys = {"model__layers": layers, "train__learning_rate": 1e-4}
    wrap = partial(FaultySteps, damage=scale_weights, healthy=THREE_CYCLES)
    _, messages = await train_with(tmp_path, wrap, 4, **keys)
    (message,) = messages
    assert message.startswith(f"{FAULTY} was evicted: quarantined")


async def test_a_higher_loss_explains_a_lone_workers_large_delta(tmp_path: Path) -> None:
    def wrap(compute: Any) -> Any:
        healthy = compute.train_locally

        def train_locally(steps: LocalSteps) -> StepResult:
            if steps.epoch > 0:
                return cast(StepResult, healthy(steps))
            # It is as if these examples had been learned already.
            tiny = [step._replace(rate=1e-3 * step.rate) for step in steps.optimizer_steps]
            result: StepResult = healthy(steps._replace(optimizer_steps=tiny))
            return replace(result, sums={**result.sums, "loss": 1e-3 * result.sums["loss"]})

        compute.train_locally = train_locally
        return compute

    recipe = recipe_of(consistency="asp", train__local_steps=10, train__epochs=2)
    result, _ = await train(recipe, tmp_path, shards=1, workers=1, wrap={FAULTY: wrap})
    assert result.status == "done"
