"""`paramserver tables` lists the tables of a cluster and drops them."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import Optimizer
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from tests.harness.process import Running, run

pytestmark = pytest.mark.usefixtures("no_orphans")


async def create_tables(address: str) -> None:
    async with paramserver.connect(address) as client:
        await client.create_table("line", np.zeros(3, np.float32))
        adam = Optimizer(name="adam", learning_rate=0.001)
        await client.create_table(
            "net/encoder",
            np.zeros(100_000, np.float32),
            optimizer=adam,
            min_slice_bytes=MIN_SLICE_BYTES,
        )


async def test_tables_are_listed_and_dropped(tmp_path: Path) -> None:
    start = ("start", "--embedded", "--listen", "127.0.0.1:0", "--name", "shard")
    with Running("paramserver", *start, "--set", "device.select=numpy", cwd=tmp_path) as peer:
        peer.wait_until(lambda: "others join" in peer.stderr)
        (address,) = re.findall(r"--join ([\d.:]+)", peer.stderr)
        join = ("--join", address)
        await create_tables(address)
        listed = run("paramserver", "tables", *join, cwd=tmp_path)
        assert listed.stdout.splitlines() == [
            f"line         3 values        sgd   1 slice, 1 replica: 1 at shard ({address})",
            f"net/encoder  100,000 values  adam  16 slices, 1 replica: 16 at shard ({address})",
        ]
        tables = json.loads(run("paramserver", "tables", "--json", *join, cwd=tmp_path).stdout)
        assert tables["line"] == {
            "run": None,
            "size": 3,
            "elements": 3,
            "optimizer": "sgd",
            "rows": {},
            "slices": 1,
            "replicas": 1,
            "target_replicas": 2,
            "checkpoint_age": None,
            "peers": [{"name": "shard", "address": address, "slices": 1, "backups": 0}],
            "local_slices": 0,
            **dict.fromkeys(["updates", "step", "applied", "duplicate", "rejected"]),
            **dict.fromkeys(["staleness", "stopped"]),
        }
        dropped = run("paramserver", "tables", "drop", "line", *join, cwd=tmp_path)
        assert (dropped.returncode, dropped.stderr) == (0, "dropped table line\n")
        for words, text in [
            (("drop", "line"), "no table 'line' in the cluster; existing tables: net/encoder"),
            (("line",), "tables line: expected `tables` or `tables drop NAME`"),
        ]:
            wrong = run("paramserver", "tables", *join, *words, cwd=tmp_path)
            assert (wrong.returncode, wrong.stderr) == (2, f"paramserver: {text}\n")
