"""The policy for spares, against costs that its model does not know, with timings that are 20 % off."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.scheduler.spares.choice import SpareLimits
from paramserver.scheduler.spares.timing import StepTimer
from tests.harness.simulation.spare_policy import Box, Physics, PolicyWorld

GOOD = Box()
SLOW_LINK = Box(mbit=50)
LAPTOP = Box(slowness=30)
DISTANT = Box(round_trip=0.1)
LENET = Physics(work=0.01, megabytes=1.7)

HARMED = {
    "second host": (LENET, [GOOD] * 2),
    "small shares": (replace(LENET, work=0.004, overhead=0.018), [GOOD] * 2),
    "laptop": (Physics(megabytes=0.5, validation=0.07), [LAPTOP, GOOD]),
    "slow link": (Physics(), [GOOD, SLOW_LINK, GOOD, GOOD]),
    "round trips": (Physics(work=0.02, megabytes=0.01), [GOOD] * 4 + [DISTANT] * 2),
    "frames": (Physics(work=0.02, megabytes=0.01, frame=0.0005), [GOOD] * 32),
    "long steps": (Physics(work=9, megabytes=20), [GOOD] * 3 + [SLOW_LINK]),
    "four cards": (Physics(work=2), [Box(workers=4)] * 3 + [Box(mbit=50, workers=4)]),
    "many faults": (
        Physics(work=50, optimizer=0.0002),
        [GOOD] * 226 + [SLOW_LINK, LAPTOP, DISTANT] * 10,
    ),
}


@pytest.mark.parametrize("case", HARMED)
def test_run_settles_near_the_best_subset_within_a_minute(case: str) -> None:
    world = PolicyWorld(*HARMED[case])
    assert world.quality < 0.7
    world.advance(60)
    assert world.quality >= 0.9
    assert world.switches[0][0] >= 10


@pytest.mark.parametrize("hosts", [2, 3, 8])
def test_no_host_that_helps_is_ever_set_aside(hosts: int) -> None:
    world = PolicyWorld(Physics(work=0.06 * hosts), [GOOD] * hosts)
    assert world.quality == 1
    world.advance(300)
    assert not world.switches


@pytest.mark.parametrize("hosts", [3, 16])
def test_link_that_degrades_late_is_left_out_until_it_recovers(hosts: int) -> None:
    world = PolicyWorld(Physics(work=0.2 * hosts), [GOOD] * hosts)
    world.advance(20)
    world.now += 4 * 3600
    for box, spares in [(SLOW_LINK, {"1.0"}), (GOOD, set())] * 2:
        world.boxes[1] = box
        world.advance(60)
        assert world.spares == spares


def test_late_host_that_harms_is_set_aside() -> None:
    world = PolicyWorld(Physics(), [GOOD] * 3)
    world.advance(100)
    world.boxes.append(SLOW_LINK)
    world.advance(45)
    assert world.spares == {"3.0"}


def test_slow_processor_is_retried_so_rarely_that_even_costly_experiments_hardly_matter() -> None:
    world = PolicyWorld(Physics(work=16, optimizer=0.05, enter=60), [GOOD, GOOD, LAPTOP])
    assert world.advance(6 * 3600) > 0.96
    world.boxes[2] = GOOD
    world.advance(3 * 3600)
    assert not world.spares


def test_one_host_is_not_worth_a_small_gain() -> None:
    physics = replace(LENET, work=0.022)
    assert 1.1 < physics.step([GOOD] * 2) / physics.step([GOOD]) < 1.25
    world = PolicyWorld(replace(physics, noise=0.02), [GOOD] * 2)
    world.advance(3600)
    assert [switch.motive for _, switch in world.switches] == ["possible", "undo"]


@pytest.mark.parametrize(
    ("limits", "spares"),
    [
        (SpareLimits(), {"2.0"}),
        (SpareLimits(workers=3), set()),
        (SpareLimits(lone_hosts=frozenset("1")), {"0.0", "2.0"}),
        (SpareLimits(lone_hosts=frozenset("012"), required=frozenset({"2.0"})), {"0.0", "1.0"}),
    ],
)
def test_limits_are_kept(limits: SpareLimits, spares: set[str]) -> None:
    world = PolicyWorld(LENET, [Box(slowness=0.5), GOOD, SLOW_LINK], limits=limits)
    world.advance(60)
    assert world.spares == spares


def test_run_that_is_about_to_end_does_not_switch() -> None:
    world = PolicyWorld(LENET, [GOOD] * 2, total_steps=18 / LENET.step([GOOD] * 2))
    world.advance(60)
    assert not world.switches


def test_step_time_ignores_a_pause_and_counts_validations_once() -> None:
    for period in (0.2, 0.3):  # epochs that are longer than the window, and shorter than a sample
        timer = StepTimer()
        for steps in range(1, 40):
            timer.record(steps, steps * period + 3 * (steps > 20), plain=0.2, periodic=0.1)
        assert timer.seconds == pytest.approx(0.3)
