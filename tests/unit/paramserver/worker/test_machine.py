"""The rules by which a BSP worker chooses its next step."""

from __future__ import annotations

import pytest

from paramserver.config import Window
from paramserver.scheduler.messages import AssignedWindow, StepPlan
from paramserver.worker.bsp.machine import StepEvent, StepMachine


def plan(*windows: tuple[int, int, int]) -> StepPlan:
    """Return a plan of windows (first step, end, the worker's number of two microbatches)."""
    assigned = [AssignedWindow(Window(a, 0, 2 * a, 2 * b, 2, 2), [(0, n)]) for a, b, n in windows]
    return StepPlan(1, windows[0][0], assigned, 0.2)


@pytest.fixture
def machine() -> StepMachine:
    """Return a machine at step 8, after an early reply for step 7 at chain version 3."""
    machine = StepMachine(uses_solver=False)
    machine.start(plan((7, 9, 1)))
    machine.advance(StepEvent.READY)
    assert machine.begin_push(3)
    machine.record_committed(7)
    machine.advance(StepEvent.PUSHED)
    assert machine.step == 8
    return machine


@pytest.mark.parametrize("event", [StepEvent.PUSH_REJECTED, StepEvent.PULL_FAILED])
def test_worker_repeats_a_step_that_may_be_undone(machine: StepMachine, event: StepEvent) -> None:
    assert machine.advance(event)
    assert machine.step == 7


@pytest.mark.parametrize("leaves", [True, False])
def test_worker_stops_only_once_its_steps_are_committed(machine: StepMachine, leaves: bool) -> None:
    assert machine.begin_pull() == 3
    assert machine.leave() if leaves else machine.update_plan(plan((7, 8, 1)))
    assert machine.advance(StepEvent.READY)
    assert (machine.step, machine.begin_push(3)) == (7, False)
    machine.record_committed(8)
    assert machine.advance(StepEvent.PUSHED) is None


def test_step_is_pushed_again_if_the_share_has_grown(machine: StepMachine) -> None:
    machine.begin_push(3)
    assert machine.update_plan(plan((7, 9, 2)))
    machine.advance(StepEvent.PUSHED)
    assert machine.step == 8


@pytest.mark.parametrize("third", [(12, 14, 1), (13, 14, 2)])
def test_burst_ends_where_another_worker_is_needed(
    machine: StepMachine, third: tuple[int, int, int]
) -> None:
    machine.update_plan(plan((7, 9, 2), (9, 12, 2), third, (14, 20, 2)))
    assert [share.end for share in machine.lone_shares()] == [9, 12]
