"""The hyperparameters of local steps, and when a worker's optimizer starts afresh."""

from __future__ import annotations

from typing import Any

from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.training.worker.local_schedule import LocalSchedule, Sharing


def schedule_of(consistency: Any, **settings: Any) -> LocalSchedule:
    optimizer = Optimizer(learning_rate=((0, 0.5), (3, 0.25)), **settings)
    table = TableSpec(size=1, consistency=consistency)
    return LocalSchedule(TableRunSpec(name="r", table=table, examples=1, local_optimizer=optimizer))


def take(schedule: LocalSchedule, update: int, count: int) -> list[tuple[float, int]]:
    steps = schedule.plan(update, count, None)
    schedule.record(count)
    return [(step.rate, step.number) for step in steps]


def test_bsp_has_one_rate_for_a_push_and_resets_the_optimizer() -> None:
    schedule = schedule_of("bsp")
    assert take(schedule, 2, 2) == [(0.5, 1), (0.5, 2)]
    assert take(schedule, 3, 2) == [(0.25, 1), (0.25, 2)]


def test_asp_follows_the_schedule_in_each_step_and_keeps_the_optimizer() -> None:
    schedule = schedule_of("asp")
    assert take(schedule, 2, 2) == [(0.5, 1), (0.25, 2)]
    assert take(schedule, 40, 2) == [(0.25, 3), (0.25, 4)]
    assert [step.rate for step in schedule.plan(0, 2, 0.125)] == [0.125, 0.125]


def test_each_worker_warms_up_in_its_own_steps() -> None:
    schedule = schedule_of("asp", warmup=4)
    schedule.sharing = Sharing(pace=4, workers=4, minibatches=1000)
    assert take(schedule, 0, 2) == [(0.125, 1), (0.25, 2)]
    assert take(schedule, 40, 3) == [(0.1875, 3), (0.25, 4), (0.25, 5)]


def test_adams_rate_grows_with_the_pace_unless_an_operator_has_set_it() -> None:
    schedule = schedule_of("asp", name="adam")
    schedule.sharing = Sharing(pace=4, workers=4, minibatches=100_000)
    rates = [rate for rate, _ in take(schedule, 10, 120)]
    assert (rates[49], rates[99], rates[119], schedule.last_rate) == (0.375, 0.5, 0.5, 0.5)
    assert schedule.effective_rate == 0.5
    assert [step.rate for step in schedule.plan(200, 1, 0.125)] == [0.125]


def test_the_effective_rate_grows_as_momentum_builds_up() -> None:
    schedule = schedule_of("asp", name="momentum", momentum=0.5)
    take(schedule, 10, 1)
    assert schedule.effective_rate == 0.25
    take(schedule, 11, 2)
    assert schedule.effective_rate == 0.25 * (1.5 + 1.75) / 2


def test_steps_that_have_failed_do_not_count() -> None:
    schedule = schedule_of("ssp")
    schedule.plan(0, 2, None)
    assert take(schedule, 0, 1) == [(0.5, 1)]


def test_a_new_phase_and_reset_every_start_the_optimizer_afresh() -> None:
    schedule = schedule_of("asp", phases=[{"first": 10, "learning_rate": 2.0}], reset_every=3)
    assert [number for _, number in take(schedule, 0, 5)] == [1, 2, 3, 1, 2]
    assert take(schedule, 12, 2) == [(2.0, 1), (2.0, 2)]
    assert take(schedule, 20, 1) == [(2.0, 3)]
