"""The fragments of a script's weights, and the steps at which they are exchanged."""

import pytest

from nodes.frameworks.loop.local_steps.schedule import FragmentSchedule, Timing
from paramserver.client.deltas.cycles import Cycle


@pytest.mark.parametrize(
    ("steps", "seconds", "fragments"), [(1, 9, 1), (5, 9, 5), (100, 0.01, 16), (1000, 0.1, 50)]
)
def test_a_fixed_number_of_steps_exchanges_each_weight_once(
    steps: int, seconds: float, fragments: int
) -> None:
    """An exchange lasts at most two seconds or one step, so that a request to stop is heard soon."""
    schedule = FragmentSchedule(steps)
    schedule.record(Timing(seconds, 9.0, schedule.fragments), 10)
    assert schedule.fragments == fragments
    elements: list[int] = []
    taken = 0
    while taken < steps:
        fragment = schedule.next_fragment(1000)
        elements += range(fragment.start, fragment.stop)
        taken += schedule.advance()
        schedule.record(Timing(seconds, 9.0, schedule.fragments), 10)
    assert (taken, elements) == (steps, [*range(1000)])


def test_an_automatic_cycle_follows_the_link_and_then_settles() -> None:
    schedule = FragmentSchedule("auto")
    for transfer, cycle in (7.0, Cycle(8, 8)), (6.0, Cycle(8, 8)), (0.5, Cycle(1, 1)):
        for _ in range(500):
            fragments = schedule.fragments
            schedule.advance()
            schedule.record(Timing(1.0, 0.1 + (fragments and transfer / fragments), fragments), 100)
        assert (schedule.cycle, schedule.has_settled) == (cycle, True)


def test_a_noisy_latency_does_not_call_for_more_fragments() -> None:
    """An exchange has a fixed cost of 1.2 steps, but every fifth finds idle links."""
    schedule = FragmentSchedule("auto")
    for turn in range(2000):
        fragments = schedule.fragments
        seconds = (1.2 if turn % 5 else 0.1) + (1.5 / fragments if fragments else 0.0)
        schedule.advance()
        schedule.record(Timing(1.0, seconds, fragments), 1000)
    assert schedule.cycle.steps <= 4
