"""The shares of timeouts fit into each other: who must hear in time does."""

from __future__ import annotations

from paramserver.base.timing import (
    ATTACH_SHARE,
    BEATS_PER_TIMEOUT,
    CHECKS_PER_TIMEOUT,
    ENSEMBLE_LEASE_SHARE,
    ENSEMBLE_RENEWAL_SHARE,
    GRACE_BEATS,
    HURRY_SHARE,
    LEASE_SHARE,
    LINK_SHARE,
    PREDECESSOR_TIMEOUTS,
    RENEWAL_SHARE,
    SESSION_SHARE,
    SILENT_SHARE,
    WAIT_SHARE,
)

BEAT = 1 / BEATS_PER_TIMEOUT


def test_the_work_of_a_silent_worker_is_lent_again_within_the_timeout() -> None:
    assert SILENT_SHARE + 1 / CHECKS_PER_TIMEOUT < 1


def test_a_worker_may_miss_beats_and_wait_for_work_without_being_silent() -> None:
    assert 4 * BEAT < SILENT_SHARE
    assert WAIT_SHARE + BEAT < SILENT_SHARE


def test_a_request_repeated_over_a_new_connection_may_wait_as_long_as_the_first() -> None:
    assert LINK_SHARE + WAIT_SHARE < 1


def test_a_worker_whose_connection_ended_has_a_beat_to_come_back() -> None:
    assert GRACE_BEATS > 1
    assert GRACE_BEATS * BEAT < SILENT_SHARE


def test_the_map_loses_a_dead_peer_before_requests_to_it_run_out_of_time() -> None:
    assert SESSION_SHARE * PREDECESSOR_TIMEOUTS < 1


def test_a_lease_ends_before_the_session_and_may_miss_a_renewal() -> None:
    assert 2 * RENEWAL_SHARE <= LEASE_SHARE < 1
    assert 3 * ENSEMBLE_RENEWAL_SHARE <= ENSEMBLE_LEASE_SHARE
    assert ENSEMBLE_LEASE_SHARE + 1 / 4 < 1, "a sign of life reaches the server T/4 late at most"


def test_a_host_that_comes_back_is_reached_within_the_session() -> None:
    assert ATTACH_SHARE + HURRY_SHARE + RENEWAL_SHARE < 1
