"""Transport test helpers: both event loops, test messages, and raw protocol endpoints."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from typing import Any

import pytest

from paramserver.errors import Unsupported
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Handler, Request, Response
from paramserver.rpc.tcp.connection import IDLE_TIMEOUT, Connection
from paramserver.rpc.tcp.dial import connect
from paramserver.rpc.tcp.server import Server
from paramserver.rpc.tcp.tls.credentials import load_credentials
from paramserver.rpc.wire.frames import (
    HEADER_SIZE,
    Flags,
    Header,
    Limits,
    compute_checksum,
    parse_header,
)
from paramserver.rpc.wire.handshake import (
    ClientHandshake,
    Identity,
    ServerHandshake,
    channel_binding,
)
from paramserver.rpc.wire.messages import Ping, Pong, Progress
from paramserver.rpc.wire.registry import RequestMessage, decode, encode, message
from tests.harness.virtual_time import VirtualLoop

SECRET = b"a secret of 32 bytes for the tests"
ME = Identity("north", "shard-1", 1)
YOU = Identity("north", "worker-1", 2, "client")
SECONDS = 30.0


def _loops() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    found: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": asyncio.new_event_loop}
    with contextlib.suppress(ImportError):
        import uvloop

        found["uvloop"] = uvloop.new_event_loop
    return found


LOOPS = _loops()


def both_loops(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test on asyncio and on uvloop; fail on leaked tasks or unhandled errors.

    The default tier uses the loop that peers prefer, and the system tier repeats the test on the other.
    """
    *others, preferred = LOOPS
    repeated = [pytest.param(name, marks=pytest.mark.system) for name in others]
    return _on_loops(test, [preferred, *repeated])


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Like `both_loops`, but run the test only on a `VirtualLoop`."""
    return _on_loops(test, ["virtual"])


def with_timers(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Like `both_loops`, for a test of the transport's timeouts.

    The default tier runs it in virtual time, which is asyncio's loop with another clock. The system
    tier runs it in real time on the peers' loop, because uvloop has timers of its own.
    """
    *_, preferred = LOOPS
    return _on_loops(test, ["virtual", pytest.param(preferred, marks=pytest.mark.system)])


def _on_loops(
    test: Callable[..., Coroutine[Any, Any, None]], names: list[Any]
) -> Callable[..., None]:
    @functools.wraps(test)
    def run(loop_name: str, **fixtures: Any) -> None:
        left: list[dict[str, Any]] = []

        async def guarded() -> None:
            loop = asyncio.get_running_loop()
            loop.set_exception_handler(lambda _, context: left.append(context))
            async with asyncio.timeout(3 * SECONDS):
                await test(**fixtures)
            me = asyncio.current_task()
            await until(lambda: asyncio.all_tasks() == {me})

        with asyncio.Runner(loop_factory={**LOOPS, "virtual": VirtualLoop}[loop_name]) as runner:
            runner.run(guarded())
        assert left == []

    signature = inspect.signature(test)
    name = inspect.Parameter("loop_name", inspect.Parameter.KEYWORD_ONLY)
    run.__signature__ = signature.replace(  # type: ignore[attr-defined]
        parameters=[*signature.parameters.values(), name]
    )
    del run.__wrapped__  # type: ignore[attr-defined]
    return pytest.mark.parametrize("loop_name", names)(run)


async def until(condition: Callable[[], bool], seconds: float = SECONDS) -> None:
    """Poll ``condition`` on every loop iteration; sleeping could miss a transient state."""
    # Virtual time advances only while all tasks sleep.
    interval = 0.01 if isinstance(asyncio.get_running_loop(), VirtualLoop) else 0
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(interval)


# Messages


@message(60001)
class Reply:
    """The reply to `Query`."""

    word: str
    size: int = 0


@message(60000)
class Query(RequestMessage[Reply]):
    """A request message for tests."""

    word: str


@message(60002)
class Unregistered:
    """A message without a handler."""


# Peers


@contextlib.asynccontextmanager
async def serving(
    handler: Handler,
    *,
    host: str = "127.0.0.1",
    identity: Identity = ME,
    secret: bytes = SECRET,
    budget: ReceiveBudget | None = None,
    **options: Any,
) -> AsyncIterator[Server]:
    """Run a server; on exit, check that it released all receive buffers."""
    budget = budget if budget is not None else ReceiveBudget()
    load_credentials(SECRET).contexts()  # the first call is slow, and some timeouts are short
    server = Server(identity, secret, handler, budget=budget, **options)
    await server.listen(host, 0)
    try:
        yield server
    finally:
        await server.close(5.0)
    assert server.connections == []
    await until(lambda: budget.held == 0)


@contextlib.asynccontextmanager
async def connected(
    address: str, *, identity: Identity = YOU, secret: bytes = SECRET, **options: Any
) -> AsyncIterator[Connection]:
    """Connect as a peer does."""
    connection = await connect(address, identity, secret, timeout=SECONDS, **options)
    try:
        yield connection
    finally:
        await connection.close()
        assert connection.ended.done()


def dispatching(handlers: Mapping[type, Handler]) -> Handler:
    """Return a handler that dispatches to ``handlers`` by message class."""

    def answer(request: Request[Any]) -> Response | Awaitable[Response]:
        handler = handlers.get(type(request.message))
        if handler is None:
            raise Unsupported(f"{type(request.message).__name__} is not served here")
        return handler(request)

    return answer


def reply_with_size(request: Request[Any]) -> Response:
    """Reply with the request's word and body length."""
    return Response(Reply(request.message.word, len(request.body)))


def echo(request: Request[Any]) -> Response:
    """Reply with the request's body."""
    sink = request.keep()
    return Response(
        Reply(request.message.word, len(request.body)), [request.body], on_sent=sink.release
    )


def frame(
    sent: Any,
    request: int = 0,
    flags: Flags = Flags.NONE,
    body: bytes = b"",
    *,
    damage: int = 0,
    announce: int | None = None,
) -> bytes:
    """Return a frame's bytes.

    ``damage`` is XORed into the checksum; ``announce`` overrides the declared body length.
    """
    return framed(*encode(sent), request, flags, body, damage=damage, announce=announce)


def framed(
    kind: int,
    meta: bytes,
    request: int = 0,
    flags: int = 0,
    body: bytes = b"",
    *,
    damage: int = 0,
    announce: int | None = None,
) -> bytes:
    """Return the bytes of a frame with arbitrary metadata."""
    covered = [memoryview(body)] if flags & Flags.CHECKED_BODY else []
    length = len(body) if announce is None else announce
    header = Header(
        kind, flags, request, 0, len(meta), length, compute_checksum(meta, covered) ^ damage
    )
    return header.serialize() + meta + body


class Raw:
    """A manually driven end of a connection, which reads only on demand.

    Its TLS is asyncio's, and so independent of the transport's own.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._tls = writer.get_extra_info("sslcontext") is not None

    def send(self, data: bytes) -> None:
        """Write bytes."""
        self.writer.write(data)

    async def read(self, *, keepalives: bool = False) -> tuple[Header, Any, bytes]:
        """Return the next frame's header, message and body; skip keep-alives unless ``keepalives``."""
        async with asyncio.timeout(SECONDS):
            while True:
                header = parse_header(await self.reader.readexactly(HEADER_SIZE), Limits())
                meta = await self.reader.readexactly(header.meta)
                message = decode(header.kind, meta)
                body = await self.reader.readexactly(header.body)
                if keepalives or not isinstance(message, Ping | Pong | Progress):
                    return header, message, body

    async def rest(self) -> bytes:
        """Read until EOF or a connection reset."""
        found = bytearray()
        async with asyncio.timeout(SECONDS):
            with contextlib.suppress(ConnectionError, ssl.SSLError):
                while data := await self.reader.read(1 << 20):
                    found += data
        return bytes(found)

    async def close(self) -> None:
        """Close."""
        if self._tls:
            self.writer.transport.abort()  # instead of waiting for the remote end's close_notify
        else:
            self.writer.close()
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            await self.writer.wait_closed()


@contextlib.asynccontextmanager
async def raw_client(
    address: str, *, handshake_first: bool = True, tls: bool = True
) -> AsyncIterator[Raw]:
    """Open a raw connection, and complete the handshake if ``handshake_first`` is True."""
    host, _, port = address.rpartition(":")
    context = load_credentials(SECRET).contexts().client if tls else None
    raw = Raw(*await asyncio.open_connection(host, int(port), limit=1 << 16, ssl=context))
    try:
        if handshake_first:
            handshake = ClientHandshake(YOU, SECRET, IDLE_TIMEOUT)
            certificate = raw.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            handshake.binding = channel_binding(certificate, unix=False)
            raw.send(frame(handshake.hello))
            while not handshake.done:
                answer = handshake.receive((await raw.read())[1])
                if answer is not None:
                    raw.send(frame(answer))
        yield raw
    finally:
        await raw.close()


@contextlib.asynccontextmanager
async def raw_server(
    serve: Callable[[Raw], Awaitable[None]], *, handshake_first: bool = True, tls: bool = True
) -> AsyncIterator[str]:
    """Serve raw connections with ``serve``; yield the address.

    Without ``tls``, the handshake is that of a cluster without a secret.
    """
    open_ones: set[Raw] = set()
    contexts = load_credentials(SECRET).contexts()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        raw = Raw(reader, writer)
        open_ones.add(raw)
        try:
            if handshake_first:
                handshake = ServerHandshake(ME, SECRET if tls else b"", IDLE_TIMEOUT)
                if tls:
                    handshake.binding = channel_binding(contexts.certificate, unix=False)
                while not handshake.done:
                    raw.send(frame(handshake.receive((await raw.read())[1])))
            await serve(raw)
        except ConnectionError, ssl.SSLError, asyncio.IncompleteReadError:
            pass
        finally:
            await raw.close()

    context = contexts.server if tls else None
    server = await asyncio.start_server(accept, "127.0.0.1", 0, limit=1 << 16, ssl=context)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for raw in open_ones:
            raw.writer.transport.abort()


def replies(*make: Callable[[int], bytes]) -> Callable[[Raw], Awaitable[None]]:
    """Return a raw server function that replies to request n with ``make[n](number)``."""

    async def serve(raw: Raw) -> None:
        for one in make:
            header, _, _ = await raw.read()
            raw.send(one(header.request))
        await raw.rest()

    return serve
