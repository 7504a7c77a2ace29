"""The requests that a snapshot of a run sends to the scheduler and the shards."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import PeerId
from paramserver.checkpoint.runs.checkpointer import Checkpointer, Snapshot
from paramserver.checkpoint.runs.snapshots import SnapshotClient, TableState
from paramserver.client.routing import Router
from paramserver.cluster.map import Block, ClusterMap, Member, TableEntry
from paramserver.cluster.map_view import LocalMap, MapView
from paramserver.config.spec.table import TableSpec
from paramserver.errors import NotReady
from paramserver.scheduler.messages import SnapshotAt
from paramserver.shard.messages import ReadSnapshot, ReadSnapshotReply, SnapshotVersion
from tests.harness.runs import spec
from tests.harness.virtual_time import VirtualLoop, elapse, virtual_loop

HOUR = 3600.0


def checkpointer(consistency: Any, pool: Any, client: Any) -> Checkpointer:
    run = spec(consistency, microbatches=1)
    return Checkpointer(run, pool, client, str, Path(), lambda *_: None, keep=1)


async def test_snapshot_does_not_read_from_a_deposed_primary() -> None:
    """The driver may learn of a failover later than the workers whose pushes the state counts."""
    calls: list[object] = []

    class Pool:
        async def request(self, *_: Any, **__: Any) -> SnapshotAt:
            return SnapshotAt(step=None, state={}, chain_version=7)

    class Client:
        router = property(lambda self: self)

        async def wait_for_chain_version(self, chain_version: int) -> None:
            calls.append(chain_version)

        async def snapshot(self, step: int | None, **_: Any) -> TableState:
            calls.append("snapshot")
            return TableState(np.zeros(10, np.float32), (), np.zeros((1, 2), np.int64))

    await checkpointer("asp", Pool(), Client()).take_snapshot()
    assert calls == [7, "snapshot"]


class SlowCluster:
    """A scheduler that reaches step 5 after an hour, and a shard that takes an hour to send it."""

    def __init__(self, *, shard_reaches_step: bool) -> None:
        self.shard_reaches_step = shard_reaches_step

    async def connection(self, *_: Any, **__: Any) -> SlowCluster:
        return self

    async def request(self, *arguments: Any, **_: Any) -> object:
        await elapse(1.0)
        reached = virtual_loop().time() > HOUR
        if not any(isinstance(argument, ReadSnapshot) for argument in arguments):
            return SnapshotAt(step=5, state={"step": 5} if reached else None)
        if not (reached and self.shard_reaches_step):
            return ReadSnapshotReply(False, [])
        await elapse(HOUR)
        return ReadSnapshotReply(True, [SnapshotVersion(5, 5)])

    def checkpointer(self: Any) -> Checkpointer:
        view = MapView()
        entry = TableEntry(spec=TableSpec(size=9), attempt=1, blocks=(Block(1, (0,), 1),))
        shard = Member(name="shard", incarnation=1, address="shard:1")
        view.map = ClusterMap(revision=1, members=(shard,), tables={"t": entry})
        client = SnapshotClient(Router(self, LocalMap(view), "t", 1, timeout=10.0), PeerId("me", 1))
        return checkpointer("bsp", self, client)


def test_snapshot_waits_for_a_slow_step_and_a_slow_transfer() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        checkpointer = SlowCluster(shard_reaches_step=True).checkpointer()
        snapshot = Snapshot(*runner.run(checkpointer._snapshot_at(5, checkpointer.client.snapshot)))
    assert snapshot.table.versions.tolist() == [[5, 5]]


def test_snapshot_fails_if_the_shards_never_reach_the_step() -> None:
    checkpointer = SlowCluster(shard_reaches_step=False).checkpointer()
    """The primary may die with the last step's microbatches when no worker is left to resend them."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        with pytest.raises(NotReady, match="did not reach step 5"):
            runner.run(checkpointer._snapshot_at(5, checkpointer.client.snapshot))
        assert HOUR < runner.get_loop().time() < HOUR + 3 * spec("bsp").recovery_timeout
