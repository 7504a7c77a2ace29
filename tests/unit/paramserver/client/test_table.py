"""A `TableClient` and one fake shard, on virtual time."""

from __future__ import annotations

import asyncio
import weakref
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import PeerId
from paramserver.client.routing import Router
from paramserver.client.table import TableClient
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import SliceBlock, TableEntry
from paramserver.cluster.map_view import LocalMap, MapView
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member
from paramserver.errors import DeadlineExceeded, UserError
from paramserver.shard.messages import Pull, PullReply, PushSumsReply, SliceVersion
from tests.harness.virtual_time import VirtualLoop, elapse

SIZE = 2048
LONG_POLL = 2.5
"""Seconds that the shard waits for a step to complete before it replies."""


class Shard:
    """A fake connection pool to one shard, whose steps never get their second microbatch."""

    async def request(
        self, address: str, message: Any, *_: object, timeout: float, **options: Any
    ) -> Any:
        if isinstance(message, Pull):
            return PullReply(
                True, [SliceVersion(chain_version, 3, 3) for _, chain_version in message.slices]
            )
        await elapse(min(message.wait, LONG_POLL))
        return PushSumsReply(False, message.step, 0, message.wait, [], [], missing=(1,))


def table(shard: Any) -> TableClient:
    """Return a client with a timeout of 3 s, for a table with two slices on one shard."""
    spec = TableSpec(size=SIZE, consistency="bsp", microbatches=2, min_slice_bytes=MIN_SLICE_BYTES)
    view = MapView()
    view.map = ClusterMap(
        revision=1,
        members=(Member(name="shard", incarnation=1, address="shard:1"),),
        tables={"t": TableEntry(spec=spec, attempt=1, blocks=(SliceBlock(2, (0,), 1),))},
    )
    return TableClient(Router(shard, LocalMap(view), "t", 1, timeout=3.0), PeerId("me", 1))


def test_client_keeps_no_reference_to_pulled_weights() -> None:
    async def pull(client: TableClient) -> weakref.ref[Any]:
        weights = await client.pull()
        return weakref.ref(weights if weights.base is None else weights.base)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(pull(table(Shard())))() is None


def test_microbatch_of_an_incomplete_step_times_out() -> None:
    async def push() -> float:
        began = asyncio.get_running_loop().time()
        with pytest.raises(DeadlineExceeded, match="missing microbatch 1: .*examples=0"):
            await table(Shard()).push_microbatch(np.ones(SIZE), step=3, microbatch=0)
        return asyncio.get_running_loop().time() - began

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(push()) == pytest.approx(3.0, abs=0.1)


def test_step_is_that_of_the_last_pull() -> None:
    client = table(Shard())
    with pytest.raises(UserError, match="pull table 't' first"):
        _ = client.step
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(client.pull())
    assert client.step == 3
