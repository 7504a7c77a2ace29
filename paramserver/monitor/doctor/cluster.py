"""Tests the connections between this machine and a running cluster, in both directions."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

from paramserver.base import (
    DIAL_BACK_TIMEOUT,
    PROBE_TIMEOUT,
    escape_controls,
    new_identity,
    pluralize,
)
from paramserver.cluster import advertised_host
from paramserver.cluster.messages import GetHealth
from paramserver.config import ClusterConfig, ClusterSecret, Keyring, is_loopback, split_address
from paramserver.coordination import MemberInfo, connect_observer
from paramserver.errors import AddressInUse, NotReady, ParamserverError, Unsupported
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.messages import BytesRequest, DialBack, DialBackReply
from paramserver.monitor.doctor.rotation import check_secrets
from paramserver.monitor.health.assessment import degrading
from paramserver.rpc import (
    ConnectionPool,
    Identity,
    Listener,
    Network,
    ReceiveBudget,
    Request,
    Response,
    TcpNetwork,
    is_local,
)

MAX_CONCURRENT_TESTS = 32
LARGE_MESSAGE_BYTES = 32 << 10
"""The size of a message that fills several packets, even with jumbo frames."""


class _Result(NamedTuple):
    """The result of testing the connections to and from one member.

    ``error`` says why this machine cannot reach the member. If the member is reachable, ``back``
    describes its attempt to connect back to this machine, or ``refusal`` says why it made no attempt.
    ``loses_large`` is True if a large message was lost, although a small one arrived after it.
    """

    member: MemberInfo
    error: str | None = None
    back: DialBackReply | None = None
    refusal: str | None = None
    loses_large: bool = False

    @property
    def same_host(self) -> bool:
        return self.back is not None and is_local(self.back.address)

    @property
    def inbound(self) -> str:
        """The outcome of the member's attempt to connect back, as the report shows it."""
        if self.back is None:
            return "not tested"
        if self.back.connected:
            return "ok"
        return "same host" if self.same_host else "FAILED"


async def check_cluster(
    cluster: ClusterConfig, join: str | None, secret: ClusterSecret, output: Callable[[str], None]
) -> int:
    """Connect to every peer, have each connect back, and print the findings and the cluster's health.

    Args:
        cluster: The cluster's configuration. Peers connect back to its ``host`` and ``port``; a
            loopback host is replaced by all interfaces if the cluster is on other machines.
        join: The address of the embedded coordinator; if None, the configured ZooKeeper is used.
        secret: The cluster's secret.
        output: Called with each line of the report.

    Returns:
        The exit code: 0 if no problem was found, otherwise 3.
    """
    findings = Findings(lambda line: output(escape_controls(line)))
    identity = Identity(cluster.name, *new_identity(None), "client")
    network = TcpNetwork(identity, secret, cluster.tls)
    output("Coordinator")
    try:
        async with connect_observer(cluster, join, network) as coordinator:
            members = sorted(await coordinator.members.read(), key=lambda member: member.name)
            findings.ok(f"{coordinator.host} lists {pluralize(len(members), 'peer')}")
    except NotReady as error:
        findings.problem(str(error))
        return findings.end()
    if not members:
        findings.problem(f"cluster {cluster.name} has no peers", "Run `paramserver start`.")
        return findings.end()
    findings.heading("Connections")
    async with contextlib.AsyncExitStack() as stack:
        pool = ConnectionPool(network)
        stack.push_async_callback(pool.close)
        name, port, listener = await _listen(findings, network, cluster, join, members)
        stack.push_async_callback(listener.close, PROBE_TIMEOUT)
        request = DialBack(port, name)
        limit = asyncio.Semaphore(MAX_CONCURRENT_TESTS)
        results = await asyncio.gather(*(_test(pool, one, request, limit) for one in members))
        _report_connections(findings, results, port)
        _report_name(findings, results, name)
        reachable = [one.member for one in results if one.error is None]
        if isinstance(secret, Keyring):
            findings.heading("Secrets")
            await check_secrets(findings, pool, secret, identity.name, members, reachable)
        findings.heading("Health")
        await _report_health(findings, pool, reachable)
    return findings.end()


async def _listen(
    findings: Findings,
    network: Network,
    cluster: ClusterConfig,
    join: str | None,
    members: Sequence[MemberInfo],
) -> tuple[str, int, Listener]:
    """Open a test listener where a peer on this machine would listen, for members to dial.

    The result is the host and the port that such a peer would advertise, and the listener.
    """

    def refuse(request: Request[object]) -> Response:
        raise Unsupported("this is `paramserver doctor`, which serves no requests")

    host = cluster.host
    remote = [one.address for one in members if not is_local(one.address)]
    if is_loopback(host) and remote:
        host = "::" if remote[0].startswith("[") else "0.0.0.0"
    try:
        bound, listener = await network.listen(host, cluster.port, refuse, ReceiveBudget())
    except AddressInUse:
        findings.note(f"port {cluster.port} is in use: testing another one")
        bound, listener = await network.listen(host, 0, refuse, ReceiveBudget())
    name = await advertised_host(cluster.model_copy(update={"host": host}), join)
    return name, split_address(bound)[1], listener


async def _test(
    pool: ConnectionPool, member: MemberInfo, request: DialBack, limit: asyncio.Semaphore
) -> _Result:
    async with limit:
        try:
            remote = (await pool.connection(member.address, DIAL_BACK_TIMEOUT)).remote
        except ParamserverError as error:
            return _Result(member, str(error))
        if (remote.name, remote.incarnation) != member.id:
            return _Result(member, f"{member.address} leads to another peer, {remote.name}")
        loses_large = not await _exchanges_large_message(pool, member.address)
        try:
            back = await pool.request(member.address, request, timeout=3 * DIAL_BACK_TIMEOUT)
        except ParamserverError as error:
            return _Result(member, refusal=str(error))
        return _Result(member, back=back, loses_large=loses_large)


async def _exchanges_large_message(pool: ConnectionPool, address: str) -> bool:
    """Send a large message both ways. If it stalls, only the pool's bulk connection is blocked."""
    body = memoryview(bytearray(LARGE_MESSAGE_BYTES))
    try:
        await pool.request(
            address, BytesRequest(len(body)), [body], into=[body], timeout=DIAL_BACK_TIMEOUT
        )
    except ParamserverError:
        return False
    return True


def _report_connections(findings: Findings, results: Sequence[_Result], port: int) -> None:
    rows = [["peer", "address", "from this machine", f"to this machine, port {port}"]]
    for result in results:
        forth = "ok" if result.error is None and not result.loses_large else "FAILED"
        rows.append([result.member.name, result.member.address, forth, result.inbound])
    findings.table(rows, "<<<<")
    for member, error, _, refusal, _ in results:
        if refusal is not None:
            findings.problem(f"{member.name} could not be asked to connect back: {refusal}")
        elif error is not None and "shard" in member.roles:
            findings.problem(
                f"this machine cannot connect to shard {member.name}: {error}",
                f"Open {member.address} to this machine, or correct the shard's --listen or "
                "cluster.advertise.",
            )
        elif error is not None:
            findings.note(f"{member.name} holds no slices, so this machine need not reach it")
    if lossy := [result.member.name for result in results if result.loses_large]:
        findings.problem(
            f"small messages reach {', '.join(lossy)}, but large ones are lost: the network "
            "probably drops packets that are as large as the interface's MTU",
            "Lower the MTU on both machines (`ip link set DEVICE mtu 1280`), or let ICMP through.",
        )
    blocked = [result for result in results if result.inbound == "FAILED"]
    if blocked:
        assert blocked[0].back is not None
        findings.problem(
            f"{', '.join(one.member.name for one in blocked)} cannot connect to this machine at "
            f"{blocked[0].back.address}, so it can run workers and drivers, but no shard",
            "Open a port in the firewall, and test it with --listen 0.0.0.0:PORT.",
        )


def _report_name(findings: Findings, results: Sequence[_Result], name: str) -> None:
    """Report the peers for which the advertised host ``name`` is not this machine."""
    lookups = {r.member.name: r.back.resolves for r in results if r.back and not r.same_host}
    if unknown := [peer for peer, found in lookups.items() if found == "nothing"]:
        text = f"{', '.join(unknown)} cannot resolve {name}, which a shard here would advertise"
        findings.problem(text, "Listen on an IP address, or set cluster.advertise.")
    if elsewhere := [peer for peer, found in lookups.items() if found == "other"]:
        findings.note(
            f"for {', '.join(elsewhere)}, the host {name} that a shard here would advertise is not "
            "the address that was tested"
        )


async def _report_health(
    findings: Findings, pool: ConnectionPool, reachable: Sequence[MemberInfo]
) -> None:
    if not reachable:
        findings.problem("no peer can be asked about the cluster's health")
        return
    try:
        reply = await pool.request(reachable[0].address, GetHealth(), timeout=DIAL_BACK_TIMEOUT)
    except ParamserverError as error:
        findings.problem(f"cannot ask {reachable[0].name} about the cluster's health: {error}")
        return
    problems = degrading(reply.problems)
    for problem in problems:
        findings.problem(problem["message"])
    if not problems:
        findings.ok("the cluster reports no problems")
