"""Peers that find each other through a real ZooKeeper keep training while it is down."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest

from tests.harness.process import THROTTLED_ENV, Running
from tests.harness.standalone import (
    SESSION,
    leader,
    peers,
    status,
    steps_of,
    train,
)
from tests.harness.zookeeper.server import LocalEnsemble

pytestmark = pytest.mark.usefixtures("no_orphans")


def only_lacks_a_second_shard(peer: Running) -> bool:
    """Return True if a peer of a cluster with one shard reports no other problem."""
    problems = status(peer, "/status")[1]["health"]["problems"]
    return all("the cluster has 1 shard" in problem["message"] for problem in problems)


@pytest.mark.parametrize(
    ("fault", "seconds"),
    [
        ("killed", SESSION + 1),
        pytest.param("frozen", SESSION + 1, marks=pytest.mark.long),
        pytest.param("killed", 60.0, marks=[pytest.mark.long, pytest.mark.timeout(180)]),
    ],
)
def test_training_continues_during_a_zookeeper_outage(
    tmp_path: Path, fault: str, seconds: float
) -> None:
    with (
        LocalEnsemble(tmp_path / "zookeeper", 1, tick=200) as ensemble,
        peers(
            tmp_path, ensemble.address, "shard", "worker-1", "worker-2", **THROTTLED_ENV
        ) as started,
        train(ensemble.address, "--epochs", "100000", cwd=tmp_path) as training,
    ):
        shard = started["shard"]
        (server,) = ensemble.servers
        training.wait_until(lambda: "step" in training.stderr)
        began = time.monotonic()
        if fault == "killed":
            server.kill()
        else:
            server.freeze()  # long enough for all sessions to expire when it resumes
        shard.wait_until(lambda: "degraded: the coordinator" in status(shard, "/readyz")[1])
        assert status(shard, "/readyz")[0] == 200
        seen = status(shard, "/status")[1]
        assert (seen["coordinator"]["kind"], seen["coordinator"]["state"]) == (
            "zookeeper",
            "suspended",
        )
        steps = steps_of(training)
        training.wait_until(lambda: steps_of(training) > steps + 100)
        training.wait_until(lambda: time.monotonic() - began > seconds, 2 * seconds)
        server.thaw()
        server.start()
        server.wait()
        names = ["shard", "worker-1", "worker-2"]
        shard.wait_until(lambda: only_lacks_a_second_shard(shard))
        shard.wait_until(
            lambda: names == [one for one in status(shard, "/status")[1]["members"] if one in names]
        )
        shard.wait_until(lambda: leader(shard) in names)
        back = steps_of(training)
        training.wait_until(lambda: steps_of(training) > back + 100)
        training.signal(signal.SIGTERM)
        _, result = training.finish()
    assert result["status"] == "stopped"
    assert result["repeated_examples"] == 0
