"""How long a cycle is, and when a worker starts its next exchange."""

from __future__ import annotations

import pytest

from paramserver.client.deltas.cycles import MAX_FRAGMENTS, MAX_OVERHEAD, Cycle, fit_cycle
from paramserver.client.deltas.spacing import CALL_SECONDS, HIDDEN_WORK, MAX_EXCHANGES, Spacing
from paramserver.config.spec.slicing import FRAGMENTS
from paramserver.config.spec.table import TableSpec

STEP = 10 * CALL_SECONDS
NO_LIMIT = 1_000_000
TABLE = TableSpec(size=20_000_000, consistency="asp", slice_multiple=48)


@pytest.mark.parametrize(
    ("latency", "transfer", "most", "cycle"),
    [
        (0.01, 0.1, 100, Cycle(1, 1)),
        (0.1, 7.0, 100, Cycle(8, 8)),
        (0.8, 7.0, 100, Cycle(6, 12)),
        (5.0, 0.1, 100, Cycle(1, 6)),
        (0.1, 60.0, 100, Cycle(16, 64)),
        (0.1, 60.0, 20, Cycle(5, 20)),
        (50.0, 1.0, 20, Cycle(1, 20)),
    ],
)
def test_a_cycle_has_the_fragments_that_make_its_news_youngest(
    latency: float, transfer: float, most: int, cycle: Cycle
) -> None:
    assert fit_cycle(latency, transfer, most) == cycle


def spacing_of(
    local_steps: int | None = None, *, uses_cpu: bool = False, table: TableSpec = TABLE
) -> Spacing:
    """Return the spacing for a large model, whose steps are automatic unless their number is given."""
    return Spacing(table, local_steps, uses_cpu=uses_cpu)


def exchange(
    spacing: Spacing,
    max_steps: int = NO_LIMIT,
    *,
    latency: float = 0.001,
    transfer: float = 0.001,
    work: float = 0.0,
    stalls: bool = False,
) -> tuple[int, range]:
    """Train until an exchange is due, and return those steps and its slices.

    The other arguments are in steps, and ``transfer`` and ``work`` are those of the whole model.
    """
    while spacing.wants_probe:
        spacing.record_probe(latency * STEP)
    steps = 0
    while not (steps and spacing.is_due(max_steps)):
        spacing.record_steps(1, STEP)
        steps += 1
    fragment = spacing.next_fragment
    part = len(fragment.slices) / spacing._spec.slices
    spacing.record_start(max_steps)
    spacing.record_work(part * work * STEP, stalls=stalls)
    spacing.record_exchange(fragment, (latency + part * transfer) * STEP)
    spacing.in_flight.remove(fragment)
    return steps, fragment.slices


def steady(spacing: Spacing, max_steps: int = NO_LIMIT, **costs: float) -> Cycle:
    """Return the cycle once all times have been measured."""
    for _ in range(300):
        exchange(spacing, max_steps, **costs)
    steps = [exchange(spacing, max_steps, **costs)[0] for _ in spacing.fragments]
    return Cycle(len(steps), sum(steps))


@pytest.mark.parametrize("place", [0.0, 0.3, 0.99])
@pytest.mark.parametrize("local_steps", [1, 3, 10, 101])
def test_a_number_of_local_steps_is_spread_evenly_over_each_cycle(
    local_steps: int, place: float
) -> None:
    spacing = spacing_of(local_steps)
    spacing.restart(place, local_steps)
    for cycle in range(3):
        assert (spacing.cycle, spacing.starts_cycle) == (cycle, True)
        counts = [exchange(spacing, local_steps)[0] for _ in spacing.fragments]
        assert sum(counts) == local_steps
        assert max(counts) - min(counts) <= 1


def test_a_fast_link_allows_a_cycle_of_one_step() -> None:
    assert steady(spacing_of()) == Cycle(1, 1)


def test_exchanges_take_a_fixed_part_of_the_time_from_the_training() -> None:
    assert steady(spacing_of(), work=1.01).steps == 1, "a GPU trains on meanwhile"
    assert steady(spacing_of(), work=1.01, stalls=True).steps == 1 / MAX_OVERHEAD + 1
    assert steady(spacing_of(uses_cpu=True), work=1.01).steps == HIDDEN_WORK / MAX_OVERHEAD + 1


def test_an_automatic_cycle_has_at_most_the_plans_steps() -> None:
    assert steady(spacing_of(uses_cpu=True), 50, work=1000).steps == 50


def test_a_worker_must_wait_if_the_plans_limit_falls_below_its_steps() -> None:
    spacing = spacing_of()
    spacing.record_steps(100, 1.0)
    assert spacing.steps_left(10) <= 0
    assert spacing.is_due(10)
    assert spacing.next_call(10) == 1


def test_the_fragments_follow_the_speed_of_the_link() -> None:
    spacing = spacing_of()
    assert steady(spacing, transfer=6.5 * MAX_EXCHANGES).fragments == 7
    assert steady(spacing, transfer=1000).fragments in range(12, MAX_FRAGMENTS + 1)
    assert steady(spacing, transfer=0.1).fragments == 1


def test_a_long_latency_is_paid_once_in_a_cycle() -> None:
    assert steady(spacing_of(), latency=30, transfer=10).fragments == 1


def test_the_slices_take_turns_while_the_fragments_change() -> None:
    spacing = spacing_of()
    spacing.restart(0.5, NO_LIMIT)
    order = [at for turn in range(90) for at in exchange(spacing, transfer=turn // 20 % 2 * 30)[1]]
    assert order == [(24 + turn) % 48 for turn in range(len(order))]
    assert spacing.cycle == len(order) // 48


def test_no_delta_has_more_than_the_most_steps_while_the_fragments_change() -> None:
    spacing = spacing_of(uses_cpu=True)
    spacing.restart(0.3, 24)
    sent_at = dict.fromkeys(range(TABLE.slices), 0)
    now = 0
    for turn in range(200):
        steps, slices = exchange(spacing, 24, transfer=turn // 25 % 2 * 14, work=1000)
        now += steps
        assert now - min(sent_at[index] for index in slices) <= 24
        sent_at |= dict.fromkeys(slices, now)


def test_each_fragment_has_a_slice_and_a_step() -> None:
    small = TableSpec(size=5 * 1024, min_slice_bytes=4096, consistency="asp")
    assert steady(spacing_of(table=small), transfer=1000).fragments == small.slices == 5
    assert steady(spacing_of(), 3, transfer=20).fragments == 3


def test_a_number_of_local_steps_fixes_the_fragments() -> None:
    assert steady(spacing_of(100), 100, transfer=1000) == Cycle(FRAGMENTS, 100)


def test_two_exchanges_may_be_in_flight_but_not_of_one_slice() -> None:
    for local_steps, room in ((4, [True, False]), (1, [False])):
        spacing = spacing_of(local_steps)
        for expected in room:
            spacing.record_start(local_steps)
            assert spacing.has_room == expected


def test_a_call_has_as_many_steps_as_fit_and_the_first_is_not_timed() -> None:
    spacing = spacing_of()
    spacing.record_steps(1, 60.0)
    assert (spacing.step_seconds, spacing.next_call(NO_LIMIT)) == (None, 1)
    spacing.record_steps(1, CALL_SECONDS / 3.5)
    assert spacing.next_call(NO_LIMIT) == 3


def test_only_automatic_cycles_differ_in_length() -> None:
    assert [spacing_of().length_of(steps) for steps in (1, 4, 100)] == [2, 4, 100]
    assert spacing_of(100).length_of(100) == 2
