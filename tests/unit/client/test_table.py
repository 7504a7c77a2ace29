"""A table's client and one shard, on virtual time."""

from __future__ import annotations

import asyncio
import weakref
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import PeerId
from paramserver.client.table import TableClient
from paramserver.cluster.map import Block, ClusterMap, Member, TableEntry
from paramserver.cluster.map_view import LocalMap, MapView
from paramserver.errors import DeadlineExceeded, UserError
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.shard import Pull, PullReply, PushReply, SliceVersion
from tests.harness.virtual_time import VirtualLoop, elapse

SIZE = 2048
HOLD = 2.5
"""Seconds that a shard may hold a microbatch whose step is open, until it says so."""


class Shard:
    """One shard, in place of the connections to it. Its steps never get their second microbatches."""

    async def request(
        self, address: str, message: Any, *_: object, timeout: float, **options: Any
    ) -> Any:
        if isinstance(message, Pull):
            return PullReply(
                True,
                [SliceVersion(chain_version, 3, 3 + at) for at, chain_version in message.slices],
            )
        options["on_interim"](None)
        await elapse(min(timeout, HOLD))
        if timeout < HOLD:
            raise DeadlineExceeded("no answer")
        return PushReply(committed=False, duplicates=0, staleness=0, slices=1)


def table(shard: Any) -> TableClient:
    """Return a client of a table whose two slices lie on one shard; its timeout is 3 s."""
    spec = TableSpec(size=SIZE, consistency="bsp", microbatches=2)
    view = MapView()
    view.map = ClusterMap(
        serial=1,
        members=(Member(name="shard", incarnation=1, address="shard:1"),),
        tables={"t": TableEntry(spec=spec, attempt=1, blocks=(Block(2, (0,), 1),))},
    )
    return TableClient(shard, LocalMap(view), "t", 1, PeerId("me", 1), timeout=3.0)


def test_the_weights_of_a_pull_are_free_once_the_program_drops_them() -> None:
    async def pull(client: TableClient) -> weakref.ref[Any]:
        weights = await client.pull()
        assert isinstance(weights.base, np.ndarray)
        return weakref.ref(weights.base)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(pull(table(Shard())))() is None


def test_a_microbatch_whose_step_stays_open_is_given_up_at_the_timeout() -> None:
    async def push() -> float:
        began = asyncio.get_running_loop().time()
        with pytest.raises(DeadlineExceeded, match="lacks other microbatches after 3 s"):
            await table(Shard()).push_microbatch(np.ones(SIZE), step=3, microbatch=0)
        return asyncio.get_running_loop().time() - began

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(push()) == pytest.approx(3.0, abs=0.1)


def test_a_worker_goes_on_with_the_first_step_that_has_not_closed_in_every_slice() -> None:
    client = table(Shard())
    with pytest.raises(UserError, match="pull table 't' first"):
        _ = client.step
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(client.pull())
    assert client.step == 3
