"""The decisions of a command that follows a detached run."""

from types import SimpleNamespace
from typing import Any

from nodes.run.detached.watch_machine import TRANSITIONS, WatchEvent, WatchMachine, WatchState

RUNNING = SimpleNamespace(tenure=1, ended=False)
ENDED = SimpleNamespace(tenure=1, ended=True)
TAKEN_OVER = SimpleNamespace(tenure=2, ended=False)


def step(machine: WatchMachine, run: Any, *reached: Any, now: float = 0.0) -> WatchState:
    return machine.advance(machine.observe(run, reached, now))


def test_every_state_is_reached_and_can_end() -> None:
    waiting = {state for state, _ in TRANSITIONS}
    assert set(WatchState) - waiting == {
        WatchState.DONE,
        WatchState.SUPERSEDED,
        WatchState.UNANSWERED,
    }
    assert set(TRANSITIONS.values()) == set(WatchState)
    for state in waiting:
        assert TRANSITIONS[state, WatchEvent.CAUGHT_UP] is WatchState.DONE
        assert TRANSITIONS[state, WatchEvent.DOWNLOADED] is WatchState.SUPERSEDED


def test_all_tasks_must_reach_the_same_end() -> None:
    machine = WatchMachine(follow=True)
    assert step(machine, None) is WatchState.FOLLOWING
    assert step(machine, RUNNING, RUNNING, RUNNING) is WatchState.FOLLOWING
    assert step(machine, ENDED, ENDED, RUNNING) is WatchState.CATCHING_UP
    assert step(machine, TAKEN_OVER, ENDED, ENDED) is WatchState.FOLLOWING
    assert step(machine, ENDED, ENDED, ENDED) is WatchState.DONE


def test_one_pass_does_not_chase_a_run_that_goes_on() -> None:
    machine = WatchMachine(follow=False)
    assert step(machine, RUNNING, RUNNING, None) is WatchState.CATCHING_UP
    assert step(machine, TAKEN_OVER, RUNNING, TAKEN_OVER) is WatchState.DONE


def test_a_stop_is_repeated_for_a_new_driver_without_a_deadline() -> None:
    machine = WatchMachine(follow=True)
    machine.stop_deadline = 15.0
    assert step(machine, RUNNING) is WatchState.REQUESTING_STOP
    machine.stopped_tenure = 1
    assert step(machine, RUNNING, now=20.0) is WatchState.FOLLOWING
    assert step(machine, TAKEN_OVER, now=30.0) is WatchState.REQUESTING_STOP
    assert step(machine, TAKEN_OVER, now=90.0) is WatchState.REQUESTING_STOP
    machine.stopped_tenure = 2
    assert step(machine, SimpleNamespace(tenure=2, ended=True), None) is WatchState.CATCHING_UP


def test_an_unanswered_stop_ends_even_a_download() -> None:
    machine = WatchMachine(follow=True)
    assert step(machine, ENDED, None) is WatchState.CATCHING_UP
    machine.stop_deadline = 15.0
    assert step(machine, ENDED, None) is WatchState.REQUESTING_STOP
    assert step(machine, ENDED, None, now=14.0) is WatchState.REQUESTING_STOP
    assert step(machine, ENDED, None, now=15.0) is WatchState.UNANSWERED
