"""Connections with a credential: what its holder cannot forge or use up, and how it ends."""

from __future__ import annotations

import contextlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from paramserver.config import ClientCredential, accepted_secrets, fingerprint, write_credential
from paramserver.errors import AuthenticationFailed, NotReady, PermissionDenied
from paramserver.rpc import CredentialNetwork, Gateway, ReceiveBudget, Request, Response
from paramserver.rpc.tcp.gateway import Routes
from paramserver.rpc.tcp.tls import certificates
from paramserver.rpc.wire.handshake import ClientHandshake
from tests.harness.certificates import Authority
from tests.harness.keyrings import NEW, OLD, PHASES, new_credential, new_keyring, write_secrets
from tests.harness.wire import (
    ME,
    SECONDS,
    SECRET,
    YOU,
    Query,
    Reply,
    both_loops,
    connected,
    echo,
    serving,
    until,
)

READER = new_credential("reader", [SECRET], ME.cluster)
WRITER = new_credential("writer", [SECRET], ME.cluster)


async def refusal(address: str, secret: Any, **options: Any) -> str:
    """Return the reason why a connection is refused."""
    with pytest.raises(NotReady) as caught:
        async with connected(address, secret=secret, **options):
            pass
    return str(caught.value)


def network_of(credential: ClientCredential, path: Path, tls: Any = None) -> CredentialNetwork:
    write_credential(path, credential)
    return CredentialNetwork(YOU, path, tls, idle_timeout=SECONDS)


@pytest.mark.parametrize("reflects", [False, True])
@both_loops
async def test_a_grant_cannot_be_edited_or_left_out(
    reflects: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def accept_any_server(handshake: Any, proof: bytes) -> bool:
        if reflects:
            handshake._first_proof = lambda: proof
        return True

    monkeypatch.setattr(ClientHandshake, "_verify_first_proof", accept_any_server)
    grant = READER.grant
    edits = None, WRITER.grant, grant._replace(expires=grant.expires + 1), grant._replace(name="b")
    forged = [READER.model_copy(update={"grant": edit}) for edit in edits]
    forged.append(new_credential("reader", [SECRET], "another cluster"))
    forged.append(new_credential("writer", accepted_secrets(READER), ME.cluster))
    async with serving(echo) as server:
        for credential in forged:
            assert "secret" in await refusal(server.address, credential)


@pytest.mark.parametrize("signs", [False, True], ids=["own certificate", "one that it signs"])
@both_loops
async def test_a_holder_cannot_pose_as_a_peer(signs: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    impostor = READER
    (own,) = READER.endorsements
    if signs:
        key = Ed25519PrivateKey.generate()
        with monkeypatch.context() as patch:
            patch.setattr(certificates, "_AUTHORITY", certificates._MEMBER)
            patch.setattr(certificates, "_MEMBER", x509.Name.from_rfc4514_string("CN=impostor"))
            leaf = certificates._sign(key, load_pem_private_key(READER.private_key.encode(), None))
        chain = own._replace(certificate=leaf + own.certificate)
        impostor = READER.model_copy(
            update={"endorsements": (chain,), "private_key": certificates._to_pem(key)}
        )
    # TLS must stop it: a victim that got further would begin a handshake that could be relayed.
    monkeypatch.delattr(ClientHandshake, "hello")
    async with serving(echo, secret=impostor) as server:
        for victim in (SECRET, WRITER, READER):
            with pytest.raises(AuthenticationFailed):
                async with connected(server.address, secret=victim):
                    pass


@both_loops
async def test_a_holder_gets_no_shared_memory_and_no_gateway(tmp_path: Path) -> None:
    async def locate(address: str) -> str:
        return server.address

    async with serving(echo, gateway=Gateway(SECRET, locate, SECONDS)) as server:
        await server.announce(server.address)
        async with connected(server.address, secret=WRITER):
            (served,) = server.connections
            assert (served.remote.grant, served._shm_writer) == (WRITER.grant, None)
        with pytest.raises(OSError, match="gateway"):
            await Routes(WRITER, server.address).connect("127.0.0.1:1", SECONDS)
    async with serving(echo, host=f"unix:{tmp_path}/s") as server:
        assert "only over TCP" in await refusal(server.address, WRITER)


@both_loops
async def test_readers_take_neither_all_connections_nor_the_memory_for_pushes() -> None:
    budget = ReceiveBudget()

    def report_budget(request: Request[Query]) -> Response:
        return Response(Reply("held", budget.held))

    async with (
        serving(report_budget, budget=budget, max_connections=8) as server,
        contextlib.AsyncExitStack() as stack,
    ):
        for credential, share, held in ((READER, 4, 0), (WRITER, 2, 8192)):
            for _ in range(share):
                last = await stack.enter_async_context(connected(server.address, secret=credential))
            assert f"has {share} connections of" in await refusal(server.address, credential)
            reply = await last.request(Query("x"), [bytes(8192)], timeout=SECONDS)
            assert reply == Reply("held", held)
        await stack.enter_async_context(connected(server.address))


@both_loops
async def test_expiry_closes_open_connections_and_a_renewed_file_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(time=lambda: 99)
    monkeypatch.setattr("paramserver.rpc.tcp.connection.time", clock)
    monkeypatch.setattr("paramserver.rpc.tcp.connection.EXPIRY_CHECK_INTERVAL", 0.005)
    network = network_of(new_credential("reader", [SECRET], ME.cluster, 100), tmp_path / "file")
    async with serving(echo) as server:
        channel = await network.connect(server.address, SECONDS)
        clock.time = lambda: 100
        await until(lambda: channel.closed)
        with pytest.raises(PermissionDenied, match="expired 1970-01-01 00:01:40 UTC"):
            await network.connect(server.address, SECONDS)
        write_credential(tmp_path / "file", READER)
        await (await network.connect(server.address, SECONDS)).close()


@pytest.mark.parametrize("site", [False, True], ids=["derived certificates", "cluster.tls"])
@both_loops
async def test_a_rotation_ends_only_the_credentials_from_before_it(
    site: bool, tmp_path: Path
) -> None:
    tls = Authority(tmp_path).issue("a") if site else None
    keyring = new_keyring(tmp_path / "secret", PHASES[1])
    revoked, *kept = (
        network_of(new_credential("reader", secrets, ME.cluster), tmp_path / str(phase), tls)
        for phase, secrets in enumerate(PHASES[:3])
    )
    async with serving(echo, secret=keyring, tls=tls) as server:
        channel = await revoked.connect(server.address, SECONDS)
        name = f"{YOU.name} ({READER.grant})"
        assert server.client_fingerprints() == [(name, [fingerprint(OLD)])]
        for secrets in PHASES[1:]:
            write_secrets(keyring.path, secrets)
            keyring.reload()
            for network in kept:
                other = await network.connect(server.address, SECONDS)
                await other.request(Query("x"), timeout=SECONDS)
                assert (name, [*map(fingerprint, secrets)]) in server.client_fingerprints()
                await other.close()
        assert keyring.secrets == (NEW,)
        await until(lambda: channel.closed)
        with pytest.raises(PermissionDenied, match="ask for a new credential"):
            await revoked.connect(server.address, SECONDS)
