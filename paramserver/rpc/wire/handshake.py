"""The handshake: mutual challenge-response authentication with the cluster secret.

    client                                    server
    Hello(cluster, identity, nonce)    →
                                       ←      Challenge(identity, nonce, proof)
    Proof(proof, idle_timeout)          →
                                       ←      Welcome(idle_timeout)

A proof is the HMAC-SHA-256, under the secret, of the direction, the protocol version, and both
identities and nonces, so handshake messages can be neither replayed nor reflected. Both state
machines consume a message and return the reply to send. Both ends use the shorter idle timeout.

Between machines, the handshake and all later frames travel inside TLS. The proofs then also cover
the server's certificate (`channel_binding`), so they cannot be relayed from one TLS session into
another, even by a holder of a valid certificate.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from dataclasses import dataclass

from paramserver.base import MIN_IDLE_TIMEOUT, secret_file_name
from paramserver.errors import AuthenticationFailed, BadMessage
from paramserver.rpc.wire.codec import pack
from paramserver.rpc.wire.frames import PROTOCOL
from paramserver.rpc.wire.messages import Challenge, Hello, Proof, Welcome

NONCE_SIZE = 16
MAX_NAME = 200


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies one end of a connection; ``role`` is "peer" or "client"."""

    cluster: str
    name: str
    incarnation: int
    role: str = "peer"

    def __str__(self) -> str:
        return f"{self.name} of cluster {self.cluster}"


def channel_binding(server_certificate: bytes, *, unix: bool) -> bytes:
    """Return the value that ties the handshake's proofs to one TLS session (RFC 5929, section 4).

    Both ends compute it, and the handshake fails unless their values are equal.

    Args:
        server_certificate: The server's certificate, in DER.
        unix: Whether this end is a Unix socket, on which TLS ends after the handshake.
    """
    return bytes([unix]) + hashlib.sha256(server_certificate).digest()


def _derive(
    secret: bytes, binding: bytes, purpose: str, client: Hello, server: Identity, nonce: bytes
) -> bytes:
    """Return an HMAC of the handshake messages, which proves knowledge of the cluster secret.

    ``purpose`` differs between the client and the server, so that neither's proof can be replayed as
    the other's.
    """
    transcript = pack(
        [
            purpose,
            PROTOCOL,
            binding,
            [client.cluster, client.name, client.incarnation, client.role, client.nonce],
            [server.cluster, server.name, server.incarnation, server.role, nonce],
        ]
    )
    return hmac.new(secret, transcript, hashlib.sha256).digest()


class _Handshake:
    """The state that both ends of a handshake keep.

    Over TLS, set ``binding`` before the first message. Once ``done`` is True, ``remote`` and the
    negotiated ``idle_timeout`` are set.
    """

    def __init__(
        self, me: Identity, secret: bytes, idle_timeout: float, nonce: bytes | None = None
    ) -> None:
        self.me = me
        self._secret = secret
        self.idle_timeout = idle_timeout
        self._nonce = nonce if nonce is not None else os.urandom(NONCE_SIZE)
        self.remote: Identity | None = None
        self.binding = b""
        self.done = False


class ClientHandshake(_Handshake):
    """The client's side of the connection handshake, as a state machine."""

    _challenged = False

    @property
    def hello(self) -> Hello:
        """The first message of the handshake."""
        me = self.me
        return Hello(me.cluster, me.name, me.incarnation, me.role, self._nonce)

    def receive(self, message: object) -> Proof | None:
        """Process the server's next message; return the reply to send, if any.

        Raises:
            AuthenticationFailed: The server belongs to another cluster or has another secret.
            BadMessage: The message is invalid or out of order.
        """
        if isinstance(message, Challenge) and not self._challenged:
            self._challenged = True
            _check_greeting(message)
            server = Identity(message.cluster, message.name, message.incarnation, message.role)
            transcript = self.hello, server, message.nonce
            expected = _derive(self._secret, self.binding, "server", *transcript)
            if server.cluster != self.hello.cluster:
                raise _cluster_mismatch(self.hello.cluster, server.cluster)
            if not hmac.compare_digest(expected, message.proof):
                without_secret = _derive(b"", self.binding, "server", *transcript)
                theirs = not hmac.compare_digest(without_secret, message.proof)
                raise secret_mismatch(self.hello.name, bool(self._secret), server, theirs)
            self.remote = server
            proof = _derive(self._secret, self.binding, "client", *transcript)
            return Proof(proof, self.idle_timeout)
        if isinstance(message, Welcome) and self.remote is not None:
            self.idle_timeout = _negotiate_idle_timeout(self.idle_timeout, message.idle_timeout)
            self.done = True
            return None
        raise BadMessage(f"{type(message).__name__} in the middle of a handshake")


class ServerHandshake(_Handshake):
    """The server's side of the connection handshake, as a state machine."""

    _hello: Hello | None = None

    def receive(self, message: object) -> Challenge | Welcome:
        """Process the client's next message; return the reply to send.

        Raises:
            AuthenticationFailed: The client belongs to another cluster or has another secret.
            BadMessage: The message is invalid or out of order.
        """
        if isinstance(message, Hello) and self._hello is None:
            _check_greeting(message)
            if message.cluster != self.me.cluster:
                raise _cluster_mismatch(message.cluster, self.me.cluster)
            self._hello = message
            me = self.me
            proof = _derive(self._secret, self.binding, "server", message, me, self._nonce)
            return Challenge(me.cluster, me.name, me.incarnation, me.role, self._nonce, proof)
        if isinstance(message, Proof) and self._hello is not None and not self.done:
            hello = self._hello
            expected = _derive(self._secret, self.binding, "client", hello, self.me, self._nonce)
            if not hmac.compare_digest(expected, message.proof):
                without_secret = _derive(b"", self.binding, "client", hello, self.me, self._nonce)
                theirs = not hmac.compare_digest(without_secret, message.proof)
                raise secret_mismatch(hello.name, theirs, self.me, bool(self._secret))
            self.remote = Identity(hello.cluster, hello.name, hello.incarnation, hello.role)
            self.done = True
            mine = self.idle_timeout
            self.idle_timeout = _negotiate_idle_timeout(mine, message.idle_timeout)
            return Welcome(mine)
        raise BadMessage(f"{type(message).__name__} in the middle of a handshake")


def _negotiate_idle_timeout(mine: float, theirs: float) -> float:
    """Return the shorter idle timeout; the remote end cannot lower it below `MIN_IDLE_TIMEOUT`."""
    if not theirs > 0:
        raise BadMessage(f"invalid idle timeout: {theirs} s")
    return min(mine, max(theirs, MIN_IDLE_TIMEOUT))


def _check_greeting(greeting: Hello | Challenge) -> None:
    """Validate the first handshake message of the remote end.

    Raises `BadMessage` if a name is too long or unprintable, or if the nonce has the wrong size.
    """
    for name in (greeting.cluster, greeting.name, greeting.role):
        if len(name) > MAX_NAME or not name.isprintable():
            raise BadMessage(
                f"invalid name of {len(name)} characters: the limit is {MAX_NAME}, all printable"
            )
    if len(greeting.nonce) != NONCE_SIZE:
        raise BadMessage(f"invalid nonce: {len(greeting.nonce)} bytes, not {NONCE_SIZE}")


def secret_mismatch(
    client: str, client_has: bool, server: Identity, server_has: bool
) -> AuthenticationFailed:
    """Return the error for mismatched secrets, including the case that one end has none."""
    # Name both ends: the message is also sent to the remote end and appears in both logs.
    default = secret_file_name(server.cluster)
    if client_has and server_has:
        return different_secrets(client, str(server), server.cluster)
    if server_has:
        return AuthenticationFailed(
            f"{server} has a secret, and {client} was given none: give it the same file: copy "
            f"{default} from the machine that started the cluster, or pass --secret-file FILE"
        )
    return AuthenticationFailed(
        f"{server} has no secret, and {client} was given one: leave out --secret-file "
        f"(cluster.secret_file), set cluster.insecure = true to ignore {default}, or give it to both"
    )


def different_secrets(one: str, other: str, cluster: str) -> AuthenticationFailed:
    """Return the error for two processes of ``cluster`` whose secrets differ."""
    return AuthenticationFailed(
        f"{one} and {other} hold different secrets: give both the same cluster.secret_file "
        f"(--secret-file FILE), or copy {secret_file_name(cluster)} from the machine that started "
        "the cluster"
    )


def _cluster_mismatch(client: str, server: str) -> AuthenticationFailed:
    return AuthenticationFailed(
        f"the client is in cluster {client!r}, the server in {server!r}: use the same cluster.name"
    )
