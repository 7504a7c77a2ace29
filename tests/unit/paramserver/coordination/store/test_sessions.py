"""Store sessions: opening, closing, reconnecting, limits and error messages."""

import asyncio
from contextlib import AsyncExitStack
from itertools import pairwise

import pytest

from paramserver.coordination.coordinator import Coordinator
from paramserver.coordination.member_info import MemberInfo
from paramserver.coordination.store.embedded import EmbeddedStore, TreeHost
from paramserver.coordination.store.interface import SessionState, StoreLink
from paramserver.coordination.store.messages import (
    AwaitEvents,
    Caller,
    GetNode,
    OpenSession,
)
from paramserver.coordination.store.remote import open_remote
from paramserver.coordination.store.service import StoreService
from paramserver.coordination.store.session import CoordinationStore
from paramserver.errors import AuthenticationFailed, Unavailable, Unreachable, Unsupported
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.tcp.server import Server
from paramserver.rpc.wire.handshake import Identity
from tests.harness.coordination_clusters import Cluster, Faults, T, run_embedded
from tests.harness.virtual_time import takes
from tests.harness.wire import dispatching, in_virtual_time

SECRET = b"secret"
ME = Identity("test", "peer", 1, "peer")


def now() -> float:
    return asyncio.get_running_loop().time()


async def open_at(address: str, secret: bytes = SECRET, timeout: float = 2.0) -> CoordinationStore:
    network = TcpNetwork(ME, secret)
    return await open_remote(address, network, session_timeout=T, timeout=timeout, clock=now)


async def serve(service: StoreService, stack: AsyncExitStack, port: int = 0) -> Server:
    server = Server(Identity("test", "host", 1, "host"), SECRET, dispatching(service.handlers))
    await server.listen("127.0.0.1", port)
    stack.push_async_callback(server.close, 1.0)
    return server


@in_virtual_time
async def test_unreachable_host_is_named_in_the_error() -> None:
    with pytest.raises(Unavailable, match=r"coordinator at 127\.0\.0\.1:1 "):
        await open_at("127.0.0.1:1", timeout=0.2)


@in_virtual_time
async def test_wrong_secret_fails_without_retries() -> None:
    async with AsyncExitStack() as stack:
        server = await serve(TreeHost(now).service, stack)
        with takes(less_than=0.1), pytest.raises(AuthenticationFailed):
            await open_at(server.address, b"another", timeout=5.0)


@in_virtual_time
async def test_host_restart_is_detected_and_the_client_reconnects() -> None:
    async with AsyncExitStack() as stack:
        server = await serve(TreeHost(now).service, stack)
        address = server.address
        store = await open_at(address)
        coordinator = Coordinator(store, cluster="test")
        stack.push_async_callback(coordinator.close)
        running = asyncio.create_task(coordinator.run())
        info = MemberInfo(name="a", incarnation=1, address="a:1", roles=["worker"])
        await coordinator.members.register(info)
        assert await coordinator.members.changes.until(
            lambda: coordinator.members.current == {"a": info}, 5.0
        )
        session = store.session.id
        suspended = asyncio.Event()
        store.session.changes.subscribe(suspended.set)
        await server.close(1.0)
        async with asyncio.timeout(T / 3):
            await suspended.wait()
        assert store.session.state is SessionState.SUSPENDED
        empty = TreeHost(now)
        await serve(empty.service, stack, int(address.rpartition(":")[2]))
        assert await store.session.connected(5.0)
        other = await open_at(address)
        stack.push_async_callback(other.close)
        watcher = Coordinator(other, cluster="test")
        watching = asyncio.create_task(watcher.run(candidate=False))
        assert await watcher.members.changes.until(
            lambda: watcher.members.current == {"a": info}, 5.0
        )
        assert await watcher.election.changes.until(lambda: watcher.leader() is not None, 5.0)
        assert store.session.id != session
        for task in (running, watching):
            task.cancel()
        await asyncio.gather(running, watching, return_exceptions=True)


@in_virtual_time
async def test_embedded_store_connects_itself_and_serves_remote_clients() -> None:
    async with AsyncExitStack() as stack:
        hosted = EmbeddedStore(session_timeout=T, clock=now)
        stack.push_async_callback(hosted.close)
        handlers = hosted.service.handlers
        server = Server(
            Identity("test", "host", 1, "host"),
            SECRET,
            lambda request: handlers[type(request.message)](request),
        )
        address = await server.listen("127.0.0.1", 0)
        stack.push_async_callback(server.close, 1.0)
        host = Coordinator(hosted, cluster="test")
        stack.push_async_callback(host.close)
        guest = Coordinator(await open_at(address), cluster="test")
        stack.push_async_callback(guest.close)
        tasks = [
            asyncio.create_task(host.run(candidate=False)),
            asyncio.create_task(guest.run()),
        ]
        await host.members.register(MemberInfo(name="host", incarnation=1, address="h:1"))
        await guest.members.register(MemberInfo(name="guest", incarnation=1, address="g:1"))
        assert await host.members.changes.until(lambda: len(host.members.current) == 2, 5.0)
        assert await host.election.changes.until(lambda: host.leader() is not None, 5.0)
        leader = host.leader()
        assert leader is not None
        assert leader.name == "guest"
        await guest.close()
        assert await host.members.changes.until(lambda: len(host.members.current) == 1, T / 3)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_non_store_message_is_unsupported() -> None:
    service = TreeHost(now).service
    with pytest.raises(Unsupported):
        await service.answer(object())


@in_virtual_time
async def test_open_times_out() -> None:
    clock = asyncio.get_running_loop().time
    faults = Faults(TreeHost(clock).dial)
    faults.frozen = True
    store = CoordinationStore(faults.dial, "host:1", session_timeout=T, clock=clock)
    began = clock()
    with pytest.raises(Unavailable, match="host:1 after 3 s"):
        await store.open(3.0)
    assert clock() - began <= 3.1
    await store.close()


@in_virtual_time
async def test_open_reports_the_error_of_a_full_length_attempt() -> None:
    async def dial(seconds: float) -> StoreLink:
        if seconds < 0.9:
            await asyncio.sleep(seconds)
            raise Unreachable(f"no connection within {seconds:.1f} s")
        await asyncio.sleep(0.9)
        raise Unreachable("its certificate has expired")

    clock = asyncio.get_running_loop().time
    store = CoordinationStore(dial, "host:1", session_timeout=T, clock=clock)
    for seconds in (1.0, 3.0):
        with pytest.raises(Unavailable, match="its certificate has expired"):
            await store.open(seconds)
    await store.close()


@in_virtual_time
async def test_event_long_poll_ends_and_releases_resources() -> None:
    clock = asyncio.get_running_loop().time
    host = TreeHost(clock)
    service = host.service
    opened = await service.answer(OpenSession(session=0, timeout=60.0))
    caller = Caller(opened.session, opened.attachment)
    began = clock()
    answer = await service.answer(AwaitEvents(caller=caller, after=0, wait=2.0))
    assert answer.events == []
    assert clock() - began == pytest.approx(2.0)
    assert "0 waiters" in repr(host.tree.changes(opened.session))
    waiting = asyncio.ensure_future(service.answer(AwaitEvents(caller=caller, after=0, wait=20.0)))
    await asyncio.sleep(1.0)
    again = await service.answer(OpenSession(session=opened.session, timeout=60.0))
    with pytest.raises(Unavailable, match="another connection"):
        await waiting
    assert clock() - began == pytest.approx(3.0)
    with pytest.raises(Unavailable, match="another connection"):
        await service.answer(GetNode(caller=caller, path="/"))
    caller = Caller(again.session, again.attachment)
    assert (await service.answer(GetNode(caller=caller, path="/"))).data == b""


@in_virtual_time
async def test_backoff_grows_no_further_than_two_seconds() -> None:
    """After a one-minute outage, the client reconnects within two seconds plus one dial."""
    clock = asyncio.get_running_loop().time
    host = TreeHost(clock)
    ticking = asyncio.create_task(host.run())
    faults = Faults(host.dial)
    store = CoordinationStore(faults.dial, "host:1", session_timeout=T, clock=clock)
    await store.open(1.0)
    dials = []
    dial = faults.inner

    async def counted(seconds: float) -> StoreLink:
        dials.append(clock())
        raise Unreachable("away")

    faults.inner = counted
    faults.cut(refuse=False)
    await asyncio.sleep(60.0)
    assert 30 < len(dials) < 120
    assert max(b - a for a, b in pairwise(dials)) <= 2.0
    faults.inner = dial
    assert await store.session.connected(2.1)
    await store.close()
    ticking.cancel()
    await asyncio.gather(ticking, return_exceptions=True)


def test_cancelled_waiters_do_not_pile_up() -> None:
    async def scenario(cluster: Cluster) -> None:
        store = await cluster.store()
        for _ in range(100):
            store.watch("/a", "data").cancel()
            await asyncio.sleep(0)
        assert await store.children("/") == []
        (watch,) = store._watches._watches.values()
        assert not watch.futures

    run_embedded(scenario)
