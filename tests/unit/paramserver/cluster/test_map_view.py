"""`RemoteMap`: fetching the cluster map from failing, slow and stale peers."""

from __future__ import annotations

import asyncio

import pytest

from paramserver.base.timing import POLL_INTERVAL
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import LocalMap, MapPoller, MapView
from paramserver.errors import DeadlineExceeded, Unreachable
from tests.harness.fake_peers import fake_peers, open_map_client
from tests.harness.virtual_time import VirtualLoop, elapse, takes
from tests.harness.wire import Raw, in_virtual_time, raw_server


async def say_nothing(raw: Raw) -> None:
    await raw.rest()


@in_virtual_time
async def test_next_peer_is_tried_if_one_refuses_connections_or_is_silent() -> None:
    async with fake_peers(1) as (peer,), raw_server(say_nothing) as silent:
        peer.map = ClusterMap(revision=7)
        for other in ("127.0.0.1:1", silent):
            async with open_map_client(other, peer.address) as (_, maps):
                await maps.refresh(2.0)
                assert maps.view.map.revision == 7


@in_virtual_time
async def test_map_members_are_tried_once_the_seed_peer_is_gone() -> None:
    async with fake_peers(2) as (first, member), open_map_client(first.address) as (_, maps):
        first.map = ClusterMap(revision=1, members=(member.member,))
        await maps.refresh(2.0)
        member.map = ClusterMap(revision=2)
        await first.stop()
        await maps.refresh(2.0)
        assert maps.view.map.revision == 2


@in_virtual_time
async def test_peer_with_a_stale_map_is_skipped() -> None:
    async with (
        fake_peers(2) as (behind, ahead),
        open_map_client(behind.address, ahead.address) as (_, maps),
    ):
        behind.map = ClusterMap(revision=3)
        await maps.refresh(2.0)
        behind.map = ClusterMap(revision=2)
        assert not await maps.wait_for_newer(3, 0.1)
        ahead.map = ClusterMap(revision=4)
        assert await maps.wait_for_newer(3, 2.0)
        await maps.refresh(2.0)
        assert maps.view.map.revision == 4


@in_virtual_time
async def test_waiting_client_discovers_peers_only_once_a_known_one_is_gone() -> None:
    discoveries = 0

    async def discover() -> list[str]:
        nonlocal discoveries
        discoveries += 1
        return [new.address]

    async with (
        fake_peers(3) as (stale, old, new),
        open_map_client(stale.address, old.address, discover=discover) as (_, maps),
    ):
        assert not await maps.wait_for_newer(0, 3.0)
        assert discoveries == 0
        new.map = ClusterMap(revision=1)
        await old.stop()
        assert await maps.wait_for_newer(0, 3.0)


@in_virtual_time
async def test_waits_time_out_and_name_the_peer() -> None:
    async with raw_server(say_nothing) as silent, open_map_client(silent) as (_, maps):
        with takes(less_than=0.3):
            assert not await maps.wait_for_newer(0, 0.2)
        with takes(less_than=0.3), pytest.raises(DeadlineExceeded, match=silent):
            await maps.refresh(0.2)
    async with open_map_client("127.0.0.1:1", "127.0.0.1:2") as (_, maps):
        with pytest.raises(Unreachable, match="127.0.0.1:1"):
            await maps.refresh(0.2)
        assert not await maps.wait_for_newer(0, 0.1)


def test_map_is_polled_only_while_an_operation_is_slow() -> None:
    polls: list[float] = []

    class Source(LocalMap):
        def start_refresh(self) -> None:
            polls.append(asyncio.get_running_loop().time())

    async def operate() -> float:
        poller = MapPoller(Source(MapView()))
        for duration in (0.3,) * 9 + (2.5,):
            started = asyncio.get_running_loop().time()
            poller.start("operation")
            await elapse(duration * POLL_INTERVAL)
            poller.stop("operation")
        await elapse(10 * POLL_INTERVAL)
        return started

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        started = runner.run(operate())
    assert polls == pytest.approx([started + POLL_INTERVAL, started + 2 * POLL_INTERVAL])
