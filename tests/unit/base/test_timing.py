"""The shares of timeouts fit into each other: who must hear in time does."""

from __future__ import annotations

from paramserver.base.timing import (
    DISCONNECT_GRACE_HEARTBEATS,
    ENSEMBLE_KEEPALIVE_FRACTION,
    ENSEMBLE_LEASE_FRACTION,
    HEARTBEAT_TIMEOUT_FRACTION,
    HEARTBEATS_PER_TIMEOUT,
    IDLE_TIMEOUT_FRACTION,
    KEEPALIVE_FRACTION,
    LEASE_FRACTION,
    LIVENESS_CHECKS_PER_TIMEOUT,
    LONG_POLL_FRACTION,
    PREDECESSOR_WAIT_SESSIONS,
    RECONNECT_BACKOFF_FRACTION,
    SESSION_TIMEOUT_FRACTION,
    STORE_CONNECT_TIMEOUT_FRACTION,
)

BEAT = 1 / HEARTBEATS_PER_TIMEOUT


def test_the_work_of_a_silent_worker_is_lent_again_within_the_timeout() -> None:
    assert HEARTBEAT_TIMEOUT_FRACTION + 1 / LIVENESS_CHECKS_PER_TIMEOUT < 1


def test_a_worker_may_miss_beats_and_wait_for_work_without_being_silent() -> None:
    assert 4 * BEAT < HEARTBEAT_TIMEOUT_FRACTION
    assert LONG_POLL_FRACTION + BEAT < HEARTBEAT_TIMEOUT_FRACTION


def test_a_request_repeated_over_a_new_connection_may_wait_as_long_as_the_first() -> None:
    assert IDLE_TIMEOUT_FRACTION + LONG_POLL_FRACTION < 1


def test_a_worker_whose_connection_ended_has_a_beat_to_come_back() -> None:
    assert DISCONNECT_GRACE_HEARTBEATS > 1
    assert DISCONNECT_GRACE_HEARTBEATS * BEAT < HEARTBEAT_TIMEOUT_FRACTION


def test_the_map_loses_a_dead_peer_before_requests_to_it_run_out_of_time() -> None:
    assert SESSION_TIMEOUT_FRACTION * PREDECESSOR_WAIT_SESSIONS < 1


def test_a_lease_ends_before_the_session_and_may_miss_a_renewal() -> None:
    assert 2 * KEEPALIVE_FRACTION <= LEASE_FRACTION < 1
    assert 3 * ENSEMBLE_KEEPALIVE_FRACTION <= ENSEMBLE_LEASE_FRACTION
    assert ENSEMBLE_LEASE_FRACTION + 1 / 4 < 1, "a sign of life reaches the server T/4 late at most"


def test_a_host_that_comes_back_is_reached_within_the_session() -> None:
    assert STORE_CONNECT_TIMEOUT_FRACTION + RECONNECT_BACKOFF_FRACTION + KEEPALIVE_FRACTION < 1
