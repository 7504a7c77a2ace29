"""Which silence ends a connection, tick by tick."""

from __future__ import annotations

import itertools

import pytest

from paramserver.transport.tcp.liveness import (
    ANSWER_TICKS,
    TICKS,
    UNREAD_TICKS,
    Liveness,
    LivenessAction,
    idle_timeout_for,
)

NOTHING, CLIENT_IDLE_TICKS, PING, PONG = (
    LivenessAction.NOTHING,
    LivenessAction.IDLE,
    LivenessAction.PING,
    LivenessAction.PONG,
)
SILENT, UNREAD = LivenessAction.GIVE_UP_SILENT, LivenessAction.GIVE_UP_UNREAD


class Link:
    """A connection whose other side says nothing, unless a tick says otherwise."""

    def __init__(self) -> None:
        self.liveness = Liveness()

    def tick(self, **facts: bool) -> LivenessAction:
        quiet = {"heard": False, "taken": True, "reading": True, "incomplete": False}
        return self.liveness.tick(**{**quiet, "expecting": False, **facts})


@pytest.mark.parametrize("need", ["expecting", "incomplete"])
def test_silence_ends_a_connection_that_owes_something_within_the_patience(need: str) -> None:
    link = Link()
    # Something came in the tick in which the request was sent.
    steps = [link.tick(heard=True, expecting=True)]
    steps += [link.tick(**{need: True}) for _ in range(TICKS - 1)]
    assert steps == [NOTHING, PING, NOTHING, NOTHING, SILENT]


def test_an_idle_connection_is_pinged_after_a_rest_and_ends_if_it_does_not_answer() -> None:
    link = Link()
    assert link.tick() is CLIENT_IDLE_TICKS
    for _ in range(3):
        assert [link.tick(), link.tick(heard=True)] == [PING, CLIENT_IDLE_TICKS]
    assert link.tick() is PING
    assert [link.tick() for _ in range(ANSWER_TICKS)] == [NOTHING] * (ANSWER_TICKS - 1) + [SILENT]


def test_a_busy_connection_costs_no_ping() -> None:
    link = Link()
    for number in range(100):
        # Now and then a tick passes between an answer and the next request.
        expecting = bool(number % 3)
        assert link.tick(heard=True, expecting=expecting) is (
            NOTHING if expecting else CLIENT_IDLE_TICKS
        )


def test_anything_heard_answers_a_ping() -> None:
    link = Link()
    for _ in range(20):
        assert link.tick(expecting=True) is PING
        assert link.tick(expecting=True) is NOTHING
        assert link.tick(expecting=True) is NOTHING
        assert link.tick(expecting=True, heard=True) is NOTHING


def test_a_side_that_does_not_read_says_that_it_lives_and_blames_nobody() -> None:
    link = Link()
    assert link.tick(expecting=True) is PING
    for _ in range(100):
        assert link.tick(reading=False, incomplete=True) is PONG
    assert link.tick(expecting=True) is PING


def test_a_side_into_which_a_long_body_comes_says_that_it_lives() -> None:
    link = Link()
    for _ in range(100):
        assert link.tick(heard=True, incomplete=True) is PONG


def test_a_side_that_takes_nothing_is_left_though_it_speaks() -> None:
    link = Link()
    for taken in itertools.chain([False] * 5, [True], [False] * (UNREAD_TICKS - 1)):
        assert link.tick(heard=True, taken=taken) is (CLIENT_IDLE_TICKS if taken else NOTHING)
    assert link.tick(heard=True, taken=False) is UNREAD


@pytest.mark.parametrize(("timeout", "idle_timeout"), [(10.0, 5.0), (60.0, 30.0), (0.5, 1.0)])
def test_half_of_the_timeout_is_left_for_another_attempt(
    timeout: float, idle_timeout: float
) -> None:
    assert idle_timeout_for(timeout) == idle_timeout
