"""The number of workers for which a run with launched peers waits."""

from __future__ import annotations

from unittest import mock

import pytest

from nodes.run.driver.launched import LaunchedPeers
from paramserver.config.sections import ClusterConfig


@pytest.mark.parametrize(("least", "own", "awaited"), [(3, False, 3), (1, False, 2), (3, True, 2)])
def test_min_workers_applies_in_an_existing_cluster(least: int, own: bool, awaited: int) -> None:
    launch = mock.MagicMock()
    plan = mock.Mock()
    driver = mock.Mock()
    launch.peers.workers = frozenset("ab")
    launch.peers.shards = frozenset()
    launch.peers.configure_mock(min_workers=2, min_shards=1)
    cluster = ClusterConfig(workers=2, min_workers=least)
    with mock.patch(
        "nodes.run.driver.launched.Supervisor",
        return_value=mock.Mock(gone={}, absent=(), run_started=False),
    ):
        peers = LaunchedPeers(cluster, launch, mock.MagicMock(), mock.Mock(remote=own), own=own)
    peers.spec(plan)
    peers.begin_attempt(driver)
    assert plan.spec.call_args.kwargs["min_workers"] == awaited
    assert driver.require_peers.call_args.kwargs["workers"] == awaited
    assert peers.supervisor.needed == (2, 1)

    peers.observe(mock.Mock())
    peers.begin_attempt(driver)  # a restart waits only for workers on this machine
    assert driver.require_peers.call_args.kwargs["workers"] == (1 if own else 2)
