"""Tables survive a restart of the process of the embedded coordinator."""

from __future__ import annotations

import signal
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.checkpoint.storage.identity import init_storage
from tests.harness.command import run_in_process
from tests.harness.process import Running
from tests.harness.standalone import members, status
from tests.harness.zookeeper.server import free_ports

pytestmark = pytest.mark.usefixtures("no_orphans")

ONES = np.ones(1000, np.float32)


class Site:
    """Starts the peers of a cluster whose coordinator has a fixed address."""

    def __init__(self, directory: Path, stack: ExitStack, *settings: str) -> None:
        self._directory = directory
        self._stack = stack
        self._options = [f"--set={setting}" for setting in ("device.select=numpy", *settings)]
        self.address, self.shard_address = (f"127.0.0.1:{port}" for port in free_ports(2))

    def coordinator(self, *options: str) -> Running:
        return self._start("--embedded", "--listen", self.address, *options)

    def shard(self, *options: str) -> Running:
        return self._start("--join", self.address, "--listen", self.shard_address, *options)

    def _start(self, *options: str) -> Running:
        # Each peer has a state directory of its own, and none is that of another test.
        state = str(self._directory / options[0].lstrip("-"))
        arguments = "start", *options, *self._options
        running = Running("paramserver", *arguments, cwd=self._directory, XDG_STATE_HOME=state)
        self._stack.enter_context(running).wait_until(lambda: "listening on" in running.stderr)
        return running


def stop(running: Running, number: signal.Signals) -> None:
    running.signal(number)
    assert running.process.wait(60) == -number, running.stderr


def test_shards_on_loopback_keep_their_tables_without_any_setting(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        first = site.coordinator()
        shard = site.shard()
        sgd = paramserver.Optimizer(learning_rate=1.0)
        with paramserver.connect_sync(site.address, timeout=60) as client:
            client.create_table("t", 0 * ONES, optimizer=sgd).push(-9 * ONES)
        assert f"tables are kept in {tmp_path}/embedded/paramserver/storage/" in shard.stderr
        stop(first, signal.SIGTERM)
        stop(shard, signal.SIGTERM)  # which has the last replica
        site.coordinator()
        with paramserver.connect_sync(site.address, timeout=60) as client:
            assert client.create_table("t", 0 * ONES, optimizer=sgd, exist_ok=True).pull()[0] == 9
        train = "train", "digits", "--detach", "--join", site.address
        detaching = run_in_process("paramserver", *train, cwd=tmp_path)
        assert "has cluster.storage" in detaching.stderr, "the folder takes no detached runs"
    assert "only in memory" not in caplog.text


@pytest.mark.long  # test_late_shards_keep_their_table simulates this
def test_shard_that_returns_late_keeps_its_table_beside_a_new_one(tmp_path: Path) -> None:
    with ExitStack() as stack:
        site = Site(tmp_path, stack, "cluster.recovery_timeout=3", "cluster.storage=:memory:")
        first = site.coordinator("--roles", "none")
        shard = site.shard()
        with paramserver.connect_sync(site.address, timeout=60) as client:
            client.create_table("old", ONES)
        cluster_id = status(first, "/status")[1]["cluster_id"]
        shard.signal(signal.SIGSTOP)
        stop(first, signal.SIGKILL)
        second = site.coordinator()
        with paramserver.connect_sync(site.address, timeout=60) as client:
            client.create_table("new", 2 * ONES)
            shard.signal(signal.SIGCONT)
            second.wait_until(lambda: "old" in status(second, "/status")[1]["map"]["tables"])
            assert [client.open_table(name).pull()[0] for name in ("old", "new")] == [1, 2]
        assert len(members(second)) == 2
        assert status(second, "/status")[1]["cluster_id"] == cluster_id


def test_secret_that_is_replaced_peer_by_peer_loses_no_push(tmp_path: Path) -> None:
    old = tmp_path / "old"
    new = tmp_path / "new"
    for path, content in ((old, "5a" * 32), (new, "7b" * 32)):
        path.write_text(content)
        path.chmod(0o600)
    init_storage(tmp_path / "storage")
    with ExitStack() as stack:
        site = Site(tmp_path, stack, "cluster.storage=storage", "cluster.restore_delay=0")
        first = site.coordinator(f"--secret-file={old}")
        shard = site.shard(f"--secret-file={old}")
        with paramserver.connect_sync(site.shard_address, secret_file=old, timeout=60) as client:
            sgd = paramserver.Optimizer(learning_rate=1.0)
            table = client.create_table("t", 0 * ONES, optimizer=sgd)
            table.checkpoint()
            stop(first, signal.SIGTERM)
            second = site.coordinator(f"--secret-file={new}")
            second.wait_until(lambda: f"{site.shard_address}, because it may" in second.stderr)
            table.push(-9 * ONES)
        stop(shard, signal.SIGTERM)
        with paramserver.connect_sync(site.address, secret_file=new, timeout=60) as client:
            assert client.open_table("t").pull()[0] == 9
