"""The handshake: both sides name themselves and prove that they hold the cluster's secret.

    client                                    server
    Hello(cluster, identity, nonce)    →
                                       ←      Challenge(identity, nonce, proof)
    Proof(proof, patience)             →
                                       ←      Welcome(patience)

A proof is HMAC-SHA-256 under the secret over the direction, the protocol version, and both hellos
with their nonces, so that neither side's messages can be replayed to it. Both state machines take
messages and return the answer to send; they raise if the other side is not to be trusted. The shorter
patience with a silent connection holds for both sides.

Both sides derive a key for each direction in the same way, and seal every frame after Welcome with it
(`paramserver.wire.frames.FrameMac`). So a process that passed the handshake on without the secret can
neither make a frame nor send one back to where it came from. It can still read frames, hold them back,
repeat them, and change their bodies: for that the network itself must be trusted.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from dataclasses import dataclass

from paramserver.base.timing import MIN_IDLE_TIMEOUT
from paramserver.errors import AuthenticationFailed, BadMessage
from paramserver.wire.codec import pack
from paramserver.wire.frames import PROTOCOL
from paramserver.wire.messages.handshake import Challenge, Hello, Proof, Welcome

NONCE = 16
MAX_NAME = 200


@dataclass(frozen=True, slots=True)
class Identity:
    """One end of a connection: a process of a cluster, its incarnation, and its role (peer, client)."""

    cluster: str
    name: str
    incarnation: int
    role: str = "peer"

    def __str__(self) -> str:
        return f"{self.name} of cluster {self.cluster}"


def _derive(secret: bytes, use: str, client: Hello, server: Identity, nonce: bytes) -> bytes:
    """Return a proof (``use`` is the side that gives it) or a key (of the side that seals with it)."""
    said = pack(
        [
            use,
            PROTOCOL,
            [client.cluster, client.name, client.incarnation, client.role, client.nonce],
            [server.cluster, server.name, server.incarnation, server.role, nonce],
        ]
    )
    return hmac.new(secret, said, hashlib.sha256).digest()


class ClientHandshake:
    """The connecting side. Once ``done``, it has both keys, and ``idle_timeout`` is the one agreed on."""

    def __init__(
        self, me: Identity, secret: bytes, idle_timeout: float, nonce: bytes | None = None
    ) -> None:
        self._secret = secret
        self.idle_timeout = idle_timeout
        self.hello = Hello(
            cluster=me.cluster,
            name=me.name,
            incarnation=me.incarnation,
            role=me.role,
            nonce=nonce if nonce is not None else os.urandom(NONCE),
        )
        self._challenged = False
        self.remote: Identity | None = None
        self.sending_key = self.receiving_key = b""
        self.done = False

    def receive(self, message: object) -> Proof | None:
        """Take the server's next message; return what to send.

        Raises:
            AuthenticationFailed: it belongs to another cluster, or does not hold the secret.
        """
        if isinstance(message, Challenge) and not self._challenged:
            self._challenged = True
            _check_words(message)
            server = Identity(message.cluster, message.name, message.incarnation, message.role)
            wanted = _derive(self._secret, "server", self.hello, server, message.nonce)
            if server.cluster != self.hello.cluster:
                raise _other_cluster(self.hello.cluster, server.cluster)
            if not hmac.compare_digest(wanted, message.proof):
                bare = _derive(b"", "server", self.hello, server, message.nonce)
                theirs = not hmac.compare_digest(bare, message.proof)
                raise _other_secret(self.hello.name, bool(self._secret), server, theirs)
            self.remote = server
            said = (self.hello, server, message.nonce)
            self.sending_key = _derive(self._secret, "client's key", *said)
            self.receiving_key = _derive(self._secret, "server's key", *said)
            return Proof(_derive(self._secret, "client", *said), self.idle_timeout)
        if isinstance(message, Welcome) and self.remote is not None:
            self.idle_timeout = _agreed(self.idle_timeout, message.idle_timeout)
            self.done = True
            return None
        raise BadMessage(f"{type(message).__name__} in the middle of a handshake")


class ServerHandshake:
    """The listening side. Once ``done``, it has both keys, and ``idle_timeout`` is the one agreed on."""

    def __init__(
        self, me: Identity, secret: bytes, idle_timeout: float, nonce: bytes | None = None
    ) -> None:
        self._me = me
        self._secret = secret
        self.idle_timeout = idle_timeout
        self._nonce = nonce if nonce is not None else os.urandom(NONCE)
        self._hello: Hello | None = None
        self.remote: Identity | None = None
        self.sending_key = self.receiving_key = b""
        self.done = False

    def receive(self, message: object) -> Challenge | Welcome:
        """Take the client's next message; return what to send.

        Raises:
            AuthenticationFailed: it belongs to another cluster, or does not hold the secret.
        """
        if isinstance(message, Hello) and self._hello is None:
            _check_words(message)
            if message.cluster != self._me.cluster:
                raise _other_cluster(message.cluster, self._me.cluster)
            self._hello = message
            me = self._me
            return Challenge(
                cluster=me.cluster,
                name=me.name,
                incarnation=me.incarnation,
                role=me.role,
                nonce=self._nonce,
                proof=_derive(self._secret, "server", message, me, self._nonce),
            )
        if isinstance(message, Proof) and self._hello is not None and not self.done:
            hello = self._hello
            wanted = _derive(self._secret, "client", hello, self._me, self._nonce)
            if not hmac.compare_digest(wanted, message.proof):
                bare = _derive(b"", "client", hello, self._me, self._nonce)
                theirs = not hmac.compare_digest(bare, message.proof)
                raise _other_secret(hello.name, theirs, self._me, bool(self._secret))
            self.sending_key = _derive(self._secret, "server's key", hello, self._me, self._nonce)
            self.receiving_key = _derive(self._secret, "client's key", hello, self._me, self._nonce)
            self.remote = Identity(hello.cluster, hello.name, hello.incarnation, hello.role)
            self.done = True
            mine = self.idle_timeout
            self.idle_timeout = _agreed(mine, message.idle_timeout)
            return Welcome(mine)
        raise BadMessage(f"{type(message).__name__} in the middle of a handshake")


def _agreed(mine: float, theirs: float) -> float:
    """Return the shorter patience; the other side cannot make it shorter than any peer's is."""
    if not theirs > 0:
        raise BadMessage(f"a patience of {theirs} s")
    return min(mine, max(theirs, MIN_IDLE_TIMEOUT))


def _check_words(said: Hello | Challenge) -> None:
    """Refuse names that would garble a log, and nonces too short to make a proof fresh."""
    for name in (said.cluster, said.name, said.role):
        if len(name) > MAX_NAME or not name.isprintable():
            raise BadMessage(
                f"a name of {len(name)} characters: {MAX_NAME} printable ones are the limit"
            )
    if len(said.nonce) != NONCE:
        raise BadMessage(f"a nonce of {len(said.nonce)} bytes, not {NONCE}")


def _other_secret(
    client: str, client_has: bool, server: Identity, server_has: bool
) -> AuthenticationFailed:
    """Return the error of two secrets that differ, where one side may have none."""
    # Both are named: the text goes to the other side too, and into both logs.
    if client_has and server_has:
        return AuthenticationFailed(
            f"{client} and {server} hold different secrets: give both the same cluster.secret_file "
            "(--secret-file FILE, or --set cluster.secret_file=FILE)"
        )
    if server_has:
        return AuthenticationFailed(
            f"{server} has a secret, and {client} was given none: give it the same file with "
            "--secret-file FILE (cluster.secret_file)"
        )
    return AuthenticationFailed(
        f"{server} has no secret, and {client} was given one: leave out --secret-file "
        "(cluster.secret_file), or give it to both"
    )


def _other_cluster(client: str, server: str) -> AuthenticationFailed:
    return AuthenticationFailed(
        f"the client is of cluster {client!r}, the server of {server!r}: set cluster.name alike"
    )
