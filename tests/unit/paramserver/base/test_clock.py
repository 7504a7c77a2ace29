"""The clock that excludes process pauses."""

from paramserver.base.clock import PauseAwareClock


def test_time_between_reads_is_capped() -> None:
    clock = PauseAwareClock(100.0, 0.5)
    assert clock.read(100.5) == 100.5
    assert clock.read(100.5) == 100.5
    assert clock.read(116.0) == 101.0, "it was frozen for 15 s"
    assert clock.stalled == 15.0
    assert clock.read(116.25) == 101.25


def test_clock_advances_in_a_persistently_slow_process() -> None:
    clock = PauseAwareClock(0.0, 0.5)
    assert [clock.read(float(turn)) for turn in range(1, 5)] == [0.5, 1.0, 1.5, 2.0]
