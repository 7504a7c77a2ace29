"""The requests that a snapshot of a run sends to the scheduler and the shards."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.checkpoint.messages import EndCheckpoint, PinSlices, PinSlicesReply
from paramserver.checkpoint.runs.snapshots import RunSnapshots
from paramserver.client.routing import Router
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import SliceBlock, TableEntry
from paramserver.cluster.map_view import LocalMap, MapView
from paramserver.config.spec.run import TableRunSpec
from paramserver.coordination.member_info import Member
from paramserver.errors import NotReady
from paramserver.scheduler.messages import SnapshotAt
from tests.harness.runs import spec
from tests.harness.virtual_time import VirtualLoop, elapse, virtual_loop

HOUR = 3600.0
RUN = spec("bsp", microbatches=1)


def router_of(pool: Any, run: TableRunSpec) -> Router:
    """Return a router for a run whose slices are all on one shard, which ``pool`` stands in for."""
    view = MapView()
    blocks = (SliceBlock(run.table.slices, (0,), 1),)
    entry = TableEntry(spec=run.table, attempt=1, blocks=blocks)
    shard = Member(name="shard", incarnation=1, address="shard:1")
    view.map = ClusterMap(revision=1, members=(shard,), tables={run.table_name: entry})
    return Router(pool, LocalMap(view), run.table_name, 1, timeout=10.0)


async def test_snapshot_does_not_read_from_a_deposed_primary() -> None:
    """The driver may learn of a failover later than the workers whose pushes the state counts."""
    calls: list[object] = []

    class Pool:
        async def request(self, *_: Any, **__: Any) -> SnapshotAt:
            return SnapshotAt(step=None, state={}, chain_version=7)

    async def wait_for_chain_version(chain_version: int) -> None:
        calls.append(chain_version)

    async def pin(step: int | None, **_: Any) -> Any:
        calls.append("pin")
        return SimpleNamespace(versions=[(0, 0)])

    router: Any = SimpleNamespace(pool=Pool(), wait_for_chain_version=wait_for_chain_version)
    await RunSnapshots(spec("asp", microbatches=1), router, str).take(pin)
    assert calls == [7, "pin"]


class SlowCluster:
    """A scheduler that reaches step 5 after an hour, and a shard that may never reach it."""

    def __init__(self, *, shard_reaches_step: bool) -> None:
        self.shard_reaches_step = shard_reaches_step
        self.pinned: set[str] = set()
        self.snapshots = RunSnapshots(RUN, router_of(self, RUN), str)

    async def request(self, _address: str, message: object, **_: Any) -> object:
        if isinstance(message, EndCheckpoint):
            return self.pinned.remove(message.checkpoint)
        await elapse(5.0)
        reached = virtual_loop().time() > HOUR
        if not isinstance(message, PinSlices):
            return SnapshotAt(step=5, state={"step": 5} if reached else None)
        self.pinned.add(message.checkpoint)
        return PinSlicesReply([(5, 5) if reached and self.shard_reaches_step else (4, 4)])


def test_snapshot_waits_for_a_slow_step() -> None:
    async def scenario() -> None:
        cluster = SlowCluster(shard_reaches_step=True)
        async with cluster.snapshots.session() as pin:
            state, snapshot = await cluster.snapshots.take(pin)
            assert (state, snapshot.versions) == ({"step": 5}, [(5, 5)])
            assert cluster.pinned == {snapshot.id}
        assert not cluster.pinned

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())


def test_snapshot_fails_if_the_shards_never_reach_the_step() -> None:
    """The primary may die with the last step's microbatches when no worker is left to resend them."""

    async def scenario() -> None:
        cluster = SlowCluster(shard_reaches_step=False)
        with pytest.raises(NotReady, match="did not reach step 5"):
            async with cluster.snapshots.session() as pin:
                await cluster.snapshots._snapshot_at(5, pin)
        assert not cluster.pinned

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())
        assert HOUR < runner.get_loop().time() < HOUR + 3 * RUN.recovery_timeout
