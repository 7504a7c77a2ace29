"""Retries while a table's slices move, its peers fail, or it is dropped."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import PeerId
from paramserver.client.routing import Router
from paramserver.client.table import TableClient
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import SliceBlock, TableEntry
from paramserver.cluster.map_view import RemoteMap
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.errors import (
    DeadlineExceeded,
    Moved,
    NotReady,
    StaleSequence,
    UnknownTable,
    WrongAttempt,
)
from paramserver.rpc.pool import ConnectionPool
from paramserver.shard.messages import Push, PushReply
from tests.harness.fake_peers import FakePeer, fake_peers, open_map_client
from tests.harness.virtual_time import takes
from tests.harness.wire import both_loops, in_virtual_time

SIZE = 16 * 1024
SLICES = 16
ME = PeerId("me", 1)


def cluster_map(revision: int, *peers: FakePeer, attempt: int = 1) -> ClusterMap:
    """Return a map whose table "t" is spread over peers."""
    share = SLICES // len(peers)
    blocks = tuple(SliceBlock(share, (place,), revision) for place in range(len(peers)))
    entry = TableEntry(
        spec=TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES), attempt=attempt, blocks=blocks
    )
    members = tuple(peer.member for peer in peers)
    return ClusterMap(revision=revision, members=members, tables={"t": entry})


def applied(message: Push) -> PushReply:
    return PushReply(committed=True, duplicates=0, staleness=0, slices=len(message.slices))


def table(pool: ConnectionPool, maps: RemoteMap, timeout: float) -> TableClient:
    return TableClient(Router(pool, maps, "t", 1, timeout=timeout), ME)


@pytest.mark.parametrize("rejection", [Moved("it is elsewhere"), WrongAttempt("it is another")])
@both_loops
async def test_retry_follows_moved_slices_with_the_same_sequence_number(
    rejection: Exception,
) -> None:
    async with fake_peers(2) as (old, new), open_map_client(old.address) as (pool, maps):
        old.map = cluster_map(1, old)
        await maps.refresh(2.0)

        def move(message: Any) -> Any:
            old.map = new.map = cluster_map(2, new, old)
            old.reply = applied
            raise rejection

        old.reply = move
        new.reply = applied
        result = await table(pool, maps, 2.0).push(np.ones(SIZE, np.float32))
        assert result.slices == SLICES
        first, second, third = old.requests + new.requests
        assert {one.sequence for one in (first, second, third)} == {0}
        assert [one[:2] for one in third.slices] == [(index, 2) for index in range(8)]
        assert [one[:2] for one in second.slices] == [(index, 2) for index in range(8, 16)]


@both_loops
async def test_retry_after_regrouping_keeps_its_ticket() -> None:
    async with fake_peers(2) as (old, new), open_map_client(old.address) as (pool, maps):
        old.map = cluster_map(1, old)
        await maps.refresh(2.0)

        def work(message: Push) -> PushReply:
            old.map = new.map = cluster_map(2, new, old)
            old.reply = forget
            return replace(applied(message), committed=False)

        def forget(message: Push) -> PushReply:
            raise StaleSequence("this worker was forgotten", forgotten=True, ticket=9)

        old.reply = work
        new.reply = applied
        with pytest.raises(StaleSequence):
            await table(pool, maps, 2.0).push(np.ones(SIZE, np.float32))
        assert [one.ticket for one in old.requests] == [0, 0]


@in_virtual_time
async def test_dropped_table_fails_immediately() -> None:
    async with fake_peers(1) as (peer,), open_map_client(peer.address) as (pool, maps):
        peer.map = cluster_map(1, peer)
        await maps.refresh(2.0)

        def drop(message: Any) -> Any:
            peer.map = later.pop()
            raise UnknownTable("no slice of table 't' is held here")

        peer.reply = drop
        later = [cluster_map(3, peer, attempt=3), ClusterMap(revision=2)]
        for text in ("no table 't' in the cluster; existing tables: none", "dropped and recreated"):
            with takes(less_than=1.0), pytest.raises(UnknownTable, match=text):
                await table(pool, maps, 60.0).push(np.ones(SIZE, np.float32))
            maps.view.map = cluster_map(2, peer)


@in_virtual_time
async def test_timeout_names_a_peer_that_lost_its_slices() -> None:
    async with fake_peers(1) as (peer,), open_map_client(peer.address) as (pool, maps):
        peer.map = cluster_map(1, peer)
        await maps.refresh(2.0)

        def reject(message: Any) -> Any:
            raise UnknownTable("no slice of table 't' is held here")

        peer.reply = reject
        with (
            takes(at_least=0.2, less_than=0.5),
            pytest.raises(DeadlineExceeded, match=f"peer at {peer.address} .*been restarted"),
        ):
            await table(pool, maps, 0.4).pull()
        assert len(peer.requests) > 1


@in_virtual_time
async def test_wait_for_chain_version() -> None:
    async with fake_peers(1) as (peer,), open_map_client(peer.address) as (pool, maps):
        peer.map = cluster_map(1, peer)
        await maps.refresh(2.0)
        reader = table(pool, maps, 0.3).router
        await reader.wait_for_chain_version(1)
        with pytest.raises(NotReady, match="new primaries"):
            await reader.wait_for_chain_version(2)
        peer.map = cluster_map(2, peer)
        await reader.wait_for_chain_version(2)
        assert reader.entry.chain_version == 2
