"""The liveness state machine, tick by tick."""

from __future__ import annotations

import itertools

import pytest

from paramserver.rpc.tcp.liveness import (
    PONG_TIMEOUT_TICKS,
    TICKS_PER_IDLE_TIMEOUT,
    WRITE_TIMEOUT_TICKS,
    Liveness,
    LivenessAction,
    idle_timeout_for,
)

NOTHING = LivenessAction.NOTHING
IDLE = LivenessAction.IDLE
PING = LivenessAction.PING
PONG = LivenessAction.PONG
SILENT = LivenessAction.READ_TIMEOUT
UNREAD = LivenessAction.WRITE_TIMEOUT


class Link:
    """A connection that receives nothing unless a tick's arguments say so."""

    def __init__(self) -> None:
        self.liveness = Liveness()

    def tick(self, **facts: bool) -> LivenessAction:
        quiet = {"received": False, "sent": True, "reading": True, "incomplete": False}
        return self.liveness.tick(**{**quiet, "expecting": False, **facts})


@pytest.mark.parametrize("need", ["expecting", "incomplete"])
def test_missing_reply_closes_connection_within_idle_timeout(need: str) -> None:
    link = Link()
    # Data arrived in the tick in which the request was sent.
    steps = [link.tick(received=True, expecting=True)]
    steps += [link.tick(**{need: True}) for _ in range(TICKS_PER_IDLE_TIMEOUT - 1)]
    assert steps == [NOTHING, PING, NOTHING, NOTHING, SILENT]


def test_idle_connection_is_pinged_and_closed_without_pong() -> None:
    link = Link()
    assert link.tick() is IDLE
    for _ in range(3):
        assert [link.tick(), link.tick(received=True)] == [PING, IDLE]
    assert link.tick() is PING
    assert [link.tick() for _ in range(PONG_TIMEOUT_TICKS)] == [NOTHING] * (
        PONG_TIMEOUT_TICKS - 1
    ) + [SILENT]


def test_a_busy_connection_costs_no_ping() -> None:
    link = Link()
    for number in range(100):
        # Now and then a tick passes between a reply and the next request.
        expecting = bool(number % 3)
        assert link.tick(received=True, expecting=expecting) is (NOTHING if expecting else IDLE)


def test_any_data_counts_as_pong() -> None:
    link = Link()
    for _ in range(20):
        assert link.tick(expecting=True) is PING
        assert link.tick(expecting=True) is NOTHING
        assert link.tick(expecting=True) is NOTHING
        assert link.tick(expecting=True, received=True) is NOTHING


def test_backpressured_end_sends_pongs_and_never_times_out() -> None:
    link = Link()
    assert link.tick(expecting=True) is PING
    for _ in range(100):
        assert link.tick(reading=False, incomplete=True) is PONG
    assert link.tick(expecting=True) is PING


def test_end_receiving_long_body_sends_pongs() -> None:
    link = Link()
    for _ in range(100):
        assert link.tick(received=True, incomplete=True) is PONG


def test_write_timeout_fires_despite_incoming_data() -> None:
    link = Link()
    for sent in itertools.chain([False] * 5, [True], [False] * (WRITE_TIMEOUT_TICKS - 1)):
        assert link.tick(received=True, sent=sent) is (IDLE if sent else NOTHING)
    assert link.tick(received=True, sent=False) is UNREAD


@pytest.mark.parametrize(("timeout", "idle_timeout"), [(10.0, 5.0), (60.0, 30.0), (0.5, 1.0)])
def test_half_of_the_timeout_is_left_for_another_attempt(
    timeout: float, idle_timeout: float
) -> None:
    assert idle_timeout_for(timeout) == idle_timeout
