"""Real shards join, are killed and are drained while a client pushes."""

from __future__ import annotations

import contextlib
import json
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.base.identity import PeerId
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.monitor.status.document import describe_tables
from tests.harness.process import Running, run

pytestmark = pytest.mark.usefixtures("no_orphans")

SLICES = 12
SIZE = 12 * 1024


def test_late_shards_get_their_share_and_drain_gives_it_back(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("a secret of the rebalancing test")
    (tmp_path / "secret").chmod(0o600)
    secret = ("--secret-file", "secret")
    with contextlib.ExitStack() as stack:

        def serve(name: str, *options: str) -> Running:
            arguments = ("start", "--name", name, "--set", "device.select=numpy", *secret, *options)
            return stack.enter_context(Running("paramserver", *arguments, cwd=tmp_path))

        first = serve("a", "--embedded")
        first.wait_until(lambda: "others join" in first.stderr)
        (address,) = re.findall(r"--join (\S+);", first.stderr)
        join = ("--join", address)

        def drain(*arguments: str) -> tuple[int, str, str]:
            done = run("paramserver", "drain", *arguments, *join, cwd=tmp_path)
            return done.returncode, done.stdout, done.stderr

        def shares() -> dict[str, tuple[int, int]]:
            peers = describe_tables(client.call(client._client.cluster_map()), {})["t"]["peers"]
            return {peer["name"]: (peer["slices"], peer["backups"]) for peer in peers}

        def holders() -> set[PeerId]:
            chains = client.call(client._client.cluster_map()).chains
            return {member.id for chain in chains for member in chain.members}

        client = paramserver.connect_sync(address, secret_file=tmp_path / "secret", timeout=30)
        table = stack.enter_context(client).create_table(
            "t",
            np.zeros(SIZE),
            optimizer=paramserver.Optimizer(name="sgd", learning_rate=1.0),
            min_slice_bytes=MIN_SLICE_BYTES,
        )
        assert drain("a", *secret) == (
            3,
            "",
            f"paramserver: cannot drain a: no other shard can take its {SLICES} slices; start one "
            "with `paramserver start`\n",
        )
        stop = threading.Event()

        def push() -> int:
            pushes = 0
            while not stop.wait(0.02):
                table.push(np.ones(SIZE, np.float32))
                pushes += 1
            return pushes

        pushing = stack.enter_context(ThreadPoolExecutor(1)).submit(push)
        stack.callback(stop.set)
        second = serve("b", *join)
        third = serve("c", *join)
        first.wait_until(lambda: shares() == dict.fromkeys("abc", (4, 4)))
        # The log merges changes that follow each other quickly, so a restart could vanish in the join.
        first.wait_until(lambda: "shard c" in first.stderr)
        (killed,) = (peer for peer in holders() if peer.name == "c")
        third.signal(signal.SIGKILL)
        serve("c", *join)
        first.wait_until(lambda: "c restarted" in first.stderr or "c left the" in first.stderr)
        first.wait_until(lambda: killed not in holders())  # or the shares could be the old ones
        first.wait_until(lambda: shares() == dict.fromkeys("abc", (4, 4)))

        assert drain("b")[0] == 3, "without the secret"
        assert drain("nobody", *secret)[0] == 2
        code, stdout, stderr = drain("b", "--json", *secret)
        result = json.loads(stdout)
        assert (code, result["slices"], result["safe_to_stop"]) == (0, 8, True)
        assert "draining b: it still has 8 slices" in stderr
        first.wait_until(lambda: shares() == dict.fromkeys("ac", (6, 6)))
        assert second.process.poll() is None
        second.signal(signal.SIGKILL)
        stop.set()
        pushes = pushing.result()  # a push may still be in flight
        np.testing.assert_array_equal(table.pull(), -pushes)
