"""A worker's estimate of its own speed."""

from __future__ import annotations

import pytest

from paramserver.scheduler.messages import Speed
from paramserver.worker.speed import MAX_SAMPLES, SpeedMeter


def compute(meter: SpeedMeter, *durations: float, now: float = 0.0, typical: bool = True) -> float:
    """Record consecutive microbatches of 4 examples, and return the time after them."""
    for seconds in durations:
        meter.start_microbatch(4, 0, now)
        now += seconds
        assert meter.end_microbatch(now, typical=typical) == pytest.approx(seconds)
    return now


def test_speed_is_reported_once_per_change() -> None:
    meter = SpeedMeter()
    meter.record_transfer(0.25, 0.0)
    meter.record_step(3.0, 0.0)
    assert meter.pop_speed() is None
    compute(meter, 2.0)
    assert meter.pop_speed() == Speed(example=0.5, transfer=0.25, step=3.0)
    assert meter.pop_speed() is None


@pytest.mark.parametrize("durations", [(60.0, 1.0), (1.0, 60.0), (1.0, 1.0, 60.0)])
def test_one_delay_is_ignored(durations: tuple[float, ...]) -> None:
    compute(meter := SpeedMeter(), *durations)
    assert meter.pop_speed() == Speed(0.25)


@pytest.mark.parametrize(("slow", "samples"), [(4.0, 2), (1 / 64, MAX_SAMPLES // 2 + 1)])
def test_lasting_change_is_adopted(slow: float, samples: int) -> None:
    meter = SpeedMeter()
    now = compute(meter, *[1 / 1024] * 100, *[slow] * (samples - 1))
    assert meter.pop_speed() == Speed(1 / 4096)
    compute(meter, slow, now=now)
    assert meter.pop_speed() == Speed(slow / 4)


@pytest.mark.parametrize(
    ("seconds", "samples"), [(0.001, MAX_SAMPLES), (0.02, 13), (0.3, 3), (2, 1)]
)
def test_estimate_is_warm_after_enough_time_or_samples(seconds: float, samples: int) -> None:
    meter = SpeedMeter()
    now = compute(meter, *[seconds] * (samples - 1), now=100.0)
    assert (speed := meter.pop_speed()) is None or not speed.warm
    compute(meter, seconds, now=now)
    assert (speed := meter.pop_speed()) is not None
    assert speed.warm


def test_short_step_counts_only_without_another_sample() -> None:
    meter = SpeedMeter()
    now = compute(meter, 2.0, typical=False)
    assert meter.pop_speed() == Speed(0.5)
    compute(meter, 1.0, now=now, typical=False)
    assert meter.pop_speed() is None


def test_empty_microbatch_and_negative_time_are_harmless() -> None:
    meter = SpeedMeter()
    meter.start_microbatch(0, 0, 0.0)
    meter.end_microbatch(1.0, typical=True)
    assert meter.pop_speed() is None
    meter.record_transfer(-1e-9, 1.0)
    assert meter.transfer == 0.0


def test_remaining_time_grows_once_a_microbatch_is_overdue() -> None:
    meter = SpeedMeter()
    assert meter.remaining(compute(meter, 1.0)) is None
    meter.start_microbatch(4, 2, 10.0)
    assert [meter.remaining(now) for now in (10.0, 10.5, 11.0, 13.0)] == [3.0, 2.5, 2.0, 8.0]


def test_transfers_that_waited_for_a_busy_peer_do_not_count() -> None:
    meter = SpeedMeter()
    for seconds in (0.9, 0.1, 0.8):
        meter.record_transfer(seconds, 0.0)
    assert meter.transfer == 0.1


def test_one_push_between_hosts_that_seemed_fast_does_not_count() -> None:
    meter = SpeedMeter()
    for seconds in (0.3, 0.04, 0.2):
        meter.record_transfer(seconds, 0.0, remote=True)
    assert meter.transfer == 0.2


def test_the_shards_time_per_step_outlasts_a_calibration() -> None:
    meter = SpeedMeter(payload=100)
    for step, total in ((10, 5.0), (10, 5.5), (14, 6.0)):
        meter.record_updates(step, total, 0.0)
    meter.reset()
    compute(meter, 1.0)
    assert meter.pop_speed() == Speed(0.25, fixed=0.25, payload=100)
