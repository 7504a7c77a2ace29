"""A clock that stands still while its process does."""

from paramserver.base.clock import PauseAwareClock


def test_time_between_readings_counts_up_to_the_longest() -> None:
    clock = PauseAwareClock(100.0, 0.5)
    assert clock.read(100.5) == 100.5
    assert clock.read(100.5) == 100.5
    assert clock.read(116.0) == 101.0, "it was frozen for 15 s"
    assert clock.stalled == 15.0
    assert clock.read(116.25) == 101.25


def test_a_process_that_is_always_slow_has_time_pass_too() -> None:
    clock = PauseAwareClock(0.0, 0.5)
    assert [clock.read(float(turn)) for turn in range(1, 5)] == [0.5, 1.0, 1.5, 2.0]
