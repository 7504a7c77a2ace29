"""The handshake: mutual challenge-response authentication with the cluster secret.

    client                         server
    Hello(identity, nonce)      →
                                ←  Challenge(identity, nonce, proof)
    Proof(proof, idle_timeout)  →
                                ←  Welcome(idle_timeout)

A proof is the HMAC-SHA-256, under the secret, of the direction, the protocol version, and both
identities and nonces, so handshake messages can be neither replayed nor reflected. Both state
machines consume a message and return the reply to send. Both ends use the shorter idle timeout.

Between machines, the handshake and all later frames travel inside TLS. The proofs then also cover
the server's certificate (`channel_binding`), so they cannot be relayed from one TLS session into
another, even by a holder of a valid certificate.

Each end proves its primary secret, and accepts a proof of any secret in its keyring
(`paramserver.config.keyring`). When its keyring changes, an end proves its primary secret again on the
open connection, with `Reauthenticate`. A connection therefore outlives the secret that opened it, but
only if both ends know a later one.

A client with a credential (`paramserver.config.access`) sends its grant in `Hello`. For the life of
that connection, both ends use the keys of this grant in place of the secrets.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from dataclasses import dataclass

from paramserver.base import MIN_IDLE_TIMEOUT, secret_file_name
from paramserver.config import ClientCredential, ClusterSecret, Grant, accepted_secrets, fingerprint
from paramserver.errors import AuthenticationFailed, BadMessage
from paramserver.rpc.wire.codec import pack
from paramserver.rpc.wire.frames import PROTOCOL
from paramserver.rpc.wire.messages import Challenge, Hello, Proof, Reauthenticate, Welcome

NONCE_SIZE = 16
MAX_NAME = 200


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies one end of a connection.

    Attributes:
        kind: "peer", "gateway" or "client". Like the name, it is only what that end claims.
        grant: The grant that a remote client has proved; None if it has proved the secret itself.
    """

    cluster: str
    name: str
    incarnation: int
    kind: str = "peer"
    grant: Grant | None = None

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
            [client.cluster, client.name, client.incarnation, client.kind, client.nonce],
            [server.cluster, server.name, server.incarnation, server.kind, nonce],
        ]
    )
    return hmac.new(secret, transcript, hashlib.sha256).digest()


class _Handshake:
    """The state that both ends of a handshake keep.

    Over TLS, set ``binding`` before the first message. Once ``done`` is True, ``remote`` and the
    negotiated ``idle_timeout`` are set.
    """

    _purpose: str
    _remote_purpose: str

    def __init__(
        self, me: Identity, secret: ClusterSecret, idle_timeout: float, nonce: bytes | None = None
    ) -> None:
        self.me = me
        self._secret = secret
        self.idle_timeout = idle_timeout
        self._nonce = nonce if nonce is not None else os.urandom(NONCE_SIZE)
        self.remote: Identity | None = None
        self.binding = b""
        self.done = False
        self._remote_grant: Grant | None = None
        self._remote_fingerprints: list[str] = []
        self._transcript: tuple[Hello, Identity, bytes] | None = None
        self._announced: tuple[bytes, ...] = ()
        self._remote_proof = b""
        self._remote_secret: bytes | None = None

    @property
    def remote_fingerprints(self) -> list[str]:
        """The fingerprints of the secrets that the remote end says it accepts.

        For a client with a credential, they name those of this end's secrets for which it has a key.
        """
        if self._remote_grant is None:
            return self._remote_fingerprints
        return [
            fingerprint(secret)
            for secret in accepted_secrets(self._secret)
            if fingerprint(self._key_for(secret)) in self._remote_fingerprints
        ]

    def _secrets(self) -> tuple[bytes, ...]:
        """Return the secrets, or a grant's keys, that this connection accepts; the primary first."""
        return tuple(map(self._key_for, accepted_secrets(self._secret)))

    def _key_for(self, secret: bytes) -> bytes:
        grant = self._remote_grant
        return secret if grant is None else grant.derive_key(secret, self.me.cluster)

    def announce_secrets(self) -> Reauthenticate | None:
        """Return the message to send if the remote end does not know this end's current secrets."""
        secrets = self._secrets()
        if secrets == self._announced:
            return None
        self._announced = secrets
        return Reauthenticate(self._proof(secrets[0], self._purpose), [*map(fingerprint, secrets)])

    def reauthenticate(self, message: Reauthenticate) -> None:
        """Record the remote end's new proof. Call `check_remote` next."""
        self._remote_proof = message.proof
        self._remote_fingerprints = message.fingerprints

    def check_remote(self) -> None:
        """Raise `AuthenticationFailed` if the secret that the remote end has proved was removed."""
        if not self._accepts_remote():
            assert self.remote is not None
            if self._remote_grant is not None:
                raise credential_mismatch(self._remote_grant, str(self.me))
            raise AuthenticationFailed(
                f"{self.me} no longer accepts the secret of {self.remote.name}: give both the "
                "current secret file"
            )

    def _accepts_remote(self) -> bool:
        """Return True if the remote end has proved a secret that this end accepts now.

        A proof of an unknown secret is kept, and does not cancel the earlier one. For example, the
        remote end may switch to a new secret before this end's file has it. The connection then rests
        on the old secret, until the new one arrives here and the kept proof can be verified.
        """
        secrets = self._secrets()
        for secret in secrets:
            if self._remote_proves(secret):
                self._remote_secret = secret
        return self._remote_secret in secrets

    def _verify_first_proof(self, proof: bytes) -> bool:
        self._remote_proof = proof
        if not self._accepts_remote():
            return False
        assert self._remote_secret is not None
        self._remote_fingerprints = [fingerprint(self._remote_secret)]
        return True

    def _first_proof(self) -> bytes:
        self._announced = self._secrets()[:1]
        return self._proof(self._announced[0], self._purpose)

    def _remote_proves(self, secret: bytes) -> bool:
        return hmac.compare_digest(self._proof(secret, self._remote_purpose), self._remote_proof)

    def _proof(self, secret: bytes, purpose: str) -> bytes:
        assert self._transcript is not None
        return _derive(secret, self.binding, purpose, *self._transcript)


class ClientHandshake(_Handshake):
    """The client's side of the connection handshake, as a state machine."""

    _purpose = "client"
    _remote_purpose = "server"

    @property
    def hello(self) -> Hello:
        """The first message of the handshake."""
        me = self.me
        grant = self._secret.grant if isinstance(self._secret, ClientCredential) else None
        return Hello(me.cluster, me.name, me.incarnation, me.kind, self._nonce, grant)

    def receive(self, message: object) -> Proof | None:
        """Process the server's next message; return the reply to send, if any.

        Raises:
            AuthenticationFailed: The server belongs to another cluster or has another secret.
            BadMessage: The message is invalid or out of order.
        """
        if isinstance(message, Challenge) and self._transcript is None:
            _check_greeting(message)
            server = Identity(message.cluster, message.name, message.incarnation, message.kind)
            self._transcript = self.hello, server, message.nonce
            if server.cluster != self.hello.cluster:
                raise _cluster_mismatch(self.hello.cluster, server.cluster)
            if not self._verify_first_proof(message.proof):
                if self.hello.grant is not None:
                    raise credential_mismatch(self.hello.grant, str(server))
                theirs = not self._remote_proves(b"")
                raise secret_mismatch(self.hello.name, bool(self._secret), server, theirs)
            self.remote = server
            return Proof(self._first_proof(), self.idle_timeout)
        if isinstance(message, Welcome) and self.remote is not None:
            self.idle_timeout = _negotiate_idle_timeout(self.idle_timeout, message.idle_timeout)
            self.done = True
            return None
        raise BadMessage(f"{type(message).__name__} in the middle of a handshake")


class ServerHandshake(_Handshake):
    """The server's side of the connection handshake, as a state machine."""

    _purpose = "server"
    _remote_purpose = "client"

    def receive(self, message: object) -> Challenge | Welcome:
        """Process the client's next message; return the reply to send.

        Raises:
            AuthenticationFailed: The client belongs to another cluster or has another secret.
            BadMessage: The message is invalid or out of order.
        """
        if isinstance(message, Hello) and self._transcript is None:
            _check_greeting(message)
            if message.cluster != self.me.cluster:
                raise _cluster_mismatch(message.cluster, self.me.cluster)
            me = self.me
            self._transcript = message, me, self._nonce
            self._remote_grant = message.grant
            proof = self._first_proof()
            return Challenge(me.cluster, me.name, me.incarnation, me.kind, self._nonce, proof)
        if isinstance(message, Proof) and self._transcript is not None and not self.done:
            hello = self._transcript[0]
            if not self._verify_first_proof(message.proof):
                if hello.grant is not None:
                    raise credential_mismatch(hello.grant, str(self.me))
                theirs = not self._remote_proves(b"")
                raise secret_mismatch(hello.name, theirs, self.me, bool(self._secret))
            self.remote = Identity(
                hello.cluster, hello.name, hello.incarnation, hello.kind, hello.grant
            )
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
    for name in (greeting.cluster, greeting.name, greeting.kind):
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
            f"{default} from the machine that started the cluster, or pass --secret-file FILE, "
            "which a loopback address always needs; in Python, pass credential_file or secret_file"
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


def credential_mismatch(grant: Grant, server: str) -> AuthenticationFailed:
    """Return the error for a credential that is forged, or stems from another secret."""
    return AuthenticationFailed(
        f"{grant} was not issued with the secret that {server} uses: ask for a new credential"
    )


def _cluster_mismatch(client: str, server: str) -> AuthenticationFailed:
    return AuthenticationFailed(
        f"the client is in cluster {client!r}, the server in {server!r}: use the same cluster.name"
    )
