"""Shows which secrets the processes of a cluster hold, so that an operator can follow a rotation."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from paramserver.base import DIAL_BACK_TIMEOUT, pluralize
from paramserver.config import (
    ClusterSecret,
    Keyring,
    accepted_secrets,
    describe_secrets,
    fingerprint,
)
from paramserver.coordination import MemberInfo
from paramserver.errors import ParamserverError
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.messages import GetFingerprints, GetFingerprintsReply
from paramserver.rpc import ConnectionPool, Listener, Request, Response


def send_fingerprints(
    request: Request[GetFingerprints], secret: ClusterSecret, listener: Listener
) -> Response:
    """Reply with the fingerprints of this peer's secrets, and of those of its connected processes."""
    own = [fingerprint(one) for one in accepted_secrets(secret)]
    problem = secret.problem if isinstance(secret, Keyring) else ""
    return Response(GetFingerprintsReply(own, listener.client_fingerprints(), problem))


async def check_secrets(
    findings: Findings,
    pool: ConnectionPool,
    keyring: Keyring,
    me: str,
    members: Sequence[MemberInfo],
    reachable: Sequence[MemberInfo],
) -> None:
    """Report each peer and each connected client whose secrets differ from those of ``keyring``.

    Args:
        findings: Receives the report.
        pool: Connections to the peers.
        keyring: The secrets of this machine.
        me: The name under which this process connects.
        members: All peers. Those that are not ``reachable`` are known by their own connections.
        reachable: The peers to ask.
    """

    async def ask(member: MemberInfo) -> GetFingerprintsReply | None:
        try:
            return await pool.request(member.address, GetFingerprints(), timeout=DIAL_BACK_TIMEOUT)
        except ParamserverError as error:
            findings.problem(f"cannot ask {member.name} about its secrets: {error}")
            return None

    expected = tuple(map(fingerprint, keyring.secrets))
    before = len(findings.problems)
    findings.note(f"{keyring.path} {describe_secrets(expected)}")
    holders: dict[tuple[str, ...], set[str]] = {}
    for member, reply in zip(reachable, await asyncio.gather(*map(ask, reachable)), strict=True):
        if reply is None:
            continue
        if reply.problem:
            findings.problem(f"{member.name} ignores its secret file: {reply.problem}")
        for name, held in [(member.name, reply.own), *reply.clients]:
            if name != me:
                holders.setdefault(tuple(held), set()).add(name)
    known = {name for names in holders.values() for name in names}
    for secrets, names in sorted(holders.items()):
        if secrets != expected:
            subject = ("each of " if len(names) > 1 else "") + ", ".join(sorted(names))
            findings.problem(
                f"{subject} {describe_secrets(secrets)}",
                "Give every process the same secret file before you go on with the rotation. "
                "A client with a credential needs one that was issued from that file.",
            )
    if unknown := [member.name for member in members if member.name not in known]:
        findings.problem(f"the secrets of {', '.join(unknown)} are unknown: no peer reports them")
    if len(findings.problems) == before:
        clients = pluralize(len(known) - len(members), "connected client")
        findings.ok(f"the same secrets are held by {pluralize(len(members), 'peer')} and {clients}")
