"""Requests to a table while its slices move, its peers fail, and others drop it."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import PeerId
from paramserver.client.table import TableClient
from paramserver.cluster.map import Block, ClusterMap, TableEntry
from paramserver.cluster.map_view import RemoteMap
from paramserver.errors import (
    DeadlineExceeded,
    Moved,
    NotReady,
    StaleSequence,
    UnknownTable,
    WrongAttempt,
)
from paramserver.spec.table import TableSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.shard import Push, PushReply
from tests.harness.handmade import HandmadePeer, asking, handmade
from tests.harness.wire import both_loops

SIZE = 16 * 1024
SLICES = 16
ME = PeerId("me", 1)


def placed(serial: int, *peers: HandmadePeer, attempt: int = 1) -> ClusterMap:
    """Return a map whose table "t" is spread over peers."""
    share = SLICES // len(peers)
    blocks = tuple(Block(share, (place,), serial) for place in range(len(peers)))
    entry = TableEntry(spec=TableSpec(size=SIZE), attempt=attempt, blocks=blocks)
    members = tuple(peer.member for peer in peers)
    return ClusterMap(serial=serial, members=members, tables={"t": entry})


def taken(message: Push) -> PushReply:
    return PushReply(committed=True, duplicates=0, staleness=0, slices=len(message.slices))


def table(pool: ConnectionPool, maps: RemoteMap, timeout: float) -> TableClient:
    return TableClient(pool, maps, "t", 1, ME, timeout=timeout)


@pytest.mark.parametrize("refusal", [Moved("it is elsewhere"), WrongAttempt("it is another")])
@both_loops
async def test_a_push_follows_slices_that_move_under_its_own_id(refusal: Exception) -> None:
    async with handmade(2) as (old, new), asking(old.address) as (pool, maps):
        old.map = placed(1, old)
        await maps.refresh(2.0)

        def move(message: Any) -> Any:
            old.map = new.map = placed(2, new, old)
            old.answer = taken
            raise refusal

        old.answer, new.answer = move, taken
        result = await table(pool, maps, 2.0).push(np.ones(SIZE, np.float32))
        assert result.slices == SLICES
        first, second, third = *old.asked, *new.asked
        assert {one.sequence for one in (first, second, third)} == {0}
        assert [one[:2] for one in third.slices] == [(index, 2) for index in range(8)]
        assert [one[:2] for one in second.slices] == [(index, 2) for index in range(8, 16)]


@both_loops
async def test_a_push_that_a_moved_slice_may_have_is_not_called_its_first() -> None:
    async with handmade(2) as (old, new), asking(old.address) as (pool, maps):
        old.map = placed(1, old)
        await maps.refresh(2.0)

        def work(message: Push) -> PushReply:
            old.map = new.map = placed(2, new, old)
            old.answer = forget
            return replace(taken(message), committed=False)

        def forget(message: Push) -> PushReply:
            raise StaleSequence("this worker was forgotten", forgotten=True)

        old.answer, new.answer = work, taken
        with pytest.raises(StaleSequence):
            await table(pool, maps, 2.0).push(np.ones(SIZE, np.float32))
        assert [one.first for one in old.asked] == [False, False]


@both_loops
async def test_a_dropped_table_is_told_of_at_once() -> None:
    async with handmade(1) as (peer,), asking(peer.address) as (pool, maps):
        peer.map = placed(1, peer)
        await maps.refresh(2.0)

        def drop(message: Any) -> Any:
            peer.map = later.pop()
            raise UnknownTable("no slice of table 't' is held here")

        peer.answer = drop
        later = [placed(3, peer, attempt=3), ClusterMap(serial=2)]
        began = time.monotonic()
        for text in ("no table 't' in the cluster; there are none", "dropped and made anew"):
            with pytest.raises(UnknownTable, match=text):
                await table(pool, maps, 60.0).push(np.ones(SIZE, np.float32))
            maps.view.map = placed(2, peer)
        assert time.monotonic() - began < 5


@both_loops
async def test_a_peer_that_does_not_know_its_slices_is_named_at_the_timeout() -> None:
    async with handmade(1) as (peer,), asking(peer.address) as (pool, maps):
        peer.map = placed(1, peer)
        await maps.refresh(2.0)

        def refuse(message: Any) -> Any:
            raise UnknownTable("no slice of table 't' is held here")

        peer.answer = refuse
        began = time.monotonic()
        with pytest.raises(DeadlineExceeded, match=f"peer at {peer.address} .*was restarted"):
            await table(pool, maps, 0.4).pull()
        assert 0.2 < time.monotonic() - began < 0.9
        assert len(peer.asked) > 1


async def test_a_reader_waits_for_the_chains_that_it_is_told_of() -> None:
    async with handmade(1) as (peer,), asking(peer.address) as (pool, maps):
        peer.map = placed(1, peer)
        await maps.refresh(2.0)
        reader = table(pool, maps, 0.3)
        await reader.wait_for_chain_version(1)
        with pytest.raises(NotReady, match="other primaries"):
            await reader.wait_for_chain_version(2)
        peer.map = placed(2, peer)
        await reader.wait_for_chain_version(2)
        assert reader.chain_version == 2
