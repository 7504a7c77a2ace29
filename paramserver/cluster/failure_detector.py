"""Detects dead and unresponsive peers before their coordinator sessions expire.

Election candidates monitor the leader, and the leader monitors all members, for two failures:

- Dead: the process exited, so its connections close and its port refuses connections or belongs to
  a new incarnation. After a short grace period the observer deletes the peer's coordinator nodes.
- Silent: the peer misses probes for `cluster.failure_timeout` because it is frozen, partitioned, or
  its machine is down. It remains a member until its session expires.

Both kinds count as `unreachable`, and the leader fails their slices over immediately. If a majority
is silent, the leader assumes that it is partitioned itself and steps down.

A false positive costs a replica but never an update: leader writes are fenced, and a live member
registers again before its slices count as lost (see `paramserver.coordination.removal`).
"""

from __future__ import annotations

import asyncio
import logging
import math
from dataclasses import KW_ONLY, dataclass

from paramserver.base import (
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    PROBE_INTERVAL,
    PROBE_TIMEOUT,
    REFUSED_BACKOFF_FRACTION,
    SUSPECT_AFTER_REFUSED,
    SUSPECT_LEADER_AFTER_REFUSED,
    Backoff,
    Notifier,
    PeerId,
    Wakeup,
)
from paramserver.cluster.map_view import MapView
from paramserver.cluster.messages import Probe, ProbeReply
from paramserver.coordination import Coordinator, Member
from paramserver.errors import Fenced, NotReady, ParamserverError, RequestFailed, StoreError
from paramserver.rpc import Channel, ConnectionPool

log = logging.getLogger(__name__)

EXIT_PROBES = 4
"""The number of probes after which `has_exited` gives up."""


class PeerGone(Exception):
    """A peer's address refuses connections or now belongs to another process."""


async def has_exited(pool: ConnectionPool, name: str, address: str) -> bool:
    """Probe a peer, and return True if its process has exited.

    The scheduler uses this to detect dead workers. A peer has exited if its address refuses
    connections, or if a peer with another name answers there. A dying process closes its sockets one by
    one, so a probe that fails otherwise is repeated.
    """
    for _ in range(EXIT_PROBES):
        try:
            return (await pool.request(address, Probe(), timeout=PROBE_INTERVAL)).name != name
        except ParamserverError as error:
            if isinstance(error.__cause__, ConnectionRefusedError):
                return True
        await asyncio.sleep(MIN_RETRY_DELAY)
    return False


async def is_gone(pool: ConnectionPool, member: Member) -> bool:
    """Return True if a member's process has ended, so that a recovery need not wait for it.

    It has ended if its address refuses connections, or belongs to another peer or incarnation. A member
    that is only silent may still be alive, so the result for it is False.
    """
    try:
        connection = await pool.connection(member.address, PROBE_TIMEOUT)
    except ParamserverError as error:
        return isinstance(error.__cause__, ConnectionRefusedError)
    if connection.remote.name != member.name:
        return True
    return connection.remote.incarnation != member.incarnation and await _answers(connection)


async def _answers(connection: Channel) -> bool:
    """Return True if the process at the other end of a connection answers a probe.

    A connection to another incarnation of a peer does not prove that the peer is dead. Incarnations
    have no order, so it may be one to the peer's predecessor, whose machine failed without closing it.
    """
    try:
        await connection.request(Probe(), timeout=PROBE_INTERVAL)
    except ParamserverError:
        return False
    return True


@dataclass(eq=False, repr=False)
class FailureDetector:
    """Keeps a connection to each monitored peer and, on the leader, probes it.

    Args:
        coordinator: Membership and leader election.
        pool: Connections reserved for probes, which must not queue behind bulk data.
        view: The cluster map.
        me: This peer.
        timeout: Timeout of connections and probes, in seconds.
        failure_timeout: Seconds of missed probes after which a peer is silent.
        hosts_coordinator: True if this peer hosts the coordinator, so all members can reach it.

    Attributes:
        changes: Notified when `unreachable` changes, when a peer's first probe ends, and when an
            `unconfirmed` peer responds, which a chain repair may be waiting for.
        replies: The reply of each member that responded to its latest probe.
    """

    coordinator: Coordinator
    pool: ConnectionPool
    view: MapView
    me: PeerId
    timeout: float
    _: KW_ONLY
    failure_timeout: float
    hosts_coordinator: bool

    def __post_init__(self) -> None:
        self._max_missed = math.ceil(self.failure_timeout / PROBE_INTERVAL)
        self._wakeup = Wakeup()
        self._watched: dict[PeerId, tuple[str, asyncio.Task[None]]] = {}
        self._seen_alive: set[PeerId] = set()
        self._suspects: set[PeerId] = set()
        self._refusing: set[PeerId] = set()
        self._missed: dict[PeerId, int] = {}  # consecutive missed probes
        self._reported: frozenset[PeerId] = frozenset()
        self.changes = Notifier()
        self.replies: dict[PeerId, ProbeReply] = {}

    def __repr__(self) -> str:
        return f"<FailureDetector of {self.me}, monitoring {len(self._watched)} peers>"

    @property
    def unreachable(self) -> frozenset[PeerId]:
        """The peers that are `silent` or refuse connections."""
        return self.silent | self._refusing

    @property
    def silent(self) -> frozenset[PeerId]:
        """The peers that miss probes but do not refuse connections, so they may be alive.

        Empty if a majority misses probes, because then this peer is probably the partitioned one.
        """
        if self._majority_missed(self._max_missed - 1):
            return frozenset()
        return frozenset(self._peers_that_missed(self._max_missed) - self._refusing)

    @property
    def unconfirmed(self) -> frozenset[PeerId]:
        """The members that have not responded to the leader's latest liveness probe."""
        others = self._members().keys() - {self.me}
        return frozenset(peer for peer in others if self._missed.get(peer) != 0)

    @property
    def unresponsive(self) -> frozenset[PeerId]:
        """The peers that miss probes, or at whose address another process answers.

        Unlike `silent`, this set is not emptied when a majority misses probes.
        """
        strangers = {p for p, reply in self.replies.items() if (reply.name, reply.incarnation) != p}
        return frozenset(self._peers_that_missed(self._max_missed) | strangers)

    @property
    def has_probed_all(self) -> bool:
        """True once every other member has responded to a probe of this leader, or missed one.

        A member that refuses connections needs no probe. It is usually the previous leader, whose next
        probe may be a whole interval away, and the failover of its slices waits for this property.
        """
        return self._members().keys() - {self.me} - self._refusing <= self._missed.keys()

    def _peers_that_missed(self, missed: int) -> set[PeerId]:
        """Return the peers that missed at least ``missed`` consecutive probes."""
        return {peer for peer, count in self._missed.items() if count >= missed}

    def _majority_missed(self, missed: int) -> bool:
        """Return True if most failure domains have missed at least ``missed`` probes in a row.

        Each remote host is one domain, because its peers fail together if it loses power. This peer's
        own domain counts as responsive. A peer that was never reached and is not in the map is ignored,
        because it may be reachable only from its own host. The exception is when none of the monitored
        peers was ever reached or is in the map, and this peer does not host the coordinator: then this
        peer is probably the isolated one.
        """
        silent = self._peers_that_missed(missed)
        watched = self._watched.keys()
        known = watched & (self._seen_alive | {member.id for member in self.view.map.members})
        if not known and not self.hosts_coordinator:
            known = set(watched)
        addresses = {peer: self._watched[peer][0] for peer in known}
        hosts = {peer: address.rpartition(":")[0] for peer, address in addresses.items()}
        mine = self.coordinator.members.own_info
        own_host = mine.address.rpartition(":")[0] if mine is not None else None
        # In a single-host cluster, each peer is its own failure domain.
        domains = {peer: host for peer, host in hosts.items() if host != own_host} or addresses
        all_domains = set(domains.values())
        responsive = {domain for peer, domain in domains.items() if peer not in silent}
        return 2 * len(all_domains - responsive) > len(all_domains) + 1

    def _report_changes(self) -> None:
        """Log and notify if the set of `unreachable` peers changed."""
        unreachable = self.unreachable
        for peer in sorted(unreachable ^ self._reported):
            log.debug("%s is %s", peer, "unreachable" if peer in unreachable else "reachable again")
        if unreachable != self._reported:
            self._reported = unreachable
            self.changes.notify()

    def wake(self) -> None:
        """Make the detector check the peers soon, as the members or the leader may have changed."""
        self._wakeup.set()

    async def run(self) -> None:
        """Monitor peers and remove dead ones, until cancelled."""
        try:
            while True:
                known = self._members() | self._leader()
                self._seen_alive &= known.keys()
                self._suspects &= known.keys()
                suspects = sorted(self._suspects)
                targets = self._targets() | {peer: known[peer] for peer in suspects}
                for peer in [peer for peer in self._watched if peer not in targets]:
                    self._watched.pop(peer)[1].cancel()
                    self._refusing.discard(peer)
                    self._missed.pop(peer, None)
                    self.replies.pop(peer, None)
                    self._reported -= {peer}
                for peer, address in targets.items():
                    self._watch(peer, address)
                for peer in suspects:
                    await self._remove(peer, known[peer])
                if self.coordinator.election.leads and self._majority_missed(self._max_missed):
                    await self._step_down()
                await self._wakeup.wait(POLL_INTERVAL)
        finally:
            tasks = [task for _, task in self._watched.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _leader(self) -> dict[PeerId, str]:
        leader = self.coordinator.leader()
        return {leader.id: leader.address} if leader else {}

    def _members(self) -> dict[PeerId, str]:
        members = self.coordinator.members.current.values()
        return {member.id: member.address for member in members}

    def _targets(self) -> dict[PeerId, str]:
        """Return the addresses of the peers that this peer monitors.

        The leader monitors all other members. Every other peer monitors only the leader.
        """
        peers = self._members() if self.coordinator.election.leads else self._leader()
        peers.pop(self.me, None)
        return peers

    def _watch(self, peer: PeerId, address: str) -> None:
        known = self._watched.get(peer)
        if known is not None and known[0] == address:
            return
        if known is not None:
            known[1].cancel()
        task = asyncio.create_task(self._monitor(peer, address), name=f"monitor {peer}")
        self._watched[peer] = address, task

    async def _monitor(self, peer: PeerId, address: str) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_connected(peer, address))
            group.create_task(self._probe(peer, address))

    async def _probe(self, peer: PeerId, address: str) -> None:
        """Probe a peer periodically while this peer is the leader.

        Late responses count too, because a slow link may have much data queued ahead of them.
        """
        loop = asyncio.get_running_loop()
        probe: asyncio.Task[bool | None] | None = None
        try:
            while True:
                next_at = loop.time() + PROBE_INTERVAL
                before = self._missed.get(peer)
                if self.coordinator.election.leads:
                    if probe is None:
                        probe = asyncio.create_task(self._send_probe(peer, address))
                    await asyncio.wait((probe,), timeout=PROBE_INTERVAL)
                    responded = probe.result() if probe.done() else False
                    if probe.done():
                        probe = None
                    if not responded:
                        self.replies.pop(peer, None)
                    if responded is not None:
                        self._missed[peer] = 0 if responded else (before or 0) + 1
                        if before is None or (responded and before != 0):
                            self.changes.notify()
                    if self._missed.get(peer) == self._max_missed:
                        level = logging.WARNING if peer in self._seen_alive else logging.DEBUG
                        log.log(level, "%s is not responding to probes", peer.name)
                        self.wake()
                else:
                    self._missed.pop(peer, None)
                if not before == self._missed.get(peer) == 0:  # the check visits every peer
                    self._report_changes()
                await asyncio.sleep(next_at - loop.time())
        finally:
            if probe is not None:
                probe.cancel()
                await asyncio.gather(probe, return_exceptions=True)

    async def _send_probe(self, peer: PeerId, address: str) -> bool | None:
        """Return whether a peer responds to a probe, or None if it cannot be probed now."""
        try:
            self.replies[peer] = await self.pool.request(address, Probe(), timeout=self.timeout)
        except RequestFailed:
            return False
        except ParamserverError as error:
            log.debug("cannot probe %s: %s", peer, error)
            return None
        return True

    async def _keep_connected(self, peer: PeerId, address: str) -> None:
        """Stay connected to a peer, and suspect it if it is gone for a whole grace period."""
        loop = asyncio.get_running_loop()
        backoff = Backoff(limit=POLL_INTERVAL)
        since = None
        while True:
            try:
                connection = await self._connect(peer, address)
            except PeerGone:
                self._refusing.add(peer)
                self._report_changes()
                since = loop.time() if since is None else since
                is_leader = peer in self._leader()
                grace = SUSPECT_LEADER_AFTER_REFUSED if is_leader else SUSPECT_AFTER_REFUSED
                if loop.time() - since >= grace and peer not in self._suspects:
                    self._suspects.add(peer)
                    self.wake()
                backoff.delay = min(backoff.delay, REFUSED_BACKOFF_FRACTION * grace)
            else:
                since = None
                self._refusing.discard(peer)
                self._report_changes()
                if connection is not None:
                    started = loop.time()
                    await self._wait_closed(connection)
                    if loop.time() - started > MIN_RETRY_DELAY:
                        backoff.reset()
                        continue  # reconnect now: a dead peer's port already refuses connections
            await backoff.sleep()

    async def _connect(self, peer: PeerId, address: str) -> Channel | None:
        """Return a connection to a peer, or None if its liveness cannot be determined.

        Raises:
            PeerGone: Another incarnation of the peer answers at the address. It is also raised if the
                peer was seen alive, and its address now refuses connections or belongs to another peer.
                A peer never seen alive may merely advertise a wrong address.
        """
        try:
            connection = await self.pool.connection(address, self.timeout)
        except NotReady as error:
            log.debug("cannot connect to %s: %s", peer, error)
            return None
        except RequestFailed as error:
            if peer in self._seen_alive and isinstance(error.__cause__, ConnectionRefusedError):
                raise PeerGone from error
            return None
        remote = PeerId(connection.remote.name, connection.remote.incarnation)
        if remote == peer:
            if peer not in self._seen_alive:
                log.debug("monitoring %s at %s", peer, address)
            self._seen_alive.add(peer)
            self._suspects.discard(peer)
            return connection
        if peer in self._seen_alive or (remote.name == peer.name and await _answers(connection)):
            raise PeerGone
        return None

    async def _wait_closed(self, connection: Channel) -> None:
        closed = asyncio.Event()
        connection.add_close_callback(closed.set)
        await closed.wait()

    async def _step_down(self) -> None:
        """Step down as leader if another candidate exists. A failure is retried on the next check."""
        try:
            if await self.coordinator.election.step_down():
                log.warning("stepping down as leader: most peers are not responding to this peer")
        except StoreError as error:
            log.debug("failed to step down as leader: %s", error)

    async def _remove(self, peer: PeerId, address: str) -> None:
        """Remove a suspected peer from the cluster, unless it accepts a connection after all.

        If the removal fails, the next periodic check tries again.
        """
        coordinator = self.coordinator
        leader = self._leader()
        if peer not in leader and not self.coordinator.election.leads:
            return
        try:
            await self._connect(peer, address)
            return
        except PeerGone:
            log.debug("%s is dead", peer)
        try:
            current = coordinator.leader()
            if current is not None and current.id == peer:
                await coordinator.election.depose(current)
            else:
                await coordinator.removals.remove(*peer)
                # Remove it only once: if it registers again, it is alive but unreachable from here.
                self._suspects.discard(peer)
                self._seen_alive.discard(peer)
        except (Fenced, StoreError) as error:
            log.debug("failed to remove dead peer %s, will retry: %s", peer, error)
