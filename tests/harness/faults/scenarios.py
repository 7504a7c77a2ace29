"""Faults between a client and ZooKeeper, and the behavior expected of the client.

Each scenario takes a `ScenarioContext` and raises `ScenarioFailed` if the client misbehaves. The
first line of its docstring is printed as its description.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from tests.harness.faults.clients import SESSION_TIMEOUT, FaultClient, SessionClient, force_close
from tests.harness.faults.proxy import FaultProxy

SCENARIO_TIMEOUT = 20.0
"""Seconds that a scenario may take before it counts as hanging."""
DETECTION_TIMEOUT = 1.0
OVERSIZED_BYTES = 1 << 21

ClientFactory = Callable[[str, Path | None], FaultClient]


class ScenarioFailed(Exception):
    """The client misbehaved."""


class ScenarioContext:
    """Creates clients of one implementation for a real server, each behind its own proxies."""

    def __init__(self, server: str, factory: ClientFactory, directory: Path) -> None:
        self._server = server
        self._factory = factory
        self._directory = directory
        self._chroot = f"/faults-{secrets.token_hex(4)}"
        self._clients: list[FaultClient] = []
        self._proxies: list[FaultProxy] = []

    def __repr__(self) -> str:
        return f"<ScenarioContext at {self._server}{self._chroot}>"

    async def client(
        self, proxies: int = 1, *, auth: bool = False
    ) -> tuple[FaultClient, list[FaultProxy]]:
        """Return a client that is not open yet, and its proxies."""
        created = [FaultProxy(self._server) for _ in range(proxies)]
        self._proxies += created
        address = ",".join([await proxy.start() for proxy in created])
        auth_file = self._directory / "auth"
        if auth and not auth_file.exists():
            auth_file.write_text("user:password\n")
            auth_file.chmod(0o600)
        client = self._factory(address + self._chroot, auth_file if auth else None)
        self._clients.append(client)
        return client, created

    async def open(self) -> tuple[FaultClient, FaultProxy]:
        """Return an open client, and its only proxy."""
        client, (proxy,) = await self.client()
        await client.open()
        return client, proxy

    async def other(self) -> FaultClient:
        """Return an open client without a proxy."""
        client = SessionClient(self._server + self._chroot)
        self._clients.append(client)
        await client.open()
        return client

    async def end(self) -> None:
        """Close all clients and proxies."""
        for proxy in self._proxies:
            proxy.refuses = proxy.frozen = False
        await asyncio.gather(*(force_close(client) for client in self._clients))
        for proxy in self._proxies:
            await proxy.close()


async def wait_for(condition: Callable[[], bool], seconds: float) -> bool:
    """Wait up to ``seconds`` for ``condition()``, and return its final value."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while not condition():
                await asyncio.sleep(0.01)
    return condition()


async def error_of(
    work: Awaitable[object], seconds: float, timeout_message: str
) -> Exception | None:
    """Await ``work`` and return the exception that it raised, or None.

    Raises:
        Broken: It took longer than ``seconds``; the message is ``timeout_message``.
    """
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            await work
    except Exception as error:
        if limit.expired():
            raise ScenarioFailed(timeout_message) from None
        return error
    return None


async def read_with_retry(client: FaultClient, path: str) -> None:
    """Retry reading ``path`` until it succeeds.

    Raises:
        Broken: No read succeeded within two session timeouts.
    """
    end = time.monotonic() + 2 * SESSION_TIMEOUT
    while time.monotonic() < end:
        error = await error_of(
            client.read(path), 2 * SESSION_TIMEOUT, f"no reply for {2 * SESSION_TIMEOUT:g} s"
        )
        if error is None:
            return
        await asyncio.sleep(0.05)
    raise ScenarioFailed(
        f"{type(error).__name__} for {2 * SESSION_TIMEOUT:g} s although the server is up"
    )


class LoopLagMonitor:
    """A context manager that measures the longest time for which the event loop is blocked."""

    def __init__(self) -> None:
        self.longest = 0.0
        self._task: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<LoopLagMonitor up to {self.longest:.3f} s>"

    async def __aenter__(self) -> LoopLagMonitor:
        self._task = asyncio.create_task(self._measure())
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._task is not None:
            await asyncio.sleep(0.05)
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _measure(self) -> None:
        while True:
            started = time.monotonic()
            await asyncio.sleep(0.01)
            self.longest = max(self.longest, time.monotonic() - started)


async def closed_socket(context: ScenarioContext) -> None:
    """The connection closes: the client notices immediately."""
    client, proxy = await context.open()
    proxy.cut(refuse=True)
    if not await wait_for(lambda: not client.connected, DETECTION_TIMEOUT):
        raise ScenarioFailed(
            f"still reported connected {DETECTION_TIMEOUT:g} s after the connection closed"
        )


async def lost_reply(context: ScenarioContext) -> None:
    """The reply to a write is lost: the client raises an error and does not repeat the write."""
    client, proxy = await context.open()
    proxy.loses.append("/job-")
    error = await error_of(client.create("/job-", sequential=True), 2 * SESSION_TIMEOUT, "hung")
    other = await context.other()
    made = sum(name.startswith("job-") for name in await other.names("/"))
    if made != 1 or error is None:
        raise ScenarioFailed(
            f"one create made {made} nodes and raised {'an' if error else 'no'} error"
        )


async def frozen_server(context: ScenarioContext) -> None:
    """One of two servers is frozen: the client always fails over to the other."""
    client, (frozen, healthy) = await context.client(proxies=2)
    frozen.frozen = True
    lost = f"did not find the healthy server within {2 * SESSION_TIMEOUT:g} s"
    await error_of(client.open(), 2 * SESSION_TIMEOUT, lost)
    for _ in range(3):
        healthy.cut(refuse=False)
        await wait_for(lambda: not client.connected, SESSION_TIMEOUT)
        if not await wait_for(lambda: client.connected, 2 * SESSION_TIMEOUT):
            raise ScenarioFailed(lost)


async def early_reset(context: ScenarioContext) -> None:
    """A connection is reset right after the handshake: the client reconnects."""
    client, proxy = await context.open()
    await client.create("/a")
    await client.watch_deletion("/a")
    proxy.resets = 1
    proxy.cut(refuse=False)
    if not await wait_for(lambda: proxy.resets == 0, 2 * SESSION_TIMEOUT):
        raise ScenarioFailed("did not reconnect")
    await read_with_retry(client, "/a")


async def watch_over_reconnect(context: ScenarioContext) -> None:
    """The client reconnects: a watch for a node's deletion still fires."""
    client, proxy = await context.open()
    await client.create("/a")
    gone = await client.watch_deletion("/a")
    proxy.cut(refuse=False)
    await wait_for(lambda: not client.connected, 2 * SESSION_TIMEOUT)
    await wait_for(lambda: client.connected, 2 * SESSION_TIMEOUT)
    other = await context.other()
    await asyncio.sleep(0.2)
    await other.delete("/a")
    error = await error_of(gone, 2 * DETECTION_TIMEOUT, "the deletion watch never fired")
    if error is not None:
        raise ScenarioFailed(f"{type(error).__name__} instead of the deletion event")


async def expiry(context: ScenarioContext) -> None:
    """The session expires: the client is notified before it continues with a new session."""
    client, proxy = await context.open()
    await client.create("/a")
    if not await proxy.expire():
        raise RuntimeError("the session could not be expired")
    proxy.refuses = False
    await wait_for(lambda: not client.connected, 2 * SESSION_TIMEOUT)
    await wait_for(lambda: client.connected, 2 * SESSION_TIMEOUT)
    await client.read("/a")
    if not client.expiries:
        raise ScenarioFailed("continued with another session, and reported nothing")


async def stopped_process(context: ScenarioContext) -> None:
    """The process is suspended beyond its session timeout: the client notices on resuming."""
    client, proxy = await context.open()
    await proxy.expire()
    time.sleep(SESSION_TIMEOUT + 1)  # noqa: ASYNC251
    await asyncio.sleep(0)
    if client.connected:
        raise ScenarioFailed("still reported connected after its session had expired")


async def close_while_suspended(context: ScenarioContext) -> None:
    """The client is closed while no server responds: it closes within 2 s."""
    client, proxy = await context.open()
    proxy.cut(refuse=True)
    await wait_for(lambda: not client.connected, 2 * SESSION_TIMEOUT)
    error = await error_of(client.close(), 2.0, "was still closing after 2 s")
    if error is not None:
        raise ScenarioFailed(f"raised {type(error).__name__}")


async def no_server(context: ScenarioContext) -> None:
    """There is no server: opening raises an error."""
    client, (proxy,) = await context.client()
    proxy.refuses = True
    error = await error_of(
        client.open(), 2 * SESSION_TIMEOUT, f"was still opening after {2 * SESSION_TIMEOUT:g} s"
    )
    if error is None:
        raise ScenarioFailed("opened without a server")


async def large_value(context: ScenarioContext) -> None:
    """A value is too large for ZooKeeper: the client raises an error and stays connected."""
    client, _ = await context.open()
    work = client.create("/large", bytes(OVERSIZED_BYTES))
    error = await error_of(work, SESSION_TIMEOUT, "hung")
    if error is None or not client.connected:
        raise ScenarioFailed("lost its connection")


async def truncated_reply(context: ScenarioContext) -> None:
    """A reply is truncated: the client retries or raises, without blocking the event loop."""
    client, proxy = await context.open()
    await client.create("/a", b"value")
    proxy.truncates = True
    async with LoopLagMonitor() as lag:
        await error_of(
            client.read("/a"),
            2 * SESSION_TIMEOUT,
            f"no reply and no error within {2 * SESSION_TIMEOUT:g} s",
        )
    await read_with_retry(client, "/a")
    if lag.longest > SESSION_TIMEOUT / 3:
        raise ScenarioFailed(f"blocked the event loop for {lag.longest:.1f} s")


async def version_in_chroot(context: ScenarioContext) -> None:
    """Another client changed a node after it was read: the node is not deleted."""
    client, _ = await context.open()
    await client.create("/a", b"one")
    await client.read("/a")
    await (await context.other()).write("/a", b"two")
    if await error_of(client.delete("/a"), SESSION_TIMEOUT, "hung") is None:
        raise ScenarioFailed("deleted a version that it had not read")


async def failed_transaction(context: ScenarioContext) -> None:
    """A transaction fails: the client raises an error."""
    client, _ = await context.open()
    await client.create("/a")
    if await error_of(client.create_if("/b", "/a", 7), SESSION_TIMEOUT, "hung") is None:
        raise ScenarioFailed("the transaction failed silently")


async def two_leaders(context: ScenarioContext) -> None:
    """The leader's session expires: there are never two leaders."""
    first, proxy = await context.open()
    second, _ = await context.open()
    await first.run_for_leader("a")
    await wait_for(lambda: first.is_leader, SESSION_TIMEOUT)
    await second.run_for_leader("b")
    await proxy.expire()
    proxy.refuses = False
    if not await wait_for(lambda: second.is_leader, 2 * SESSION_TIMEOUT):
        raise ScenarioFailed("no client became the leader")
    if first.is_leader:
        raise ScenarioFailed("two clients were leaders at once")


async def credentials_over_reconnect(context: ScenarioContext) -> None:
    """The client reconnects: it is still authorized to read its own nodes."""
    client, (proxy,) = await context.client(auth=True)
    await client.open()
    await client.create("/own")
    proxy.cut(refuse=False)
    await wait_for(lambda: not client.connected, 2 * SESSION_TIMEOUT)
    await wait_for(lambda: client.connected, 2 * SESSION_TIMEOUT)
    error = await error_of(client.read("/own"), 2 * SESSION_TIMEOUT, "hung")
    if error is not None:
        raise ScenarioFailed(f"cannot read its own node any more: {type(error).__name__}")


SCENARIOS = (
    closed_socket,
    lost_reply,
    frozen_server,
    early_reset,
    watch_over_reconnect,
    expiry,
    stopped_process,
    close_while_suspended,
    no_server,
    large_value,
    truncated_reply,
    version_in_chroot,
    failed_transaction,
    two_leaders,
    credentials_over_reconnect,
)


@contextlib.asynccontextmanager
async def open_context(
    server: str, factory: ClientFactory, directory: Path
) -> AsyncIterator[ScenarioContext]:
    """Yield a `ScenarioContext`, and close it on exit."""
    context = ScenarioContext(server, factory, directory)
    try:
        yield context
    finally:
        await context.end()


async def run_scenario(
    scenario: Callable[[ScenarioContext], Awaitable[None]],
    server: str,
    factory: ClientFactory,
    directory: Path,
) -> str | None:
    """Run a scenario; return the failure message, or None if the client passed."""
    async with open_context(server, factory, directory) as context:
        try:
            async with asyncio.timeout(SCENARIO_TIMEOUT):
                await scenario(context)
        except ScenarioFailed as error:
            return str(error)
        except TimeoutError:
            return f"hung for {SCENARIO_TIMEOUT:g} s"
    return None
