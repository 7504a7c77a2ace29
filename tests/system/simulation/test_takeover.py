"""A run over SSH that loses its hosts and its commands, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from paramserver.remote import StoredRun
from paramserver.remote.daemon import lifecycle
from paramserver.remote.detached.host import MAX_FAILURES
from tests.harness.simulation.daemons.scenario import Story, TakeoverScenario
from tests.harness.simulation.daemons.world import RUN, World
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import simulate, simulate_scenario, unwind
from tests.harness.simulation.trace import Trace

SCENARIOS = [
    TakeoverScenario(("a", "b", "c"), ("full_disk", "full_disk", "power_loss"), "lost_result"),
    TakeoverScenario(("a", "b"), ("cut_off", "hand_over", "chaos"), "lost_stop"),
    TakeoverScenario(("a", "localhost"), ("laptop_away", "slow_copy", "full_disk"), "overnight"),
    TakeoverScenario(("a",), ("reboot", "driver_fails"), "attached", is_submission_slow=True),
    TakeoverScenario(("a", "b"), ("driver_disk_full", "all_disks_full"), "attached"),
    TakeoverScenario(("a", "b", "c"), ("stale_copy", "several_lost"), "attached"),
    TakeoverScenario(("a", "b", "c"), ("minority", "outage", "lost_candidate"), "split"),
    TakeoverScenario(("a", "b", "c", "d", "e"), ("election", "removed_winner"), "unheard"),
    TakeoverScenario(("a", "b", "c"), ("stale_standby",), "cut_off_stop"),
]


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.faults[0])
def test_a_run_survives_each_fault(scenario: TakeoverScenario) -> None:
    assert simulate_scenario(scenario, 0).failure is None


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100))
def test_a_run_survives_random_faults(seed: int) -> None:
    assert simulate(seed, takeover=True).failure is None


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    loop = SimulatedLoop(0)
    yield World(Fabric(loop, Trace()), ("a", "b"), tmp_path)
    unwind(loop)
    loop.close()


def advance(world: World, seconds: float) -> None:
    world.loop.run_until_complete(asyncio.sleep(seconds))


def test_a_daemon_that_gets_no_run_exits(world: World) -> None:
    host = world.hosts["a"]
    host.start_daemon()
    advance(world, lifecycle.LINGER - 2)
    assert host.has_daemon
    advance(world, 4)
    assert not host.has_daemon


@pytest.mark.parametrize("silently", [False, True])
def test_a_standby_outlasts_silence_but_not_refusal_and_keeps_its_copy(
    world: World, monkeypatch: pytest.MonkeyPatch, silently: bool
) -> None:
    monkeypatch.setattr(lifecycle, "MAX_SILENCE", 60.0)
    world.loop.run_until_complete(Story(world).submit())
    world.detach()
    assert world.driver_host.program is not None
    world.driver_host.program.kill(silently=silently)
    standby = world.hosts["b"]
    advance(world, 30)
    assert standby.has_daemon == silently
    advance(world, 40)
    assert not standby.has_daemon
    assert standby.copy[0] == 1


def test_a_run_fails_if_its_drivers_keep_crashing(world: World) -> None:
    world.loop.run_until_complete(Story(world).submit())
    for _ in range(60):
        world.driver_host.driver_fault = "crash"
        advance(world, 0.5)
    state = StoredRun(world.hosts["b"].disk, RUN).state()
    assert state is not None
    assert state.error == f"{MAX_FAILURES} drivers failed in a row; the last: crash"
