"""One connection: requests in both directions over one stream of frames.

The same class serves both ends. `paramserver.transport.tcp.pending` holds the requests that this end
made, `paramserver.transport.incoming` those that it answers; `paramserver.transport.tcp.liveness`
decides when the other end is given up.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import TypeVar

from paramserver.errors import (
    AuthenticationFailed,
    BadMessage,
    ConnectionLost,
    DeadlineExceeded,
    ParamserverError,
    Unreachable,
)
from paramserver.transport.incoming import IncomingRequests
from paramserver.transport.receive_budget import BodyProgress, ReceiveBudget, ReceiveShare
from paramserver.transport.requests import (
    Buffer,
    Handler,
    Request,
    Response,
    flat,
    from_failure,
    handshake_error,
)
from paramserver.transport.tcp.frame_stream import FrameStream
from paramserver.transport.tcp.liveness import (
    CLIENT_IDLE_TICKS,
    SERVER_IDLE_TICKS,
    idle_timeout_for,
)
from paramserver.transport.tcp.pending import PendingRequest, PendingRequests, RequesterMemory
from paramserver.transport.tcp.same_host import is_of_same_user, process_of
from paramserver.transport.tcp.shared_memory import (
    HAS_MEMORY,
    PLACE_SIZE,
    ShmReader,
    ShmRef,
    ShmWriter,
)
from paramserver.transport.tcp.sockets import unix_socket
from paramserver.wire.frames import Flags, FrameMac, Header, Limits
from paramserver.wire.handshake import ClientHandshake, Identity, ServerHandshake
from paramserver.wire.messages.handshake import (
    Failure,
    MemoryOpened,
    OfferMemory,
    Ping,
    Pong,
    Progress,
)
from paramserver.wire.receiver import BodySink, Frame
from paramserver.wire.registry import RequestMessage, decode

A = TypeVar("A")

MAX_UNSENT = 64 << 20
"""The most bytes of answers that may be unsent before no further request is taken."""
MAX_IN_FLIGHT = 256
"""The most requests of the other side that may be under way at once."""
HANDSHAKE_TIMEOUT = 5.0
IDLE_TIMEOUT = idle_timeout_for(10.0)
FLUSH_TIMEOUT = 0.25
"""The most seconds that the body of a cancelled request may take to leave."""
TRANSPORT_KINDS = 16
"""Messages of lower kinds are the transport's own."""

_NONE = int(Flags.NONE)
_REPLY = int(Flags.REPLY)
_INTERIM = int(Flags.INTERIM)
_SHARED_BODY = int(Flags.SHARED_BODY)


class Connection(FrameStream):
    """One end of a connection.

    ``handler`` answers the requests of the other end, and ``budget`` bounds their bodies. Without them
    the other end may make none. It has ``handshake_timeout`` seconds to prove that it holds the
    secret.
    """

    def __init__(
        self,
        handshake: ClientHandshake | ServerHandshake,
        limits: Limits,
        checksum: bool | None = None,
        *,
        handler: Handler | None = None,
        budget: ReceiveBudget | None = None,
        handshake_timeout: float = HANDSHAKE_TIMEOUT,
    ) -> None:
        super().__init__(limits, checksum)
        self._handshake = handshake
        self.connects = isinstance(handshake, ClientHandshake)
        self._handshake_timeout = handshake_timeout
        self._pending = PendingRequests(self._loop, self._late)
        self._incoming: IncomingRequests | None = None
        self._share: ReceiveShare | None = None
        if handler is not None and budget is not None:
            self._incoming = IncomingRequests(self._loop, handler, self._respond, self._answered)
            self._share = budget.share(self._wake)
        self._outbox: ShmWriter | None = None
        self._inbox: ShmReader | None = None
        self._refusal: ParamserverError | None = None
        self._unread = False
        self.opened: asyncio.Future[None] = self._loop.create_future()
        self.remote = Identity("", "", 0, "")

    def __repr__(self) -> str:
        state = "closed" if self.closed else f"{len(self._pending)} pending"
        return f"<Connection to {self.remote.name or 'an unknown peer'} at {self.address}, {state}>"

    # The handshake

    def _begin(self) -> None:
        if isinstance(self._handshake, ServerHandshake) and self._is_strange():
            self._refusal = AuthenticationFailed("peers of another user connect over TCP")
        if self._refusal is not None:
            self.refuse(self._refusal)
        if self.closed:
            self._leave()
            return
        self._call_later(self._handshake_timeout, self._handshake_late)
        if isinstance(self._handshake, ClientHandshake):
            self._send(self._handshake.hello, _NONE, 0)

    def _is_strange(self) -> bool:
        """Return True if a Unix socket connects a process of another user."""
        assert self._transport is not None
        with unix_socket(self._transport) as raw:
            return raw is not None and not is_of_same_user(raw)

    def _shake(self, frame: Frame) -> None:
        message = _decode_own(frame)
        if isinstance(message, Failure):
            self._abandon(handshake_error(message))
            return
        answer = self._handshake.receive(message)
        if answer is not None:
            self._send(answer, _NONE, 0)
        if self._handshake.done:
            assert self._handshake.remote is not None
            assert self._sender is not None
            self.remote = self._handshake.remote
            self._sender.seal = FrameMac(self._handshake.sending_key)
            self._receiver.seal = FrameMac(self._handshake.receiving_key)
            self._receiver.open(self._limits)
            self._watch(
                self._handshake.idle_timeout,
                CLIENT_IDLE_TICKS if self._incoming is None else SERVER_IDLE_TICKS,
            )
            self.opened.set_result(None)
            self._offer_memory()

    def _handshake_late(self) -> None:
        self.refuse(
            Unreachable(
                f"{self.address} did not finish the handshake in {self._handshake_timeout:g} s"
            )
        )

    def refuse(self, why: ParamserverError) -> None:
        """End a connection that is not wanted, and tell the other side why."""
        if self._transport is None:
            self._refusal = why
            return
        self._end_with(why)

    # Memory that both sides share

    def _offer_memory(self) -> None:
        """Offer memory for large bodies to a process of this machine."""
        assert self._transport is not None
        if not HAS_MEMORY:
            return
        with unix_socket(self._transport) as raw, contextlib.suppress(OSError):
            if raw is not None:
                self._outbox = ShmWriter()
                self._send(OfferMemory(self._outbox.descriptor), _NONE, 0)

    def _open_memory(self, descriptor: int) -> None:
        assert self._transport is not None
        with unix_socket(self._transport) as raw:
            if raw is not None:
                self._inbox = ShmReader.open(process_of(raw), descriptor)
        if self._inbox is not None:
            self._send(MemoryOpened(), _NONE, 0)

    def _use_memory(self) -> None:
        if self._sender is not None:
            self._sender.outbox = self._outbox

    def _find_body(self, frame: Frame) -> Frame:
        """Return a frame with its body, which lies in the other side's memory.

        Raises:
            BadMessage: no body lies there, or none of the length that is expected.
        """
        if self._inbox is None or frame.sink is None:
            raise BadMessage(f"a body in memory that was not opened: {frame.header}")
        body = self._inbox.body(frame.sink.views[0], self._limits.body)
        header = frame.header._replace(body=len(body.view))
        if not header.flags & _REPLY:
            return Frame(header, frame.meta, body)
        sink, start = self._pending.choose_sink(header, self.remote.name), 0
        if isinstance(sink, RequesterMemory):
            for view in sink.views:
                view[:] = body.view[start : start + len(view)]
                start += len(view)
        body.release()
        return Frame(header, frame.meta, sink)

    # Receiving

    def _choose_sink(self, header: Header) -> BodySink | None:
        if header.flags & _SHARED_BODY:
            if header.body != PLACE_SIZE:
                raise BadMessage(f"no place of a body: {header}")
            return ShmRef()
        if header.flags & _REPLY:
            return self._pending.choose_sink(header, self.remote.name)
        if self._share is None or header.request == 0:
            raise BadMessage(f"a body where none belongs: {header}")
        return self._share.take(header.body)

    @property
    def arrival(self) -> BodyProgress | None:
        """The body of a request that is on its way into memory; None if there is none."""
        header = self._receiver.arriving
        if header is None or not self._reading or header.flags & _REPLY:
            return None
        return BodyProgress(header.request, self._receiver.body_left, self.last_heard)

    def _report_progress(self, header: Header, size: int) -> None:
        if header.flags & _REPLY:
            self._pending.extend_for_download(header.request, size)
        else:
            self.send_interim(Progress(size, upload=True), header.request)

    def _wake(self) -> None:
        """Ask for memory again in the loop's next turn: there may be room for the body that waits."""
        self._loop.call_soon(self._take)

    def _receive(self, frame: Frame) -> None:
        header = frame.header
        if header.flags & _SHARED_BODY:
            frame = self._find_body(frame)
        if not self.opened.done():
            self._shake(frame)
        elif header.flags & _REPLY:
            self._pending.receive(frame, self.remote.name)
        elif header.request == 0:
            self._receive_own(_decode_own(frame))
        elif self._incoming is None:
            raise BadMessage(f"a request to a side that serves none: {header}")
        else:
            self._incoming.receive(
                Request(self, None, frame.sink, header.request, header.attempt), frame
            )

    def _receive_own(self, message: object) -> None:
        """Take a message of the transport itself."""
        if isinstance(message, Ping):
            self._say_alive()
        elif isinstance(message, Failure):
            error = from_failure(message)
            self._unread = isinstance(error, Unreachable)
            self._abandon(error)
        elif isinstance(message, OfferMemory):
            self._open_memory(message.descriptor)
        elif isinstance(message, MemoryOpened):
            self._use_memory()
        elif not isinstance(message, Pong):
            raise BadMessage(f"{type(message).__name__} outside of a request")

    def _has_room(self) -> bool:
        """Return True if one more frame may be taken.

        False if too many answers are under way or unsent. A side that serves nothing takes every
        frame, whatever it has not sent yet: two sides that both wait for the other to read would wait
        for ever.
        """
        if self.closed or self._incoming is None or self._sender is None:
            return not self.closed
        return len(self._incoming) < MAX_IN_FLIGHT and self._sender.waiting <= MAX_UNSENT

    def _is_answering(self) -> bool:
        return self._incoming is not None and len(self._incoming) > 0

    def _expects(self) -> bool:
        return len(self._pending) > 0

    # Answering

    def _respond(self, number: int, answer: Response) -> None:
        self._send(answer.message, _REPLY, number, answer.body, on_sent=answer.on_sent)

    def send_interim(self, message: object, number: int) -> None:
        """Send an answer before the answer to request ``number``; it has no body."""
        self._send(message, _REPLY | _INTERIM, number)

    def _answered(self) -> None:
        if not self._reading:
            self._steer(self._has_room())

    # Asking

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
        """Send a request, and return its answer; wait for ``timeout`` seconds at most.

        The body must stay unchanged until the answer. If the reply has a body, it fills the views of
        ``into`` one after another, which hold just as many bytes.

        When this returns or raises, the memory of ``body`` and ``into`` is the caller's again: it is
        neither read nor written any more. So a request that ends early (its timeout passed, it was
        cancelled) while its body is only partly written ends the whole connection, since the rest of
        the frame cannot be taken back. A cancelled request waits a quarter of a second for the rest to
        leave first.

        Raises:
            DeadlineExceeded: no answer in time; the text names the peer.
            ConnectionLost: the connection ended before the answer, or by an answer that is none.
            Unreachable: the other side ended the connection before it read the request.
            TooLarge: the request is beyond the limits; it was not sent.
            ParamserverError: the other side's answer.
        """
        if self.closed:
            raise self._lost()
        if self._rests:
            self._stir()
        views = None if into is None else [*map(flat, into)]
        number, future = self._pending.add(type(message), timeout, views, on_interim, on_progress)
        unsent: list[Sequence[Buffer]] = []
        try:
            if body:
                unsent.append(body)
            self._send(message, _NONE, number, body, attempt=attempt, on_sent=unsent.clear)
            answer = await future
        except asyncio.CancelledError:
            if unsent and self._sender is not None and not self.closed:
                await self._sender.flush(FLUSH_TIMEOUT)
            raise
        finally:
            del future  # a failed future and this frame would form a reference cycle
            self._pending.remove(number)
            if into is not None:
                self._receiver.forget(number)
            if unsent and self._sender is not None:
                self._sender.settle()
            if unsent:
                self.abort(ConnectionLost(f"{type(message).__name__} was only partly sent"))
        if isinstance(answer, Failure):
            raise from_failure(answer)
        found: A = answer  # its kind was checked when it came
        return found

    def _late(self, pending: PendingRequest) -> DeadlineExceeded:
        silent = self._loop.time() - self.last_heard
        return DeadlineExceeded(
            f"no answer to {pending.name} from {self.remote.name} at {self.address} after "
            f"{pending.timeout:.1f} s, last heard {silent:.1f} s ago: check that peer, or raise "
            "cluster.timeout"
        )

    # The end

    def add_close_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the connection closes; at once if it has closed already."""
        if self.closed:
            callback()
        else:
            self.changes.subscribe(callback)

    async def close(self) -> None:
        """Close the connection and cancel the requests under way, within a second."""
        await super().close()
        if self._incoming is not None:
            await self._incoming.ended()

    def _fail_all(self) -> None:
        if not self.opened.done():
            why = self._why
            self.opened.set_exception(
                why if isinstance(why, ParamserverError) else self._lost("in the handshake")
            )
            self.opened.exception()
        self._pending.fail(self._lost)
        if self._incoming is not None:
            self._incoming.cancel()
        if self._share is not None:
            self._share.leave()
        if self._outbox is not None:
            self._outbox.close()
        # Their memory goes with the last reference, and a connection may be garbage for long.
        self._outbox = self._inbox = None
        if self._sender is not None:
            self._sender.outbox = None

    def _lost(self, when: str = "before the answer") -> ConnectionLost | Unreachable:
        why = f": {self._why}" if self._why is not None and str(self._why) else ""
        return (Unreachable if self._unread else ConnectionLost)(
            f"the connection to {self.remote.name or 'the peer'} at {self.address} ended "
            f"{when}{why}"
        )


def _decode_own(frame: Frame) -> object:
    """Read one of the transport's own messages: a stranger may send no other."""
    if frame.header.kind >= TRANSPORT_KINDS:
        raise BadMessage(f"a message of kind {frame.header.kind} outside of a request")
    return decode(frame.header.kind, frame.meta)
