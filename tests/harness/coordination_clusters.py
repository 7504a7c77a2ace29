"""In-process clusters with fault injection, for the coordination conformance tests."""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any, Protocol

from paramserver.base.clock import Clock
from paramserver.coordination.coordinator import Coordinator
from paramserver.coordination.member_info import MemberInfo
from paramserver.coordination.records import Records
from paramserver.coordination.store.embedded import TreeHost
from paramserver.coordination.store.ensemble import EnsembleDialer, parse_address
from paramserver.coordination.store.interface import Delete, Dial, StoreLink
from paramserver.coordination.store.messages import (
    Caller,
    CloseSession,
    OpenSession,
    Transact,
)
from paramserver.coordination.store.session import CoordinationStore
from paramserver.errors import ConnectionLost, DeadlineExceeded, Unreachable
from tests.harness.faults.proxy import FaultProxy
from tests.harness.virtual_time import VirtualLoop

T = 1.0
"""The session timeout in tests, in seconds."""


class Faults:
    """Injects faults into one peer's links to the coordination store."""

    def __init__(self, dial: Dial) -> None:
        self.inner = dial
        self._ends: list[asyncio.Future[None]] = []
        self.refuses = False
        self.frozen = False
        self.loses: list[str] = []
        """The next write under each of these paths loses its reply and its link."""

    async def dial(self, seconds: float) -> StoreLink:
        if self.refuses:
            raise Unreachable("the test refuses connections")
        if self.frozen:
            await asyncio.wait([self.end()], timeout=seconds)
            raise Unreachable(f"no connection within {seconds:g} s")
        return FaultyLink(await self.inner(seconds), self)

    def cut(self, *, refuse: bool) -> None:
        """Break all open links; if ``refuse``, also refuse new connections."""
        self.refuses = refuse
        for end in self._ends:
            if not end.done():
                end.set_result(None)
        self._ends.clear()

    def end(self) -> asyncio.Future[None]:
        """Return a future that completes on the next `cut`."""
        end: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._ends.append(end)
        return end


class FaultyLink:
    def __init__(self, inner: StoreLink, faults: Faults) -> None:
        self._inner = inner
        self._faults = faults
        self._broken = faults.end()

    async def request(self, message: object, *, timeout: float) -> Any:
        if self._broken.done():
            raise ConnectionLost("the test has cut the link")
        if self._faults.frozen:
            await asyncio.wait([self._broken], timeout=timeout)
            raise DeadlineExceeded(f"no reply within {timeout:g} s")
        work = asyncio.ensure_future(self._inner.request(message, timeout=timeout))
        try:
            await asyncio.wait([work, self._broken], return_when=asyncio.FIRST_COMPLETED)
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)
        if self._broken.done():
            raise ConnectionLost("the test has cut the link")
        answer = work.result()
        for part in self._faults.loses if isinstance(message, Transact) else ():
            if any(part in op.path for op in message.ops):
                self._faults.loses.remove(part)
                self._faults.cut(refuse=self._faults.refuses)
                raise ConnectionLost(f"the test dropped the reply to a write under {part}")
        return answer

    async def close(self) -> None:
        if not self._broken.done():
            self._broken.set_result(None)
        await self._inner.close()


class ProxyFaults(FaultProxy):
    """Injects faults at the byte level, through a TCP proxy."""

    inner: Dial
    dial: Dial


AnyFaults = Faults | ProxyFaults


class Host(Protocol):
    """A store backend, with direct access that bypasses the peers."""

    async def faults(self) -> AnyFaults:
        """Return the fault injector for a new session."""

    def end(self, dial: Dial, session: int) -> None:
        """Expire a session synchronously, without yielding to the event loop."""

    def delete(self, path: str) -> None:
        """Delete a znode synchronously, without yielding to the event loop."""


class EmbeddedBackend:
    """The built-in znode tree."""

    def __init__(self, host: TreeHost, dial: Callable[[], Dial]) -> None:
        self._tree = host.tree
        self._dial = dial

    async def faults(self) -> Faults:
        return Faults(self._dial())

    def end(self, dial: Dial, session: int) -> None:
        self._tree.end(session)

    def delete(self, path: str) -> None:
        self._tree.multi(next(iter(self._tree.sessions)), [Delete(path, -1)])


class ZooKeeperBackend:
    """A private chroot in a real ZooKeeper, optionally with a fault proxy per session."""

    def __init__(self, servers: str, *, proxied: bool) -> None:
        self._servers = servers
        self._chroot = f"/test-{secrets.token_hex(4)}"
        self._proxied = proxied

    async def faults(self) -> AnyFaults:
        if not self._proxied:
            return Faults(self._ensemble(self._servers).dial)
        proxy = ProxyFaults(self._servers)
        proxy.inner = proxy.dial = self._ensemble(await proxy.start()).dial
        return proxy

    def _ensemble(self, servers: str) -> EnsembleDialer:
        return EnsembleDialer(parse_address(f"{servers}{self._chroot}"), session_timeout=T)

    def end(self, dial: Dial, session: int) -> None:
        async def close() -> None:
            other = self._ensemble(self._servers)
            other.record = replace(dial.__self__.record, zxid=0)  # type: ignore[attr-defined]
            link = await other.dial(5.0)
            await link.request(OpenSession(session=session, timeout=T), timeout=5.0)
            await link.request(CloseSession(caller=Caller(session, 0)), timeout=5.0)
            await link.close()

        _run_blocking(close)

    def delete(self, path: str) -> None:
        async def go() -> None:
            dial = self._ensemble(self._servers).dial
            store = CoordinationStore(dial, "the test", session_timeout=T, single=False)
            await store.open(5.0)
            await store.delete(path, -1)
            await store.close()

        _run_blocking(go)


def _run_blocking(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run ``work`` to completion in another thread, blocking this thread's event loop."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: asyncio.run(work())).result(10.0)


class Cluster:
    """A store backend and in-process peers, each with its own session."""

    def __init__(self, host: Host, clock: Clock, *, single: bool = True) -> None:
        self.clock = clock
        self._host = host
        self._single = single
        self._stack = AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        self.faults: dict[Any, Faults] = {}

    async def store(self) -> CoordinationStore:
        faults = await self._host.faults()
        store = CoordinationStore(
            faults.dial,
            "the test",
            session_timeout=T,
            clock=self.clock,
            single=self._single,
        )
        await store.open(5.0)
        self.faults[store] = faults
        if isinstance(faults, ProxyFaults):
            self._stack.push_async_callback(faults.close)
        self._stack.push_async_callback(store.close)
        return store

    async def peer(self, name: str, incarnation: int = 1, *, register: bool = True) -> Peer:
        store = await self.store()
        peer = Peer(store, self.faults[store], name, incarnation)
        self._tasks.append(peer.task)
        if register:
            await peer.register()
        return peer

    def expire(self, store: CoordinationStore) -> None:
        self._host.end(self.faults[store].inner, store.session.id)

    def delete(self, path: str) -> None:
        """Delete a znode directly, bypassing the peers."""
        self._host.delete(path)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._stack.aclose()


class Peer:
    """A peer that runs only its `Coordinator`."""

    def __init__(
        self, store: CoordinationStore, faults: AnyFaults, name: str, incarnation: int
    ) -> None:
        self.store = store
        self.faults = faults
        self.info = MemberInfo(
            name=name, incarnation=incarnation, address=f"{name}:1", roles=("shard",)
        )
        self.coordinator = Coordinator(store, cluster="test")
        self.members = self.coordinator.members
        self.election = self.coordinator.election
        self.task = asyncio.create_task(self.coordinator.run())

    async def register(self) -> None:
        await self.coordinator.members.register(self.info)

    async def sees(self, *names: str, seconds: float = 5.0) -> bool:
        return await self.members.changes.until(
            lambda: sorted(self.members.current) == sorted(names), seconds
        )

    async def leads(self, seconds: float = 5.0) -> bool:
        return await self.election.changes.until(lambda: self.election.leads, seconds)

    async def follows(self, name: str, seconds: float = 5.0) -> bool:
        def sees() -> bool:
            leader = self.election.leader
            return leader is not None and leader.name == name

        return await self.election.changes.until(sees, seconds)

    async def crash(self) -> None:
        """Stop without closing the session."""
        self.faults.cut(refuse=True)
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


Scenario = Callable[[Cluster], Awaitable[None]]


async def _run_in(cluster: Cluster, scenario: Scenario) -> None:
    try:
        await scenario(cluster)
    finally:
        await cluster.close()


async def _run(host: TreeHost, dial: Callable[[], Dial], clock: Clock, scenario: Scenario) -> None:
    ticking = asyncio.create_task(host.run())
    try:
        await _run_in(Cluster(EmbeddedBackend(host, dial), clock), scenario)
    finally:
        ticking.cancel()
        await asyncio.gather(ticking, return_exceptions=True)
    _assert_no_leaked_tasks()


def _assert_no_leaked_tasks() -> None:
    left = asyncio.all_tasks() - {asyncio.current_task()}
    assert not left, f"tasks were left behind: {left}"


def run_embedded(scenario: Scenario) -> None:
    """Run a scenario on the embedded backend, in virtual time."""

    async def main() -> None:
        clock = asyncio.get_running_loop().time
        host = TreeHost(clock)
        await _run(host, lambda: host.dial, clock, scenario)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


def run_remote(scenario: Scenario) -> None:
    """Run a scenario on the remote backend, with one socket per peer, in virtual time."""
    from paramserver.coordination.store.remote import dial
    from paramserver.rpc.tcp.network import TcpNetwork
    from paramserver.rpc.tcp.server import Server
    from paramserver.rpc.wire.handshake import Identity
    from tests.harness.wire import dispatching

    async def main() -> None:
        clock = asyncio.get_running_loop().time
        host = TreeHost(clock)
        secret = b"secret"
        server = Server(
            Identity("test", "host", 1, "host"), secret, dispatching(host.service.handlers)
        )
        address = await server.listen("127.0.0.1", 0)
        try:
            await _run(
                host,
                lambda: dial(address, TcpNetwork(Identity("test", "peer", 1, "peer"), secret)),
                clock,
                scenario,
            )
        finally:
            await server.close(1.0)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


def run_zookeeper(scenario: Scenario, servers: str, *, proxied: bool = False) -> None:
    """Run a scenario on a real ZooKeeper, in real time."""

    async def main() -> None:
        host = ZooKeeperBackend(servers, proxied=proxied)
        await _run_in(Cluster(host, time.monotonic, single=False), scenario)
        _assert_no_leaked_tasks()

    with asyncio.Runner() as runner:
        runner.run(main())


RUNNERS = {"embedded": run_embedded, "remote": run_remote}
"""Runners for the backends that are started fresh for each scenario."""


async def put_config(records: Records, run: str, config: dict[str, object]) -> int:
    """Store a run's configuration without a driver, replacing any other; return its version."""
    return await records.documents.put(records.layout.config(run), config)
