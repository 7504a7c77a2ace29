"""The hyperparameters of local steps, and when a worker's optimizer starts afresh."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.base.spans import Span
from paramserver.config.spec.table import Optimizer
from paramserver.scheduler.messages import DeltaPlan
from paramserver.shard.dense.deltas import RATE_RAMP_STEPS
from paramserver.training.worker.deltas.schedule import LocalSchedule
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


def test_adams_rate_grows_with_the_workers() -> None:
    schedule = schedule_of(name="adam")
    rates = [rate for rate, _ in take(schedule, 10, RATE_RAMP_STEPS + 5, workers=4)]
    assert rates[RATE_RAMP_STEPS // 2 - 1] == pytest.approx(0.375)
    assert rates[-1] == schedule.last_rate == 0.5


def test_adamws_weight_decay_keeps_the_recipes_rate() -> None:
    schedule = schedule_of(name="adamw")
    take(schedule, 10, RATE_RAMP_STEPS, workers=4)
    plan = DeltaPlan([], False, BATCH, 4, 0, 10, 0, 0, None)
    (step,) = schedule.next_steps(plan, 1, [Span(0, 4)]).optimizer_steps
    assert (step.rate, step.decay_rate) == (0.5, 0.25)


def test_an_operators_rate_is_used_as_it_is() -> None:
    schedule = schedule_of(name="adam", warmup=4)
    assert take(schedule, 0, 2, workers=4, rate=0.125) == [(0.125, 1), (0.125, 2)]


def test_a_new_phase_and_reset_every_start_the_optimizer_afresh() -> None:
    schedule = schedule_of(phases=[{"first": 10, "learning_rate": 2.0}], reset_every=3)
    assert [number for _, number in take(schedule, 0, 5)] == [1, 2, 3, 1, 2]
    assert take(schedule, 12, 2) == [(2.0, 1), (2.0, 2)]
    assert take(schedule, 20, 1) == [(2.0, 3)]


def test_backing_off_halves_the_rate_until_the_schedule_is_lower() -> None:
    schedule = schedule_of()
    take(schedule, 0, 1)
    schedule.back_off()
    assert [rate for rate, _ in take(schedule, 2, 2)] == [0.25, 0.25]
    schedule.back_off()
    assert take(schedule, 4, 1) == [(0.125, 4)]
    assert take(schedule, 5, 1, rate=2.0) == [(2.0, 5)]


def test_backing_off_ignores_the_warm_up_and_ends_with_the_phase() -> None:
    schedule = schedule_of(warmup=4, phases=[{"first": 10, "learning_rate": 2.0, "warmup": 0}])
    take(schedule, 3, 1)
    schedule.back_off()
    assert take(schedule, 4, 4)[-1] == (0.125, 5)
    assert take(schedule, 10, 1) == [(2.0, 1)]
