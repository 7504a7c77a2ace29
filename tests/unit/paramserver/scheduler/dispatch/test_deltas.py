"""The sizes of the assignments of workers that push deltas."""

import pytest

from paramserver.scheduler.dispatch.deltas import ASSIGNMENT_SECONDS, size_assignment

FAST = 0.01
SLOW = 0.2


@pytest.mark.parametrize(("others", "unassigned"), [([FAST] * 3, 1e6), ([], 1)])
def test_an_assignment_has_a_fixed_duration_unless_others_could_wait_for_it(
    others: list[float], unassigned: float
) -> None:
    assert size_assignment(FAST, others, 0, unassigned) == int(ASSIGNMENT_SECONDS / FAST)


def test_assignments_shrink_toward_a_barrier_but_not_to_nothing() -> None:
    sizes = [size_assignment(FAST, [FAST] * 3, 0, left) for left in (84, 44, 12, 1)]
    assert sizes == [10, 5, 1, 1]


def test_a_slow_worker_gets_only_steps_that_end_before_the_barrier() -> None:
    assert size_assignment(FAST, [FAST, FAST, SLOW], 0, 45) == 7
    assert size_assignment(SLOW, [FAST] * 3, 0, 45) == 0
    assert size_assignment(SLOW, [FAST] * 3, 0, 70) == 1
    assert size_assignment(SLOW, [FAST] * 3, 1, 70) == 0


def test_a_step_that_is_longer_than_an_assignment_is_still_assigned() -> None:
    assert size_assignment(60.0, [50.0], 5, 1) == 1
