"""When a worker starts its next exchange."""

from __future__ import annotations

import pytest

from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import FRAGMENTS
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.training.worker.deltas.spacing import (
    CALL_SECONDS,
    EXCHANGE_STEPS,
    MAX_FRAGMENTS,
    Spacing,
)

STEP = CALL_SECONDS / 3.5
NO_LIMIT = 1_000_000
TABLE = TableSpec(size=20_000_000, consistency="asp")


def spacing_of(
    local_steps: int | None = None, *, uses_cpu: bool = False, table: TableSpec = TABLE
) -> Spacing:
    """Return the spacing for a large model, whose steps are automatic unless their number is given."""
    spec = TableRunSpec(
        name="run",
        table=table,
        examples=1,
        local_optimizer=Optimizer(),
        local_steps=local_steps or 1,
        auto_local_steps=local_steps is None,
    )
    return Spacing(spec, uses_cpu=uses_cpu)


def cycle(spacing: Spacing, max_steps: int, work_seconds: float) -> list[int]:
    """Return the steps before each exchange of a cycle, on a network that takes no time."""
    counts = []
    for _ in range(spacing.fragments):
        steps = 0
        while not (steps and spacing.is_due(max_steps)):
            count = spacing.next_call(max_steps)
            spacing.record_steps(count, count * STEP)
            steps += count
        counts.append(steps)
        spacing.record_start(max_steps)
        spacing.record_work(work_seconds)
    return counts


@pytest.mark.parametrize("local_steps", [1, 3, 10, 101])
def test_a_number_of_local_steps_is_spread_evenly_over_each_cycle(local_steps: int) -> None:
    spacing = spacing_of(local_steps)
    for _ in range(2):
        counts = cycle(spacing, local_steps, 0.0)
        assert sum(counts) == local_steps
        assert max(counts) - min(counts) <= 1


def steady_cycle(max_steps: int, work_seconds: float, *, uses_cpu: bool) -> int:
    """Return the steps in an automatic cycle, once all times have been measured."""
    spacing = spacing_of(uses_cpu=uses_cpu)
    return [sum(cycle(spacing, max_steps, work_seconds)) for _ in range(5)][-1]


def test_exchanges_that_take_the_trainings_cpu_are_less_frequent() -> None:
    cheap, costly = (steady_cycle(NO_LIMIT, steps * STEP, uses_cpu=True) for steps in (10, 100))
    assert costly == pytest.approx(10 * cheap, rel=0.2)
    assert steady_cycle(NO_LIMIT, 100 * STEP, uses_cpu=False) < cheap


def test_an_automatic_cycle_has_at_most_the_plans_steps() -> None:
    assert steady_cycle(50, 1000 * STEP, uses_cpu=True) == 50


def test_a_worker_must_wait_if_the_plans_limit_falls_below_its_steps() -> None:
    spacing = spacing_of()
    spacing.record_steps(100, 1.0)
    assert spacing.steps_left(10) <= 0
    assert spacing.is_due(10)
    assert spacing.next_call(10) == 1


def fragments_on(spacing: Spacing, model_steps: float, max_steps: int = NO_LIMIT) -> int:
    """Return the steady number of fragments if the model's exchange takes ``model_steps`` steps."""
    step = 10 * CALL_SECONDS
    for _ in range(10):
        fragments = spacing.fragments
        for _ in range(fragments):
            assert spacing.fragments == fragments, "the number changes only between cycles"
            spacing.record_steps(1, step)
            spacing.record_exchange(spacing._slices, model_steps * step)
            spacing.record_start(max_steps)
    return spacing.fragments


def test_the_fragments_follow_the_speed_of_the_link() -> None:
    spacing = spacing_of()
    assert fragments_on(spacing, 6.5 * EXCHANGE_STEPS) == 7
    assert fragments_on(spacing, 1000) == MAX_FRAGMENTS
    assert fragments_on(spacing, 0.1) == FRAGMENTS


def test_each_fragment_has_a_slice_and_a_step() -> None:
    small = TableSpec(size=5 * 1024, min_slice_bytes=4096, consistency="asp")
    assert fragments_on(spacing_of(table=small), 1000) == small.slices == 5
    assert fragments_on(spacing_of(), 1000, max_steps=3) == 3


def test_a_number_of_local_steps_fixes_the_fragments_and_allows_one_push() -> None:
    spacing = spacing_of(100)
    assert (fragments_on(spacing, 1000), spacing.max_pushes) == (FRAGMENTS, 1)


def test_a_call_has_as_many_steps_as_fit_and_the_first_is_not_timed() -> None:
    spacing = spacing_of()
    spacing.record_steps(1, 60.0)
    assert (spacing.step_seconds, spacing.next_call(NO_LIMIT)) == (None, 1)
    spacing.record_steps(1, STEP)
    assert spacing.next_call(NO_LIMIT) == 3


def test_only_automatic_cycles_differ_in_length() -> None:
    assert [spacing_of().length_of(steps) for steps in (1, 4, 100)] == [2, 2, 25]
    assert spacing_of(100).length_of(100) == 2
