"""Programs that use the client library: a shared table, and a durable one."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.errors import RolledBack, UserError
from tests.harness.durable import TIMEOUT, shards
from tests.harness.process import ROOT, environment
from tests.harness.shard_thread import shard_thread
from tests.harness.standalone import status

pytestmark = pytest.mark.usefixtures("no_orphans")


def test_two_processes_train_one_table(tmp_path: Path) -> None:
    with shard_thread() as shard:
        processes = [
            subprocess.Popen(
                [sys.executable, ROOT / "examples/numpy_gradients.py", shard.address],
                cwd=tmp_path,
                env=environment(PYTHONPATH=os.pathsep.join([str(ROOT), *sys.path])),
                stdout=subprocess.PIPE,
                text=True,
            )
            for _ in range(2)
        ]
        try:
            for process in processes:
                stdout, _ = process.communicate(timeout=90)
                assert process.returncode == 0
                (accuracy,) = re.findall(r"^accuracy (0\.\d+)$", stdout, re.MULTILINE)
                assert float(accuracy) > 0.85
        finally:
            for process in processes:
                process.kill()
                process.communicate()


def test_deltas_are_added_and_averaged() -> None:
    with shard_thread() as shard, paramserver.connect_sync(shard.address) as client:
        first = client.create_table("w", {"b": np.zeros(3)})
        second = client.open_table("w")
        with pytest.raises(UserError, match="pull table 'w' with this handle"):
            second.push_delta({"b": np.ones(3)})
        first.push_delta({"b": np.zeros(3)})
        for tables, expected in (([first], 4), ([second], 8), ([first, second], 14)):
            for table in tables:
                table.pull()
            for table, delta in zip(tables, (4.0, 8.0), strict=False):
                table.push_delta({"b": np.full(3, delta)})
            assert first.pull()["b"].tolist() == [expected] * 3
        adam = client.create_table(
            "adam", np.zeros(3), optimizer=paramserver.Optimizer(name="adam")
        )
        for table in (adam, client.create_table("bsp", np.zeros(3), microbatches=2)):
            with pytest.raises(UserError, match="takes no deltas"):
                table.push_delta(np.ones(3))


def test_client_notices_the_rollback_after_a_lost_slice(tmp_path: Path) -> None:
    settings = ("cluster.replicas=1", "cluster.checkpoint_interval=3600")
    with (
        shards(tmp_path, str(tmp_path / "storage"), 2, *settings) as cluster,
        paramserver.connect_sync(cluster.address, timeout=TIMEOUT) as client,
    ):
        first, second = cluster.processes
        first.wait_until(lambda: len(status(first, "/status")[1]["members"]) == 2)
        table = client.create_table("w", {"b": np.zeros(4096)}, min_slice_bytes=4096)
        table.push({"b": np.ones(4096)})
        table.checkpoint()
        saved = table.pull()["b"]
        table.push({"b": np.ones(4096)})
        second.signal(signal.SIGKILL)
        second.process.wait()
        for call in (table.pull, table.checkpoint):
            with pytest.raises(RolledBack, match="table 'w' was rolled back to"):
                call()
        np.testing.assert_array_equal(client.open_table("w").pull()["b"], saved)
        first.wait_until(lambda: "all replicas of some slices were lost" in first.stderr)
        client.drop_table("w")
    left = tmp_path.glob("storage/*/tables/**/*")
    assert [path.name for path in left if path.is_file()] == ["dropped"]
