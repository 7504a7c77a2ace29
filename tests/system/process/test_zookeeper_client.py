"""A client finds its cluster through a real ZooKeeper."""

from __future__ import annotations

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.errors import NotReady, Unreachable
from tests.harness.process import Running
from tests.harness.standalone import peer, peers, status

pytestmark = pytest.mark.usefixtures("no_orphans")


def wait_for_replicas(shard: Running, *names: str) -> None:
    """Wait until ``shard`` sees every slice of the table "w" on exactly the shards ``names``."""

    def is_done() -> bool:
        table = status(shard, "/status")[1]["map"]["tables"].get("w")
        holders = {one["name"] for one in table["peers"]} if table else set()
        return holders == set(names) and table["replicas"] == len(names)

    shard.wait_until(lambda: "listening on" in shard.stderr and is_done())


def has_logged(shard: Running, *parts: str) -> bool:
    """Return True if one line of a shard's log contains all ``parts``."""
    return any(all(part in line for part in parts) for line in shard.stderr.splitlines())


def test_exact_sums_survive_the_replacement_of_every_shard(tmp_path: Path, zookeeper: str) -> None:
    address = f"{zookeeper}/{tmp_path.name}"
    config = tmp_path / "cluster.toml"
    config.write_text(f'cluster.zookeeper.address = "{address}"')
    one = np.ones(4096)
    done = threading.Event()
    pushes = 0
    with ExitStack() as stack:
        shards = stack.enter_context(peers(tmp_path, address, "shard-1", "shard-2"))
        busy = stack.enter_context(paramserver.connect_sync(zookeeper=address, timeout=30))
        adder = paramserver.Optimizer(name="sgd", learning_rate=1.0)
        table = busy.create_table("w", 0 * one, optimizer=adder, min_slice_bytes=one.size)
        # These never see a cluster map that lists a new shard. One has a table open, and one has not.
        idle = stack.enter_context(paramserver.connect_sync(config=config, timeout=30))
        idle_table = idle.open_table("w")
        idle_table.pull()
        idle_table.push(-one)
        unused = stack.enter_context(paramserver.connect_sync(config=config, timeout=30))

        def push() -> None:
            nonlocal pushes
            while not done.wait(0.005):
                table.push(-one)
                pushes += 1

        pushing = stack.enter_context(ThreadPoolExecutor(1)).submit(push)
        stack.callback(done.set)
        wait_for_replicas(shards["shard-2"], *shards)
        for old, new in (("shard-1", "shard-3"), ("shard-2", "shard-4")):
            before = pushes
            shards.pop(old).signal(signal.SIGKILL)
            (survivor,) = shards
            shards[new] = stack.enter_context(peer(tmp_path, address, new))
            wait_for_replicas(shards[new], *shards)
            election = f"; {survivor} was elected leader"
            witness = shards[survivor]
            witness.wait_until(partial(has_logged, witness, f"{old} left the cluster", election))
            assert pushes > before
        done.set()
        pushing.result()

        idle_table.push(-one)
        for handle in (table, idle_table, unused.open_table("w")):
            np.testing.assert_array_equal(handle.pull(), (pushes + 2) * one)
        with pytest.raises(NotReady, match="there is no cluster 'other'"):
            paramserver.connect_sync(zookeeper=address, cluster="other", timeout=3.0)


def test_address_of_zookeeper_is_not_mistaken_for_a_dead_peer(zookeeper: str) -> None:
    with pytest.raises(Unreachable, match="zookeeper="):
        paramserver.connect_sync(zookeeper, timeout=3.0)
