"""One connection between two simulated processes, and its two ends.

Messages are really encoded and decoded, bodies are copied, and errors cross as the wire's failures.
What real connections promise holds here too: what arrives does so in order, a connection that is silent
though an answer is due is given up, and only a connection that breaks loses messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from paramserver.base.waiting import Notifier
from paramserver.errors import (
    BadMessage,
    ConnectionLost,
    DeadlineExceeded,
    ParamserverError,
    Unreachable,
)
from paramserver.transport.incoming import IncomingRequests
from paramserver.transport.receive_budget import ReceiveBuffer
from paramserver.transport.requests import Buffer, Request, Response, byte_view, from_failure
from paramserver.transport.tcp.liveness import (
    CLIENT_IDLE_TICKS,
    SERVER_IDLE_TICKS,
    TICKS_PER_IDLE_TIMEOUT,
    Liveness,
    LivenessAction,
)
from paramserver.wire.handshake import Identity
from paramserver.wire.messages.handshake import Failure, Progress
from paramserver.wire.registry import RequestMessage, decode, encode, reply_kinds
from tests.harness.simulation.loop import Process

if TYPE_CHECKING:
    from tests.harness.simulation.network import Fabric, SimulatedListener

A = TypeVar("A")


class End:
    """One end of a link: what it sends arrives at ``other`` in order, unless the link breaks."""

    other: End

    def __init__(self, link: Link, process: Process, rest: int) -> None:
        self.link = link
        self.process = process
        self.held: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self.closed = False
        self.mute = False
        """True if nothing that it sends arrives any more."""
        self.why: Exception | None = None
        self.unread = False
        self.changes = Notifier()
        self._loop = link.fabric.loop
        self._arrives = self.body_arrives = 0.0
        self._heard = True
        self._liveness = Liveness()
        self._rest = rest
        self._rests = False
        self._timer: asyncio.TimerHandle | None = None

    def send(self, callback: Callable[..., None], *args: Any) -> None:
        """Have a callback of the other end called when this message arrives there."""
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
        self._arrives = max(self._arrives, sent + fabric.delay())
        if sent > self._loop.time():
            self.body_arrives = self._arrives
        self._loop.arrive(self._arrives, self.other.process, self.other.take, callback, *args)

    def take(self, callback: Callable[..., None], *args: Any) -> None:
        """Take a message, unless this end has closed."""
        if not self.closed:
            self._heard = True
            callback(*args)

    # Signs of life, as the sockets' connections have them

    def watch(self) -> None:
        """Look from now on if the other end is alive."""
        self._rests = False
        self._call_later(self.link.idle_timeout / TICKS_PER_IDLE_TIMEOUT)

    def _call_later(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._tick, context=self.process.context)

    def stir(self) -> None:
        """Look again after one tick: something goes on."""
        if self._rests:
            self.watch()

    def expects(self) -> bool:
        """Return True if an answer is due."""
        return False

    def answers(self) -> bool:
        """Return True if this end is about to answer."""
        return False

    def _tick(self) -> None:
        if self.closed:
            return
        heard, self._heard = self._heard or self._transfers(), False
        step = self._liveness.tick(
            received=heard, sent=True, reading=True, incomplete=False, expecting=self.expects()
        )
        self._rests = step is LivenessAction.IDLE
        self._call_later(
            self.link.idle_timeout / TICKS_PER_IDLE_TIMEOUT * (self._rest if self._rests else 1)
        )
        if step is LivenessAction.PING:
            self.send(self.other.say_alive)
        elif step is LivenessAction.READ_TIMEOUT:
            text = f"nothing came from {self.other.process.name}, not even an answer to a ping"
            why = ConnectionLost(text) if self.answers() else Unreachable(text)
            self.link.fabric.trace.add(
                self._loop.time(), f"{self.process.name} gives {self.other.process.name} up"
            )
            self.send(self.other.refused, why)
            self.stop(why)

    def _transfers(self) -> bool:
        """Return True if a body is on its way: a real connection shows signs of life meanwhile."""
        limited = self.link.fabric.bandwidth is not None
        return limited and max(self._arrives, self.other._arrives) > self._loop.time()

    def say_alive(self) -> None:
        """Answer a ping."""
        self.send(_nothing)

    def refused(self, why: ParamserverError) -> None:
        """Take the other end's reason to close."""
        self.unread = isinstance(why, Unreachable)
        self.stop(why)

    def stop(self, why: Exception | None) -> None:
        """Close this end now."""
        if self.closed:
            return
        self.closed, self.why = True, why
        if self._timer is not None:
            self._timer.cancel()
        self.end_all()
        self.link.fabric.links.pop(self.link, None) if self.other.closed else None
        self.changes.notify()

    def end_all(self) -> None:
        """End what was under way."""

    def add_close_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when this end closes; at once if it has closed already."""
        if self.closed:
            callback()
        else:
            self.changes.subscribe(callback)


def _nothing() -> None:
    """Be a sign of life."""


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
        self.client.other, self.server.other = self.server, self.client
        fabric.links[self] = None
        self.client.watch()
        self.server.watch()

    def sever(self) -> None:
        """Break: both ends see it, each in its own time."""
        loop = self.fabric.loop
        for end in (self.client, self.server):
            why = ConnectionLost("the link broke")
            loop.arrive(loop.time() + self.fabric.delay(), end.process, end.stop, why)
            end.held.clear()
            end.mute = True


@dataclass(slots=True)
class _Pending:
    future: asyncio.Future[Any]
    into: list[memoryview]
    on_interim: Callable[[object], None] | None
    kinds: tuple[int, ...]
    extend: Callable[[int], None]
    arrives: float = 0.0


class ClientEnd(End):
    """The end that asks: a `paramserver.transport.network.Channel`."""

    def __init__(self, link: Link, process: Process, remote: Identity) -> None:
        super().__init__(link, process, CLIENT_IDLE_TICKS)
        self.remote = remote
        self._pending: dict[int, _Pending] = {}
        self._number = 0

    def __repr__(self) -> str:
        return (
            f"<ClientEnd {self.process.name} to {self.remote.name}, {len(self._pending)} pending>"
        )

    def expects(self) -> bool:
        """Return True if an answer is due."""
        return bool(self._pending)

    async def request(
        self,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        into: Sequence[memoryview] | None = None,
        attempt: int = 0,
        on_interim: Callable[[object], None] | None = None,
        on_progress: Callable[[int], None] | None = None,
    ) -> A:
        """Send a request; see `paramserver.transport.network.Channel.request`."""
        if self.closed:
            raise self._lost()
        self.stir()
        self.link.bulk |= bool(body or into) and not message.control
        self._number = number = self._number + 1
        future = self._loop.create_future()
        alarm = self._loop.call_later(max(timeout, 0), self._late, number, message, timeout)

        def extend(size: int) -> None:
            nonlocal alarm
            alarm.cancel()
            alarm = self._loop.call_later(timeout, self._late, number, message, timeout)
            if on_progress is not None:
                on_progress(size)

        pending = self._pending[number] = _Pending(
            future,
            [*map(byte_view, into or ())],
            on_interim,
            reply_kinds(type(message)).final,
            extend,
        )
        kind, meta = encode(message)
        copied = b"".join(map(byte_view, body))
        try:
            self.send(self._server.receive, number, kind, meta, copied, attempt)
            pending.arrives = self.body_arrives
            answer: A = await future
            return answer
        finally:
            alarm.cancel()
            self._pending.pop(number, None)

    def _tick(self) -> None:
        """Extend the requests that wait for a body in transit, as real connections do."""
        super()._tick()
        now, other = self._loop.time(), self.other
        if not (self.closed or other.closed or other.process.frozen):
            for pending in self._pending.values():
                if max(pending.arrives, other.body_arrives) > now:
                    pending.extend(1)

    @property
    def _server(self) -> ServerEnd:
        assert isinstance(self.other, ServerEnd)
        return self.other

    def _late(self, number: int, message: object, timeout: float) -> None:
        pending = self._pending.get(number)
        if pending is not None and not pending.future.done():
            pending.future.set_exception(
                DeadlineExceeded(
                    f"no answer to {type(message).__name__} from {self.remote.name} after "
                    f"{timeout:.1f} s"
                )
            )

    def receive(self, number: int, kind: int, meta: bytes, body: bytes, interim: bool) -> None:
        """Take an answer."""
        pending = self._pending.get(number)
        if pending is None or pending.future.done():
            return
        message = decode(kind, meta)
        if isinstance(message, Progress):
            pending.extend(message.size)
        elif interim:
            if pending.on_interim is not None:
                pending.on_interim(message)
        elif isinstance(message, Failure):
            pending.future.set_exception(from_failure(message))
        elif kind not in pending.kinds or (body and len(body) != sum(map(len, pending.into))):
            self.stop(BadMessage(f"{type(message).__name__} is no answer to that"))
        else:
            start = 0
            for view in pending.into if body else ():
                view[:] = body[start : start + len(view)]
                start += len(view)
            pending.future.set_result(message)

    def end_all(self) -> None:
        """Fail every request under way."""
        for pending in self._pending.values():
            if not pending.future.done():
                pending.future.set_exception(self._lost())
                pending.future.exception()

    def _lost(self) -> ParamserverError:
        kind = Unreachable if self.unread else ConnectionLost
        return kind(f"the connection to {self.remote.name} ended before the answer: {self.why}")

    async def close(self) -> None:
        """Close the link."""
        if not self.closed:
            self.send(self.other.stop, None)
            self.stop(None)


class ServerEnd(End):
    """The end that answers: a `paramserver.transport.requests.Requester`."""

    def __init__(self, link: Link, listener: SimulatedListener, remote: Identity) -> None:
        super().__init__(link, listener.process, SERVER_IDLE_TICKS)
        self.remote = remote
        self._listener = listener
        self._quota = listener.budget.quota(_nothing)
        self._asked: dict[int, object] = {}
        self.incoming = IncomingRequests(self._loop, listener.handler, self._respond, _nothing)

    def __repr__(self) -> str:
        return f"<ServerEnd {self.process.name} for {self.remote.name}, {len(self.incoming)} asked>"

    def answers(self) -> bool:
        """Return True if this end is about to answer."""
        return len(self.incoming) > 0

    def receive(self, number: int, kind: int, meta: bytes, body: bytes, attempt: int) -> None:
        """Take a request, and have it answered."""
        self.stir()
        held: ReceiveBuffer | None = None
        if body:
            held = self._quota.acquire(len(body))
            assert held is not None, "a simulated peer has memory for every body"
            held.view[:] = body
        message = decode(kind, meta)
        fabric = self.link.fabric
        fabric.trace.add(
            self._loop.time(),
            f"{self.other.process.name} > {self.process.name} {type(message).__name__} {len(body)}",
        )
        self._asked[number] = message
        for foresee in tuple(fabric.foresee):
            foresee(message)
        self.incoming.dispatch(Request(self, message, held, number, attempt))

    def _respond(self, number: int, answer: Response) -> None:
        message = answer.message
        asked = self._asked.pop(number, None)
        fabric = self.link.fabric
        fabric.trace.add(
            self._loop.time(),
            f"{self.process.name} > {self.other.process.name} {type(message).__name__}",
        )
        fabric.look(self.other.process, self.process, asked, message)
        body = b"".join(map(byte_view, answer.body))
        if answer.on_sent is not None:
            answer.on_sent()
        if not self.closed:
            self.send(self._client.receive, number, *encode(message), body, False)

    @property
    def _client(self) -> ClientEnd:
        assert isinstance(self.other, ClientEnd)
        return self.other

    def send_interim(self, message: object, number: int) -> None:
        """Send an answer before the answer to request ``number``."""
        if not self.closed:
            self.send(self._client.receive, number, *encode(message), b"", True)

    def end_all(self) -> None:
        """Cancel every answer under way."""
        self.incoming.cancel()
