"""A simulated connection between two processes.

Messages are encoded and decoded, bodies are copied, and errors travel as `Failure` messages. The
guarantees match TCP connections: delivery is in order, an unresponsive connection times out while
a reply is pending, and messages are lost only if the connection breaks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from paramserver.base.waiting import Notifier
from paramserver.errors import (
    BadMessage,
    ConnectionLost,
    DeadlineExceeded,
    ParamserverError,
    Unreachable,
)
from paramserver.monitor.doctor.messages import BytesRequest
from paramserver.rpc.incoming import IncomingRequests
from paramserver.rpc.receive_budget import ReceiveBuffer
from paramserver.rpc.requests import Buffer, Request, Response, byte_view, from_failure
from paramserver.rpc.tcp.liveness import (
    CLIENT_IDLE_TICKS,
    SERVER_IDLE_TICKS,
    TICKS_PER_IDLE_TIMEOUT,
    Liveness,
    LivenessAction,
)
from paramserver.rpc.wire.handshake import Identity
from paramserver.rpc.wire.messages import Failure, Ping, Progress
from paramserver.rpc.wire.registry import RequestMessage, decode, encode, reply_kinds
from tests.harness.simulation.loop import Process

if TYPE_CHECKING:
    from tests.harness.simulation.network import Fabric, SimulatedListener


class End:
    """One endpoint of a link. Its messages reach ``other`` in order unless the link breaks."""

    other: End

    def __init__(self, link: Link, process: Process, idle_ticks: int) -> None:
        self.link = link
        self.process = process
        self.held: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self.closed = False
        self.mute = False
        """True if all messages from this endpoint are dropped."""
        self.error: Exception | None = None
        self.unread = False
        self.changes = Notifier()
        self._loop = link.fabric.loop
        self._arrives = self.body_arrives = 0.0
        self._received = True
        self._liveness = Liveness()
        self._idle_ticks = idle_ticks
        self._idle = False
        self._timer: asyncio.TimerHandle | None = None

    def send(self, callback: Callable[..., None], *args: Any) -> None:
        """Send a message, represented by a callback that runs at the other endpoint on arrival."""
        fabric = self.link.fabric
        if self.mute:
            return
        if (self.process.name, self.other.process.name) in fabric.silent:
            self.held.append((callback, args))
            return
        if fabric.lossy and self._loop.random.random() < fabric.lossy:
            fabric.trace.add(self._loop.time(), f"{self.process.name} loses a message")
            self.link.sever()
            return
        size = sum(len(arg) for arg in args if isinstance(arg, bytes))
        sent = fabric.sent(self.process, size if self.link.bulk else 0)
        sent = fabric.carry(self.process.name, self.other.process.name, size, sent)
        self._arrives = max(self._arrives, sent + fabric.delay())
        if sent > self._loop.time():
            self.body_arrives = self._arrives
        self._loop.arrive(self._arrives, self.other.process, self.other.deliver, callback, *args)

    def count(self, request: object, payload: int = 0) -> None:
        """Count a frame of ``request`` or its reply, with ``payload`` bytes after the header."""
        self.process.traffic.add(payload)
        self.link.fabric.traffic[type(request).__name__].add(payload)

    def deliver(self, callback: Callable[..., None], *args: Any) -> None:
        """Handle an incoming message, unless this endpoint is closed."""
        if not self.closed:
            self._received = True
            callback(*args)

    # Liveness checks, as on TCP connections

    def start_liveness_timer(self) -> None:
        """Start the liveness timer."""
        self._idle = False
        self._call_later(self.link.idle_timeout / TICKS_PER_IDLE_TIMEOUT)

    def _call_later(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._tick, context=self.process.context)

    def mark_active(self) -> None:
        """Restart the liveness timer if the connection was idle."""
        if self._idle:
            self.start_liveness_timer()

    def awaits_reply(self) -> bool:
        """Return True if this endpoint is waiting for a reply."""
        return False

    def owes_reply(self) -> bool:
        """Return True if this endpoint is handling a request."""
        return False

    def _tick(self) -> None:
        if self.closed:
            return
        received = self._received or self._is_transferring()
        self._received = False
        step = self._liveness.tick(
            received=received,
            sent=True,
            reading=True,
            incomplete=False,
            expecting=self.awaits_reply(),
        )
        self._idle = step is LivenessAction.IDLE
        self._call_later(
            self.link.idle_timeout
            / TICKS_PER_IDLE_TIMEOUT
            * (self._idle_ticks if self._idle else 1)
        )
        if step is LivenessAction.PING:
            self.count(Ping())
            self.send(self.other.pong)
        elif step is LivenessAction.READ_TIMEOUT:
            text = f"{self.other.process.name} did not respond to a ping"
            error = ConnectionLost(text) if self.owes_reply() else Unreachable(text)
            self.link.fabric.trace.add(
                self._loop.time(), f"{self.process.name} timed out on {self.other.process.name}"
            )
            self.send(self.other.on_remote_error, error)
            self.stop(error)

    def _is_transferring(self) -> bool:
        """Return True if a body is in transit, which counts as activity on a real connection."""
        limited = self.link.fabric.bandwidth is not None or bool(self.link.fabric.uplinks)
        return limited and max(self._arrives, self.other._arrives) > self._loop.time()

    def pong(self) -> None:
        """Reply to a ping."""
        self.count(Ping())
        self.send(_noop)

    def on_remote_error(self, error: ParamserverError) -> None:
        """Close this endpoint with the error that the other endpoint sent."""
        self.unread = isinstance(error, Unreachable)
        self.stop(error)

    def stop(self, error: Exception | None) -> None:
        """Close this end now."""
        if self.closed:
            return
        self.closed = True
        self.error = error
        if self._timer is not None:
            self._timer.cancel()
        self.abort_requests()
        self.link.fabric.links.pop(self.link, None) if self.other.closed else None
        self.changes.notify()

    def abort_requests(self) -> None:
        """Abort the requests in flight."""

    def add_close_callback(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call ``callback`` when this end closes; at once if it has closed already.

        Returns:
            A function that removes the callback.
        """
        if self.closed:
            callback()
            return lambda: None
        return self.changes.subscribe(callback)


def _noop() -> None:
    """Do nothing; serves as an empty message or callback."""


class Link:
    """One connection between two processes."""

    def __init__(
        self,
        fabric: Fabric,
        me: Identity,
        process: Process,
        listener: SimulatedListener,
        idle_timeout: float,
    ) -> None:
        self.fabric = fabric
        self.idle_timeout = idle_timeout
        self.bulk = False
        """True if the link carries tables. Only these are scaled down with the bandwidth."""
        self.client = ClientEnd(self, process, listener.identity)
        self.server = ServerEnd(self, listener, me)
        self.client.other = self.server
        self.server.other = self.client
        fabric.links[self] = None
        self.client.start_liveness_timer()
        self.server.start_liveness_timer()

    def sever(self) -> None:
        """Break the link; each endpoint notices after its own random delay."""
        loop = self.fabric.loop
        for end in (self.client, self.server):
            error = ConnectionLost("the link broke")
            loop.arrive(loop.time() + self.fabric.delay(), end.process, end.stop, error)
            end.held.clear()
            end.mute = True


@dataclass(slots=True)
class _Pending:
    future: asyncio.Future[Any]
    into: list[memoryview]
    kinds: tuple[int, ...]
    accepts_shorter_reply: bool
    extend: Callable[[int], None]
    arrives: float = 0.0


class ClientEnd(End):
    """The client endpoint: a `paramserver.rpc.network.Channel`."""

    def __init__(self, link: Link, process: Process, remote: Identity) -> None:
        super().__init__(link, process, CLIENT_IDLE_TICKS)
        self.remote = remote
        self._pending: dict[int, _Pending] = {}
        self._number = 0

    def __repr__(self) -> str:
        return (
            f"<ClientEnd {self.process.name} to {self.remote.name}, {len(self._pending)} pending>"
        )

    def awaits_reply(self) -> bool:
        """Return True if a request is pending."""
        return bool(self._pending)

    async def request[A](
        self,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        into: Sequence[memoryview] | None = None,
        attempt: int = 0,
        on_progress: Callable[[int], None] | None = None,
    ) -> A:
        """Send a request; see `paramserver.rpc.network.Channel.request`."""
        if self.closed:
            raise self._lost()
        self.mark_active()
        if not isinstance(message, BytesRequest):
            self.link.bulk |= bool(body or into) and not message.control
        self._number = number = self._number + 1
        future = self._loop.create_future()
        timer = self._loop.call_later(max(timeout, 0), self._on_timeout, number, message, timeout)

        def extend(size: int) -> None:
            nonlocal timer
            timer.cancel()
            timer = self._loop.call_later(timeout, self._on_timeout, number, message, timeout)
            if on_progress is not None:
                on_progress(size)

        pending = self._pending[number] = _Pending(
            future,
            [*map(byte_view, into or ())],
            reply_kinds(type(message)),
            message.accepts_shorter_reply,
            extend,
        )
        kind, meta = encode(message)
        copied = b"".join(map(byte_view, body))
        self.count(message, len(meta) + len(copied))
        try:
            self.send(self._server.receive, number, kind, meta, copied, attempt)
            pending.arrives = self.body_arrives
            reply: A = await future
            return reply
        finally:
            timer.cancel()
            self._pending.pop(number, None)

    def _tick(self) -> None:
        """Extend the requests that wait for a body in transit, as real connections do."""
        super()._tick()
        now = self._loop.time()
        other = self.other
        if not (self.closed or other.closed or other.process.frozen):
            for pending in self._pending.values():
                if max(pending.arrives, other.body_arrives) > now:
                    pending.extend(1)

    @property
    def _server(self) -> ServerEnd:
        assert isinstance(self.other, ServerEnd)
        return self.other

    def _on_timeout(self, number: int, message: object, timeout: float) -> None:
        pending = self._pending.get(number)
        if pending is not None and not pending.future.done():
            pending.future.set_exception(
                DeadlineExceeded(
                    f"no reply to {type(message).__name__} from {self.remote.name} after "
                    f"{timeout:.1f} s"
                )
            )

    def receive(self, number: int, kind: int, meta: bytes, body: bytes) -> None:
        """Handle a reply."""
        pending = self._pending.get(number)
        if pending is None or pending.future.done():
            return
        message = decode(kind, meta)
        if body and pending.accepts_shorter_reply:
            pending.into = [pending.into[0][: len(body)]]
        if isinstance(message, Progress):
            pending.extend(message.size)
        elif isinstance(message, Failure):
            pending.future.set_exception(from_failure(message))
        elif kind not in pending.kinds or (body and len(body) != sum(map(len, pending.into))):
            self.stop(BadMessage(f"unexpected reply {type(message).__name__}"))
        else:
            start = 0
            for view in pending.into if body else ():
                view[:] = body[start : start + len(view)]
                start += len(view)
            pending.future.set_result(message)

    def abort_requests(self) -> None:
        """Fail every pending request."""
        for pending in self._pending.values():
            if not pending.future.done():
                pending.future.set_exception(self._lost())
                pending.future.exception()

    def _lost(self) -> ParamserverError:
        kind = Unreachable if self.unread else ConnectionLost
        return kind(f"the connection to {self.remote.name} closed before the reply: {self.error}")

    async def close(self) -> None:
        """Close the link."""
        if not self.closed:
            self.send(self.other.stop, None)
            self.stop(None)


class ServerEnd(End):
    """The server endpoint: a `paramserver.rpc.requests.Requester`."""

    def __init__(self, link: Link, listener: SimulatedListener, remote: Identity) -> None:
        super().__init__(link, listener.process, SERVER_IDLE_TICKS)
        self.remote = remote
        self._listener = listener
        self._quota = listener.budget.quota(_noop)
        self._requests: dict[int, object] = {}
        self.incoming = IncomingRequests(self._loop, listener.handler, self._respond, _noop)

    def __repr__(self) -> str:
        return (
            f"<ServerEnd {self.process.name} for {self.remote.name}, {len(self.incoming)} active>"
        )

    def owes_reply(self) -> bool:
        """Return True if a request is being handled."""
        return len(self.incoming) > 0

    def receive(self, number: int, kind: int, meta: bytes, body: bytes, attempt: int) -> None:
        """Dispatch a request to the handler."""
        self.mark_active()
        held: ReceiveBuffer | None = None
        if body:
            held = self._quota.acquire(len(body))
            assert held is not None, "the receive budget is exhausted"
            held.view[:] = body
        message = decode(kind, meta)
        fabric = self.link.fabric
        fabric.trace.add(
            self._loop.time(),
            f"{self.other.process.name} > {self.process.name} {type(message).__name__} {len(body)}",
        )
        self._requests[number] = message
        for hook in tuple(fabric.request_hooks):
            hook(message)
        self.incoming.dispatch(Request(self, message, held, number, attempt))

    def _respond(self, number: int, reply: Response) -> None:
        message = reply.message
        request = self._requests.pop(number, None)
        fabric = self.link.fabric
        fabric.trace.add(
            self._loop.time(),
            f"{self.process.name} > {self.other.process.name} {type(message).__name__}",
        )
        fabric.on_reply(self.other.process, self.process, request, message)
        body = b"".join(map(byte_view, reply.body))
        if reply.on_sent is not None:
            reply.on_sent()
        if not self.closed:
            kind, meta = encode(message)
            self.count(request, len(meta) + len(body))
            self.send(self._client.receive, number, kind, meta, body)

    @property
    def _client(self) -> ClientEnd:
        assert isinstance(self.other, ClientEnd)
        return self.other

    @property
    def address(self) -> str:
        """Empty, because there is no socket."""
        return ""

    def send_progress(self, progress: Progress, number: int) -> None:
        """Report progress to request ``number``."""
        if not self.closed:
            kind, meta = encode(progress)
            self.count(self._requests.get(number), len(meta))
            self.send(self._client.receive, number, kind, meta, b"")

    def abort_requests(self) -> None:
        """Cancel all running request handlers."""
        self.incoming.cancel()
