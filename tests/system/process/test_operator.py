"""What peers log while other peers join and die, and when the coordinator is lost."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from tests.harness.command import error_line, run_in_process
from tests.harness.process import Running
from tests.harness.zookeeper.server import free_ports

pytestmark = pytest.mark.usefixtures("no_orphans")

TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d ")


def test_peer_logs_membership_changes_and_exits_without_coordinator(tmp_path: Path) -> None:
    quick = ("--set", "cluster.recovery_timeout=3", "--set", "device.select=numpy")
    with Running("paramserver", "start", "--embedded", *quick, cwd=tmp_path) as host:
        host.wait_until(lambda: "others join" in host.stderr)
        named = re.search(
            r"peer (\S+-shard-[0-9a-f]{6}) of cluster local .*\n.*--join (\S+);", host.stderr
        )
        assert named is not None
        name, address = named.groups()
        join = ("--join", address, *quick)
        with (
            Running("paramserver", "worker", *join, cwd=tmp_path) as worker,
            Running(
                "paramserver", "worker", "--name", "b", "--verbose", *join, cwd=tmp_path
            ) as other,
        ):
            worker.wait_until(lambda: "listening on" in worker.stderr)
            host.wait_until(lambda: "(3 peers)" in host.stderr)
            worker.wait_until(lambda: "(3 peers)" in worker.stderr)
            other.wait_until(lambda: " DEBUG paramserver." in other.stderr)
            os.kill(other.process.pid, signal.SIGKILL)
            worker.wait_until(lambda: "worker b left the cluster" in worker.stderr)
            os.kill(host.process.pid, signal.SIGKILL)
            assert worker.process.wait(60) == 75
            lines = worker.stderr.splitlines()
    assert re.fullmatch(r"peer \S+-worker-[0-9a-f]{6} of cluster local listening on .*", lines[0])
    logged = [TIME.sub("", line, count=1) for line in lines[1:]]
    assert [line for line in logged if line.startswith("in the") or "joined" in line]
    assert logged[-3:] == [
        f"worker b left the cluster (2 peers); the leader is {name}",
        f"the coordinator at {address} is unreachable: waiting for it",
        f"paramserver: the coordinator at {address} was unreachable for 3 s and no run is active: "
        "restart the peer that hosts it, then this peer",
    ]
    assert len(logged) <= 5, "no duplicate or debug messages"
    assert name in worker.stderr


def test_peer_reports_waiting_for_the_coordinator(tmp_path: Path) -> None:
    quick = ("--set", "cluster.timeout=0.5", "--set", "cluster.recovery_timeout=1")
    join = ("--join", "127.0.0.1:1", *quick, "--roles", "none")
    with Running("paramserver", "start", *join, cwd=tmp_path) as peer:
        assert peer.process.wait(60) == 3
        first, last = peer.stderr.splitlines()
    assert first == "waiting for the coordinator at 127.0.0.1:1, 1 s at most"
    assert last.startswith("paramserver: cannot reach the coordinator at 127.0.0.1:1 after 1 s")


def test_status_does_not_call_a_peer_without_a_coordinator_healthy(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = ("--join", "127.0.0.1:1", "--listen", address, "--roles", "none")
    with Running("paramserver", "start", *options, cwd=tmp_path) as peer:
        peer.wait_until(lambda: "waiting for the coordinator" in peer.stderr)
        done = run_in_process("paramserver", "status", "--join", address)
    assert "still waiting for its coordinator" in error_line(done, 3)
