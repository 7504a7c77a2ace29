"""The handshake: only a client with the secret gets in, and nothing can be replayed."""

import dataclasses
import re

import pytest

from paramserver.errors import AuthenticationFailed, BadMessage
from paramserver.rpc.wire.handshake import (
    NONCE_SIZE,
    ClientHandshake,
    Identity,
    ServerHandshake,
    channel_binding,
)
from paramserver.rpc.wire.messages import Challenge, Failure, Hello, Proof, Welcome

SECRET = b"the cluster's secret"
WORKER = Identity("north", "worker-1", 17)
SHARD = Identity("north", "shard-2", 18, "peer")


def client(identity: Identity = WORKER, secret: bytes = SECRET, nonce: int = 1) -> ClientHandshake:
    return ClientHandshake(identity, secret, 5.0, bytes([nonce]) * NONCE_SIZE)


def server(identity: Identity = SHARD, secret: bytes = SECRET, nonce: int = 2) -> ServerHandshake:
    return ServerHandshake(identity, secret, 5.0, bytes([nonce]) * NONCE_SIZE)


def test_both_learn_the_others_identity() -> None:
    one = client()
    other = server()
    challenge = other.receive(one.hello)
    proof = one.receive(challenge)
    assert (one.done, other.done) == (False, False)
    welcome = other.receive(proof)
    assert one.receive(welcome) is None
    assert (one.done, other.done) == (True, True)
    assert one.remote == SHARD
    assert other.remote == WORKER
    assert str(SHARD) == "shard-2 of cluster north"


@pytest.mark.parametrize(("certificate", "unix"), [(b"a relay's", False), (b"shard-2's", True)])
def test_proofs_cannot_be_relayed_into_another_tls_session(certificate: bytes, unix: bool) -> None:
    one = client()
    other = server()
    relay = server()
    one.binding = relay.binding = channel_binding(certificate, unix=unix)
    other.binding = channel_binding(b"shard-2's", unix=False)
    challenge = other.receive(one.hello)
    with pytest.raises(AuthenticationFailed):
        other.receive(one.receive(relay.receive(one.hello)))
    again = client()
    again.binding = one.binding
    with pytest.raises(AuthenticationFailed):
        again.receive(challenge)


def test_nonces_are_fresh_each_time() -> None:
    hellos = {ClientHandshake(WORKER, SECRET, 5.0).hello.nonce for _ in range(100)}
    challenges = {
        ServerHandshake(SHARD, SECRET, 5.0).receive(client().hello).nonce for _ in range(100)
    }
    assert len(hellos | challenges) == 200


DIFFERENT = "^worker-1 and shard-2 of cluster north hold different secrets: give both the same "
"""Both ends raise and send this text, so each log names both peers."""


def test_a_server_with_another_secret_is_named() -> None:
    one = client()
    other = server(secret=b"another")
    with pytest.raises(AuthenticationFailed, match=DIFFERENT):
        one.receive(other.receive(one.hello))
    assert one.remote is None


def test_a_client_with_another_secret_is_named() -> None:
    one = client(secret=b"another")
    other = server()
    other.receive(one.hello)
    proof = one.receive(server(secret=b"another").receive(one.hello))
    with pytest.raises(AuthenticationFailed, match=DIFFERENT):
        other.receive(proof)
    assert not other.done


def test_missing_secret_is_reported() -> None:
    needs = "^shard-2 of cluster north has a secret, and worker-1 was given none: give it the same"
    with pytest.raises(AuthenticationFailed, match=needs):
        client(secret=b"").receive(server().receive(client(secret=b"").hello))
    bare = "^shard-2 of cluster north has no secret, and worker-1 was given one: leave out --secret"
    with pytest.raises(AuthenticationFailed, match=bare):
        client().receive(server(secret=b"").receive(client().hello))
    for secret, own, text in ((b"", SECRET, needs), (SECRET, b"", bare)):
        other = server(secret=own)
        other.receive(client().hello)
        proof = client(secret=secret).receive(server(secret=secret).receive(client().hello))
        with pytest.raises(AuthenticationFailed, match=text):
            other.receive(proof)


def test_cluster_mismatch_is_reported_by_both_ends() -> None:
    south = Identity("south", "worker-1", 17)
    text = re.escape(
        "the client is in cluster 'south', the server in 'north': use the same cluster.name"
    )
    with pytest.raises(AuthenticationFailed, match=text):
        server().receive(client(south).hello)
    one = client(south)
    lying = dataclasses.replace(one.hello, cluster="north")
    with pytest.raises(AuthenticationFailed, match=text):
        one.receive(server().receive(lying))


def test_replayed_challenge_is_rejected() -> None:
    old = server().receive(client(nonce=1).hello)
    with pytest.raises(AuthenticationFailed):
        client(nonce=3).receive(old)


def test_replayed_proof_is_rejected() -> None:
    one = client()
    first = server(nonce=2)
    proof = one.receive(first.receive(one.hello))
    second = server(nonce=4)
    second.receive(one.hello)
    with pytest.raises(AuthenticationFailed):
        second.receive(proof)


def test_reflected_proof_is_rejected() -> None:
    one = client()
    other = server()
    challenge = other.receive(one.hello)
    assert isinstance(challenge, Challenge)
    with pytest.raises(AuthenticationFailed):
        other.receive(Proof(challenge.proof, 5.0))


def test_a_server_cannot_be_made_to_prove_for_a_client() -> None:
    # The attacker connects to a server under its victim's name, and replays the proof.
    victim = server(identity=SHARD, nonce=7)
    as_client = Hello("north", "shard-2", 18, "peer", bytes([7]) * NONCE_SIZE)
    reflected = server(identity=WORKER, nonce=1).receive(as_client)
    assert isinstance(reflected, Challenge)
    victim.receive(client(WORKER, nonce=1).hello)
    with pytest.raises(AuthenticationFailed):
        victim.receive(Proof(reflected.proof, 5.0))


@pytest.mark.parametrize(
    "change",
    [
        {"cluster": "north"},
        {"name": "worker-2"},
        {"incarnation": 99},
        {"kind": "client"},
        {"nonce": bytes(NONCE_SIZE)},
    ],
    ids=str,
)
def test_proof_covers_every_hello_field(change: dict[str, object]) -> None:
    one = client()
    other = server()
    said = dataclasses.replace(one.hello, **change)  # type: ignore[arg-type]
    challenge = other.receive(said)
    if said == one.hello:
        assert one.receive(challenge) is not None
        return
    with pytest.raises(AuthenticationFailed):
        one.receive(challenge)


@pytest.mark.parametrize(
    "change",
    [
        {"name": "shard-9"},
        {"incarnation": 1},
        {"kind": "x"},
        {"nonce": bytes(NONCE_SIZE)},
        {"proof": b""},
    ],
    ids=str,
)
def test_proof_covers_every_challenge_field(change: dict[str, object]) -> None:
    one = client()
    challenge = server().receive(one.hello)
    assert isinstance(challenge, Challenge)
    with pytest.raises(AuthenticationFailed):
        one.receive(dataclasses.replace(challenge, **change))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "change",
    [
        {"nonce": b""},
        {"nonce": bytes(NONCE_SIZE + 1)},
        {"name": "a\nb"},
        {"name": "\x1b[2J"},
        {"kind": "x" * 201},
        {"cluster": "\0"},
    ],
    ids=str,
)
def test_invalid_names_and_nonces_are_rejected(change: dict[str, object]) -> None:
    hello = dataclasses.replace(client().hello, **change)  # type: ignore[arg-type]
    with pytest.raises(BadMessage):
        server().receive(hello)
    challenge = server().receive(client().hello)
    assert isinstance(challenge, Challenge)
    with pytest.raises(BadMessage):
        client().receive(dataclasses.replace(challenge, **change))  # type: ignore[arg-type]


def test_messages_out_of_order_are_rejected() -> None:
    strange = [Proof(b"", 5.0), Welcome(5.0), Failure("x", "y", {}), "text", None]
    for message in [*strange, client().hello]:
        with pytest.raises(BadMessage, match="in the middle of a handshake"):
            client().receive(message)
    for message in strange:
        with pytest.raises(BadMessage, match="in the middle of a handshake"):
            server().receive(message)
    other = server()
    other.receive(client().hello)
    with pytest.raises(BadMessage, match="Hello in the middle"):
        other.receive(client().hello)
    one = client()
    challenge = server().receive(one.hello)
    one.receive(challenge)
    with pytest.raises(BadMessage, match="Challenge in the middle"):
        one.receive(challenge)


def test_messages_after_handshake_are_rejected() -> None:
    one = client()
    other = server()
    proof = one.receive(other.receive(one.hello))
    other.receive(proof)
    for message in (proof, one.hello):
        with pytest.raises(BadMessage):
            other.receive(message)
