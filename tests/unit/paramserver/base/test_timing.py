"""The timing constants are consistent with each other."""

from __future__ import annotations

from paramserver.base.timing import (
    DISCONNECT_GRACE_HEARTBEATS,
    ENSEMBLE_KEEPALIVE_FRACTION,
    ENSEMBLE_VALIDITY_FRACTION,
    HEARTBEAT_TIMEOUT_FRACTION,
    HEARTBEATS_PER_TIMEOUT,
    IDLE_TIMEOUT_FRACTION,
    KEEPALIVE_FRACTION,
    LIVENESS_CHECKS_PER_TIMEOUT,
    LONG_POLL_FRACTION,
    PREDECESSOR_WAIT_SESSIONS,
    RECONNECT_BACKOFF_FRACTION,
    SESSION_TIMEOUT_FRACTION,
    STORE_CONNECT_TIMEOUT_FRACTION,
    VALIDITY_FRACTION,
)

HEARTBEAT_INTERVAL = 1 / HEARTBEATS_PER_TIMEOUT


def test_dead_workers_work_is_reassigned_within_timeout() -> None:
    assert HEARTBEAT_TIMEOUT_FRACTION + 1 / LIVENESS_CHECKS_PER_TIMEOUT < 1


def test_missed_heartbeats_and_long_polls_do_not_evict() -> None:
    assert 4 * HEARTBEAT_INTERVAL < HEARTBEAT_TIMEOUT_FRACTION
    assert LONG_POLL_FRACTION + HEARTBEAT_INTERVAL < HEARTBEAT_TIMEOUT_FRACTION


def test_retry_after_idle_timeout_has_time_for_long_poll() -> None:
    assert IDLE_TIMEOUT_FRACTION + LONG_POLL_FRACTION < 1


def test_disconnect_grace_covers_one_heartbeat() -> None:
    assert DISCONNECT_GRACE_HEARTBEATS > 1
    assert DISCONNECT_GRACE_HEARTBEATS * HEARTBEAT_INTERVAL < HEARTBEAT_TIMEOUT_FRACTION


def test_dead_peer_leaves_map_before_requests_time_out() -> None:
    assert SESSION_TIMEOUT_FRACTION * PREDECESSOR_WAIT_SESSIONS < 1


def test_validity_ends_before_the_session_and_may_miss_a_renewal() -> None:
    assert 2 * KEEPALIVE_FRACTION <= VALIDITY_FRACTION < 1
    assert 3 * ENSEMBLE_KEEPALIVE_FRACTION <= ENSEMBLE_VALIDITY_FRACTION
    assert ENSEMBLE_VALIDITY_FRACTION + 1 / 4 < 1, "a keep-alive arrives at most T/4 late"


def test_reconnect_fits_within_session_timeout() -> None:
    assert STORE_CONNECT_TIMEOUT_FRACTION + RECONNECT_BACKOFF_FRACTION + KEEPALIVE_FRACTION < 1
