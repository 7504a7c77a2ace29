"""A connection: multiplexes requests and replies over one stream of frames.

Client and server use the same class. `paramserver.rpc.pending` tracks outgoing requests,
`paramserver.rpc.incoming` incoming ones, and `paramserver.rpc.tcp.liveness` detects a
dead remote end.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from paramserver.base import BusyWait
from paramserver.config import Grant
from paramserver.errors import (
    AuthenticationFailed,
    BadFrame,
    BadMessage,
    ConnectionLost,
    DeadlineExceeded,
    ParamserverError,
    Unreachable,
)
from paramserver.operating_system import HAS_MEMFD, owns_tcp_socket
from paramserver.rpc.incoming import IncomingRequests
from paramserver.rpc.network import Traffic
from paramserver.rpc.pending import PendingRequest, PendingRequests, RequesterMemory
from paramserver.rpc.receive_budget import (
    MAX_SMALL_BODY,
    BodyProgress,
    ReceiveBudget,
    ReceiveQuota,
    RequestBody,
)
from paramserver.rpc.requests import (
    Buffer,
    Handler,
    Request,
    Response,
    byte_view,
    fill,
    from_failure,
    handshake_error,
)
from paramserver.rpc.send_budget import SendBudget, SendQuota
from paramserver.rpc.tcp.frame_stream import FrameStream
from paramserver.rpc.tcp.gateway import Gateway
from paramserver.rpc.tcp.liveness import (
    CLIENT_IDLE_TICKS,
    SERVER_IDLE_TICKS,
    idle_timeout_for,
)
from paramserver.rpc.tcp.same_host import is_same_user, peer_pid
from paramserver.rpc.tcp.shared_memory import (
    MAX_REF_SIZE,
    REPLY_SEGMENT_SIZE,
    SEGMENT_SIZE,
    ShmReader,
    ShmWriter,
)
from paramserver.rpc.tcp.sockets import is_unix, unix_socket
from paramserver.rpc.tcp.tls.credentials import Credentials, describe
from paramserver.rpc.tcp.tls.session import TlsSession
from paramserver.rpc.wire.frames import HEADER_SIZE, Flags, Header, Limits
from paramserver.rpc.wire.handshake import (
    ClientHandshake,
    Identity,
    ServerHandshake,
    channel_binding,
)
from paramserver.rpc.wire.messages import (
    Failure,
    Forward,
    MemoryOpened,
    OfferMemory,
    Ping,
    Pong,
    Progress,
    Reauthenticate,
)
from paramserver.rpc.wire.receiver import BodySink, Frame
from paramserver.rpc.wire.registry import TRANSPORT_KINDS, RequestMessage, decode

MAX_UNSENT = 64 << 20
"""The bytes of unsent replies above which a connection stops reading requests."""
MAX_IN_FLIGHT = 256
"""Maximum number of incoming requests served concurrently on one connection."""
HANDSHAKE_TIMEOUT = 5.0
IDLE_TIMEOUT = idle_timeout_for(10.0)
FLUSH_TIMEOUT = 0.25
"""Seconds to wait for the body of a canceled request to be sent before aborting the connection."""
EXPIRY_CHECK_INTERVAL = 1.0
"""Seconds between checks of a credential's expiry. A single timer would miss a step of the clock."""

_NONE = int(Flags.NONE)
_REPLY = int(Flags.REPLY)
_INTERIM = int(Flags.INTERIM)
_SHARED_BODY = int(Flags.SHARED_BODY)


class ClientLimits(NamedTuple):
    """The memory that a server gives to the connection of a client, as opposed to a peer.

    Attributes:
        receive_budget: Bounds the bodies of its requests.
        send_budget: Bounds its unread replies.
        frames: The maximum sizes of a request.
        in_flight: The number of requests that are served concurrently.
        small_buffers: See `TlsSession.use_small_buffers`.
    """

    receive_budget: ReceiveBudget
    send_budget: SendBudget
    frames: Limits
    in_flight: int = MAX_IN_FLIGHT
    small_buffers: bool = False


class Connection(FrameStream):
    """One end of a connection; implements `paramserver.rpc.network.Channel`.

    Args:
        handshake: The client's or the server's handshake state machine.
        credentials: Decide whether TLS is required, and provide its certificates.
        limits: Maximum frame sizes after the handshake.
        checksum: Whether to checksum bodies; by default only between different hosts, without TLS.
        handler: Serves incoming requests. Without a handler they are protocol errors.
        budget: Bounds the memory of incoming request bodies; required with ``handler``.
        handshake_timeout: Seconds that the remote end has to authenticate.
        traffic: Counts the frames that are sent.
        gateway: Takes over the socket if the client asks to be forwarded to another peer.
        admit: Called when a client has authenticated, with its grant if it has one. It returns the
            client's limits, or raises the error with which the client is refused.
        owner_only: Whether to refuse a TCP client unless it runs as this user on this machine.

    Attributes:
        send_quota: The share of the send budget, if this end serves a client.
    """

    __slots__ = (
        "__weakref__", "_admit", "_certificate", "_credentials", "_expiry_timer", "_gateway",
        "_handshake", "_handshake_timeout", "_incoming", "_is_polling", "_max_in_flight",
        "_must_check_owner", "_next_request", "_pending", "_quota", "_receive_limits", "_rejection",
        "_requests_unread", "_shm_reader", "_shm_writer", "_unix", "opened", "remote", "send_quota",
    )  # fmt: skip

    def __init__(
        self,
        handshake: ClientHandshake | ServerHandshake,
        credentials: Credentials,
        limits: Limits,
        checksum: bool | None = None,
        *,
        handler: Handler | None = None,
        budget: ReceiveBudget | None = None,
        handshake_timeout: float = HANDSHAKE_TIMEOUT,
        traffic: Traffic | None = None,
        gateway: Gateway | None = None,
        admit: Callable[[Grant | None], ClientLimits] | None = None,
        owner_only: bool = False,
    ) -> None:
        super().__init__(limits, checksum, traffic or Traffic())
        self._handshake = handshake
        self._gateway = gateway
        self._admit = admit
        self._must_check_owner = owner_only
        self._receive_limits = limits
        self._max_in_flight = MAX_IN_FLIGHT
        self.send_quota: SendQuota | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._credentials = credentials
        self._certificate = b""
        self._unix = False
        self.is_client = isinstance(handshake, ClientHandshake)
        self._handshake_timeout = handshake_timeout
        self._pending = PendingRequests(self._loop, self._timeout_error)
        self._incoming: IncomingRequests | None = None
        self._quota: ReceiveQuota | None = None
        if handler is not None and budget is not None:
            self._incoming = IncomingRequests(
                self._loop, handler, self._respond, self._on_handler_done
            )
            self._quota = budget.quota(self._wake)
        self._shm_writer: ShmWriter | None = None
        self._shm_reader: ShmReader | None = None
        self._rejection: ParamserverError | None = None
        self._requests_unread = False
        self._next_request: BusyWait | None = None  # if this end serves a client
        self._is_polling = False
        self.opened: asyncio.Future[None] = self._loop.create_future()
        self.remote = Identity("", "", 0, "")

    def __repr__(self) -> str:
        state = "closed" if self.closed else f"{len(self._pending)} pending"
        return f"<Connection to {self.remote.name or 'an unknown peer'} at {self.address}, {state}>"

    # The handshake

    def _on_connected(self) -> None:
        if isinstance(self._handshake, ServerHandshake) and self._is_other_user():
            self._rejection = AuthenticationFailed("peers of another user connect over TCP")
        if self._rejection is not None:
            self.reject(self._rejection)
        if self.closed:
            self._close_transport()
            return
        self._call_later(self._handshake_timeout, self._on_handshake_timeout)
        assert self._transport is not None
        self._unix = is_unix(self._transport)
        if isinstance(self._handshake, ServerHandshake):
            self._attach_tls()
        elif self._credentials.requires_tls(unix=self._unix):
            tls = self._attach_tls()
            tls.start(self._credentials.contexts().client)
            tls.do_handshake()
        else:
            self._send(self._handshake.hello, _NONE, 0)

    def _negotiate_tls(self, tls: TlsSession) -> None:
        if tls.remote_speaks_tls is None:
            return
        if not tls.remote_speaks_tls:
            # If TLS is required, `_handle_handshake` accepts only `Failure` and `Forward`.
            self._detach_tls()
            return
        if not tls.started:
            if not self._credentials.requires_tls(unix=False):
                raise self._credentials.mode_mismatch(self._handshake.me)
            contexts = self._credentials.contexts()
            self._certificate = contexts.certificate
            tls.start(contexts.server)
        tls.do_handshake()
        if tls.established:
            assert self._sender is not None
            self._sender.checksum = False
            certificate = tls.remote_certificate if self.is_client else self._certificate
            self._handshake.binding = channel_binding(certificate, unix=self._unix)
            if isinstance(self._handshake, ClientHandshake):
                self._send(self._handshake.hello, _NONE, 0)

    def _tls_error(self, error: ssl.SSLError) -> ParamserverError:
        if self.opened.done():
            return BadFrame(f"a TLS record was corrupted in transit: {describe(error)}")
        rejection = self._credentials.rejection(
            error, self._handshake.me, self.address, is_client=self.is_client
        )
        return rejection or ConnectionLost(f"the TLS handshake failed: {describe(error)}")

    def _is_other_user(self) -> bool:
        """Return True if this is a Unix socket whose remote process belongs to another user."""
        assert self._transport is not None
        with unix_socket(self._transport) as raw:
            return raw is not None and not is_same_user(raw)

    def _check_owner(self) -> None:
        """Raise `AuthenticationFailed` unless the kernel says that the client belongs to this user."""
        assert self._transport is not None
        self._must_check_owner = False
        client, server = map(self._transport.get_extra_info, ("peername", "sockname"))
        if not (client and server and owns_tcp_socket(client[:2], server[:2])):
            raise AuthenticationFailed(
                f"{self._handshake.me} has no secret, so only the user who started it may connect: "
                "to admit others, give it and them a secret (--secret-file FILE)"
            )

    def _handle_handshake(self, frame: Frame) -> None:
        if self._must_check_owner and not self._unix:
            self._check_owner()
        message = _decode_transport_message(frame)
        if isinstance(message, Failure):
            self._begin_close(handshake_error(message))
            return
        if isinstance(message, Forward) and self._gateway is not None and self._tls is None:
            assert self._transport is not None
            self._gateway.accept(message, self._transport.get_extra_info("socket").dup())
            self._begin_close(None)  # the duplicate keeps the TCP connection open
            return
        if self._tls is None and self._credentials.requires_tls(unix=self._unix):
            if self.is_client:
                raise AuthenticationFailed(f"the server at {self.address} answered without TLS")
            raise self._credentials.mode_mismatch(self._handshake.me)
        reply = self._handshake.receive(message)
        remote = self._handshake.remote
        if remote is not None and remote.grant is not None:
            self._accept_grant(remote.grant)
            if self.closed:
                return
        if remote is not None and (remote.grant is not None or remote.kind == "client"):
            self._limit_client(remote)
        if reply is not None:
            self._send(reply, _NONE, 0)
        if self._handshake.done:
            assert self._handshake.remote is not None
            self.remote = self._handshake.remote
            self._receiver.open(self._receive_limits)
            if self._tls is not None:
                self._tls.authenticated = True
                # TLS on a Unix socket only checks the certificates. The channel binding has proved
                # that the remote end is on a Unix socket too, so both ends now continue in plaintext.
                if self._unix:
                    self._detach_tls()
            self._start_liveness_checks(
                self._handshake.idle_timeout,
                CLIENT_IDLE_TICKS if self._incoming is None else SERVER_IDLE_TICKS,
            )
            self.opened.set_result(None)
            self._offer_shm()
            self.add_close_callback(self._credentials.watch(self._check_secrets))
            self._check_secrets()

    def _accept_grant(self, grant: Grant) -> None:
        """Watch the expiry of a client's credential, or refuse the client before it is welcomed."""
        if self._unix:  # shared memory would expose this process's arena, with all its tables
            raise AuthenticationFailed(f"{grant} is accepted only over TCP")
        self._close_when_expired(grant)

    def _limit_client(self, client: Identity) -> None:
        """Apply the server's limits for a client, or refuse it before it is welcomed."""
        if self._admit is None or self._sender is None:
            return
        limits = self._admit(client.grant)
        self._quota = limits.receive_budget.quota(self._wake)
        self.send_quota = SendQuota(limits.send_budget, client.name)
        self._sender.quota = self.send_quota
        self._receive_limits = limits.frames
        self._max_in_flight = limits.in_flight
        self._next_request = BusyWait()
        if limits.small_buffers and self._tls is not None:
            self._tls.use_small_buffers()

    def _close_when_expired(self, grant: Grant) -> None:
        if time.time() < grant.expires:
            self._expiry_timer = self._loop.call_later(
                EXPIRY_CHECK_INTERVAL, self._close_when_expired, grant
            )
        else:
            self._close_with_error(
                AuthenticationFailed(
                    f"{grant} expired {grant.expiry_date} by the clock of "
                    f"{self._handshake.me.name}: ask for a new credential"
                )
            )

    def _check_secrets(self) -> None:
        """Close if the remote end's secret was removed, or else announce any change of this end's."""
        try:
            self._handshake.check_remote()
        except AuthenticationFailed as error:
            self._close_with_error(error)
            return
        if (announcement := self._handshake.announce_secrets()) is not None:
            self._send(announcement, _NONE, 0)

    @property
    def remote_fingerprints(self) -> list[str]:
        """The fingerprints of the secrets that the remote end says it accepts."""
        return self._handshake.remote_fingerprints

    def _on_handshake_timeout(self) -> None:
        self.reject(
            Unreachable(
                f"{self.address} did not finish the handshake in {self._handshake_timeout:g} s"
            )
        )

    def reject(self, reason: ParamserverError) -> None:
        """Close an unwanted connection, and send ``reason`` to the remote end."""
        if self._transport is None:
            self._rejection = reason
            return
        self._close_with_error(reason)

    # Shared memory

    def _offer_shm(self) -> None:
        """Offer shared memory for large bodies if the remote process is on this machine."""
        assert self._transport is not None
        if not HAS_MEMFD:
            return
        with unix_socket(self._transport) as raw, contextlib.suppress(OSError):
            if raw is not None:
                self._shm_writer = ShmWriter(SEGMENT_SIZE if self.is_client else REPLY_SEGMENT_SIZE)
                self._shm_writer.for_client = self.send_quota is not None
                self._send(OfferMemory(self._shm_writer.descriptor), _NONE, 0)

    def _open_shm(self, offer: OfferMemory) -> None:
        assert self._transport is not None
        with unix_socket(self._transport) as raw:
            if raw is not None and not offer.arena:
                self._shm_reader = ShmReader.open(peer_pid(raw), offer.descriptor)
        reader = self._shm_reader
        if reader is not None and (not offer.arena or reader.open_arena(offer.descriptor)):
            self._send(MemoryOpened(offer.arena), _NONE, 0)

    def _enable_shm(self, opened: MemoryOpened) -> None:
        if self._sender is not None and self._shm_writer is not None:
            self._sender.shm_writer = self._shm_writer
            self._shm_writer.has_arena = opened.arena or None

    def _resolve_shared_body(self, frame: Frame) -> BodySink:
        """Return the actual body of a frame that carries a reference to shared memory.

        Raises:
            BadMessage: The reference is invalid, or the body has an unexpected length.
        """
        if self._shm_reader is None or frame.sink is None:
            raise BadMessage(f"frame refers to shared memory that is not mapped: {frame.header}")
        body = self._shm_reader.body(frame.sink.views[0], self._limits.body)
        self._traffic.received += sum(map(len, body.views)) - frame.header.body  # not its address
        if not frame.header.flags & _REPLY:
            return body
        sink = self._pending.choose_sink(frame.header, sum(map(len, body.views)), self.remote.name)
        if isinstance(sink, RequesterMemory):
            fill(sink.views, body.views)
        body.release()
        return sink

    # Receiving

    def _choose_sink(self, header: Header) -> BodySink | None:
        if header.flags & _SHARED_BODY:
            if header.body > MAX_REF_SIZE:
                raise BadMessage(f"invalid shared memory reference: {header}")
            return RequestBody(memoryview(bytearray(header.body)))
        if header.flags & _REPLY:
            return self._pending.choose_sink(header, header.body, self.remote.name)
        if self._quota is None or header.request == 0:
            raise BadMessage(f"unexpected frame body: {header}")
        if header.body <= MAX_SMALL_BODY:
            return RequestBody(memoryview(bytearray(header.body)))
        return self._quota.acquire(header.body)

    @property
    def body_progress(self) -> BodyProgress | None:
        """The progress of the request body being received, or None if there is none."""
        header = self._receiver.arriving
        if header is None or not self._reading or header.flags & _REPLY:
            return None
        return BodyProgress(header.request, self._receiver.body_left, self.last_received)

    @property
    def blocks_uploads(self) -> bool:
        """True if connections wait for the receive budget that this one uses."""
        return self._quota is not None and self._quota.budget.shortfall > 0

    def _report_progress(self, header: Header, size: int) -> None:
        if header.flags & _REPLY:
            self._pending.extend_for_download(header.request, size)
        else:
            self.send_progress(Progress(size, upload=True), header.request)

    def _wake(self) -> None:
        """Schedule another attempt to get a buffer for the request body that is waiting for memory."""
        self._loop.call_soon(self._process_frames)

    def _receive(self, frame: Frame) -> None:
        header = frame.header
        self._traffic.received += HEADER_SIZE + header.meta + header.body
        if self._shm_writer is not None and self._shm_writer.references:
            self._shm_writer.reclaim()  # before a reply lets the requester reuse its array
        if header.flags & _SHARED_BODY:
            frame.sink = self._resolve_shared_body(frame)
        if not self.opened.done():
            self._handle_handshake(frame)
        elif header.flags & _REPLY:
            self._pending.receive(frame, self.remote.name)
        elif header.request == 0:
            self._handle_transport_message(_decode_transport_message(frame))
        elif self._incoming is None:
            raise BadMessage(f"unexpected request on a client connection: {header}")
        else:
            if self._next_request is not None:
                self._next_request.end()
            self._incoming.receive(
                Request(self, None, frame.sink, header.request, header.attempt, self.send_quota),
                frame,
            )

    def _handle_transport_message(self, message: object) -> None:
        """Handle a transport-level message, which belongs to no request."""
        if isinstance(message, Ping):
            self._send_pong()
        elif isinstance(message, Failure):
            error = from_failure(message)
            self._requests_unread = isinstance(error, Unreachable)
            self._begin_close(error)
        elif isinstance(message, Reauthenticate):
            self._handshake.reauthenticate(message)
            self._check_secrets()
        elif isinstance(message, OfferMemory):
            self._open_shm(message)
        elif isinstance(message, MemoryOpened):
            self._enable_shm(message)
        elif not isinstance(message, Pong):
            raise BadMessage(f"unexpected {type(message).__name__} outside a request")

    def _can_read(self) -> bool:
        """Return False if too many requests are in flight or too many reply bytes are unsent.

        An end without a handler always reads: if both ends waited for the other to read, they would
        deadlock.
        """
        if self.closed or self._incoming is None or self._sender is None:
            return not self.closed
        unsent = self._sender.buffered
        if unsent and self.send_quota is not None and not self.send_quota.budget.allows_pipelining:
            return False
        return len(self._incoming) < self._max_in_flight and unsent <= MAX_UNSENT

    def _has_incoming(self) -> bool:
        return self._incoming is not None and len(self._incoming) > 0

    def _has_pending(self) -> bool:
        return len(self._pending) > 0

    # Incoming requests

    def _respond(self, number: int, reply: Response) -> None:
        self._send(reply.message, _REPLY, number, reply.body, on_sent=reply.on_sent)
        if self._next_request is not None:
            self._next_request.begin()
            if not self._is_polling:
                self._poll(self._next_request)

    def _poll(self, wait: BusyWait) -> None:
        """Keep the event loop from sleeping, which it does not while a callback is ready."""
        self._is_polling = wait.should_poll()
        if self._is_polling:
            self._loop.call_soon(self._poll, wait)

    def send_progress(self, progress: Progress, number: int) -> None:
        """Tell the sender of request ``number`` about progress, which extends its timeout."""
        self._send(progress, _REPLY | _INTERIM, number)

    def count_delivered(self) -> int:
        """Release the replies that have been sent, and return the bytes delivered so far."""
        assert self._sender is not None
        self._sender.release_sent()
        return self._sender.delivered

    def _on_handler_done(self) -> None:
        if not self._reading:
            self._update_reading(self._can_read())

    # Outgoing requests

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
        """Send a request; see `paramserver.rpc.network.Channel.request`.

        If the request times out or is canceled while its body is only partly sent, the connection
        is aborted: the frame can be neither retracted nor finished from the caller's memory. A
        canceled request first waits up to `FLUSH_TIMEOUT` for the rest to be sent.

        For example, a push of 16 MiB times out after 5 MiB, and its caller goes on to compute the
        next gradient in the same buffer. Sending the other 11 MiB would deliver a mixture of two
        gradients. The abort makes the shard discard the incomplete frame instead.
        """
        if self.closed:
            raise self._connection_error()
        if self._idle:
            self._leave_idle()
        views = None if into is None else [*map(byte_view, into)]
        number, future = self._pending.add(type(message), timeout, views, on_progress)
        unsent: list[Sequence[Buffer]] = []
        try:
            if body:
                unsent.append(body)
            self._send(message, _NONE, number, body, attempt=attempt, on_sent=unsent.clear)
            reply = await future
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
                self._sender.release_sent()
            if unsent:
                self.abort(ConnectionLost(f"{type(message).__name__} was only partly sent"))
        if isinstance(reply, Failure):
            raise from_failure(reply)
        result: A = reply  # its kind was validated on receipt
        return result

    def _timeout_error(self, pending: PendingRequest) -> DeadlineExceeded:
        silent = self._loop.time() - self.last_received
        return DeadlineExceeded(
            f"no reply to {pending.name} from {self.remote.name} at {self.address} after "
            f"{pending.timeout:.1f} s without progress (last data {silent:.1f} s ago): check that "
            "peer, or raise cluster.timeout"
        )

    # Closing

    def add_close_callback(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call ``callback`` when the connection closes; at once if it has closed already.

        Returns:
            A function that removes the callback.
        """
        if self.closed:
            callback()
            return lambda: None
        return self.changes.subscribe(callback)

    async def close(self) -> None:
        """Close the connection and cancel its running handlers, within a second."""
        await super().close()
        if self._incoming is not None:
            await self._incoming.ended()

    def _fail_all(self) -> None:
        if not self.opened.done():
            reason = self._close_reason
            self.opened.set_exception(
                reason
                if isinstance(reason, ParamserverError)
                else self._connection_error("in the handshake")
            )
            self.opened.exception()
        self._pending.fail(self._connection_error)
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        if self._incoming is not None:
            self._incoming.cancel()
        if self._quota is not None:
            self._quota.cancel_wait()
        if self._shm_writer is not None:
            self._shm_writer.close()
        # Unmap the segments now: the connection itself may not be collected for a long time.
        self._shm_writer = self._shm_reader = None
        if self._sender is not None:
            self._sender.shm_writer = None

    def _connection_error(self, when: str = "before the reply") -> ConnectionLost | Unreachable:
        cause = str(self._close_reason or "")
        reason = f": {cause}" if cause else ""
        error_class = Unreachable if self._requests_unread else ConnectionLost
        return error_class(
            f"the connection to {self.remote.name or 'the peer'} at {self.address} ended "
            f"{when}{reason}"
        )


def _decode_transport_message(frame: Frame) -> object:
    """Decode a frame that belongs to no request, such as a ping or a handshake message.

    Raises `BadMessage` if the frame holds anything but a transport-level message.
    """
    if frame.header.kind not in TRANSPORT_KINDS:
        raise BadMessage(f"unexpected message kind {frame.header.kind} outside a request")
    return decode(frame.header.kind, frame.meta)
