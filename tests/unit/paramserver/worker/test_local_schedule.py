"""The hyperparameters of local steps, and when a worker's optimizer starts afresh."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.base.spans import Span
from paramserver.config.spec.table import Optimizer
from paramserver.scheduler.messages import DeltaPlan
from paramserver.worker.deltas.schedule import LocalSchedule
from paramserver.worker.fresh_steps import fresh_steps
from tests.harness.runs import spec

BATCH = 16


def schedule_of(**settings: Any) -> LocalSchedule:
    optimizer = Optimizer(learning_rate=((0, 0.5), (3, 0.25)), **settings)
    run = spec("asp", microbatches=1, examples=1000 * BATCH, local_optimizer=optimizer)
    return LocalSchedule(run)


def take(
    schedule: LocalSchedule,
    minibatch: int,
    count: int,
    workers: int = 1,
    offset: int = 0,
    rate: float | None = None,
) -> list[tuple[float, int]]:
    """Return the rate and the number of each step on ``count`` shares, from a ``minibatch`` on."""
    plan = DeltaPlan([], False, BATCH, workers, 0, 10, 0, offset, rate)
    start = minibatch * BATCH
    batches = Span(start, start + count * BATCH // workers).split(count)
    steps = schedule.next_steps(plan, 0, batches).optimizer_steps
    return [(step.rate, step.number) for step in steps]


def test_a_lone_worker_follows_the_schedule_in_each_step_and_keeps_the_optimizer() -> None:
    schedule = schedule_of()
    assert take(schedule, 2, 2) == [(0.5, 1), (0.25, 2)]
    assert take(schedule, 40, 2) == [(0.25, 3), (0.25, 4)]


def test_an_example_has_the_rate_of_its_minibatch() -> None:
    assert [rate for rate, _ in take(schedule_of(), 2, 4, workers=2)] == [0.5, 0.5, 0.25, 0.25]
    assert [rate for rate, _ in take(schedule_of(), 40, 2, offset=-38)] == [0.5, 0.25]
    assert take(schedule_of(), 0, 1, offset=-38) == [(0.5, 1)]


def test_a_late_worker_warms_up_in_its_own_steps_and_again_after_a_restart() -> None:
    schedule = schedule_of(warmup=4)
    assert take(schedule, 10, 2, workers=4) == [(0.0625, 1), (0.125, 2)]
    assert take(schedule, 40, 3, workers=4) == [(0.1875, 3), (0.25, 4), (0.25, 5)]
    schedule.restart()
    assert take(schedule, 50, 1, workers=4) == [(0.0625, 1)]


@pytest.mark.parametrize(
    ("name", "rate", "decay_rate", "limit"),
    [
        ("adamw", 0.5, 0.25, None),
        ("adagrad", 0.5, 0.25, None),
        ("sgd", 0.25, 0.25, 4.0),
        ("momentum", 0.25, 0.25, 0.4),
    ],
)
def test_only_sgd_is_clipped_and_only_the_others_take_longer_steps(
    name: str, rate: float, decay_rate: float, limit: float | None
) -> None:
    schedule = schedule_of(name=name)
    take(schedule, 10, 1, workers=4)
    schedule.control.set_factor(100)
    schedule.control.norm = 10.0
    plan = DeltaPlan([], False, BATCH, 4, 0, 10, 0, 0, None)
    (step,) = schedule.next_steps(plan, 1, [Span(0, 4)]).optimizer_steps
    assert (step.rate, step.decay_rate) == (rate, decay_rate)
    assert step.clip == (limit and pytest.approx((limit, 1 / 4)))


def test_an_operators_rate_has_the_factor_but_no_warm_up() -> None:
    schedule = schedule_of(name="adam", warmup=4)
    assert take(schedule, 0, 1, workers=4, rate=0.125) == [(0.125, 1)]
    schedule.control.set_factor(2)
    assert take(schedule, 0, 1, workers=4, rate=0.125) == [(0.25, 2)]


def test_a_new_phase_and_reset_every_start_the_optimizer_afresh() -> None:
    schedule = schedule_of(phases=[{"first": 10, "learning_rate": 2.0}], reset_every=3)
    assert [number for _, number in take(schedule, 0, 5)] == [1, 2, 3, 1, 2]
    assert take(schedule, 12, 2) == [(2.0, 1), (2.0, 2)]
    assert take(schedule, 20, 1) == [(2.0, 3)]


@pytest.mark.parametrize(
    ("name", "squares"),
    [("adagrad", [1 / 7, 2 / 8]), ("rmsprop", [64 / 127, 192 / 255]), ("adam", [1, 1])],
)
def test_the_rate_makes_up_for_the_squares_that_bsp_resets(name: str, squares: list[float]) -> None:
    optimizer = Optimizer(name=name, learning_rate=1.0, decay=0.5)
    run = spec("bsp", local_steps=2, local_optimizer=optimizer)
    assert [step.rate for step in fresh_steps(run, 0, None, 2)] == [1, 1]
    assert [step.rate**2 for step in fresh_steps(run, 3, None, 2)] == pytest.approx(squares)
