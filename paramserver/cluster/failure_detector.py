"""The failure detector: finds dead and silent members, and a dead leader, before their sessions end.

Candidates watch the leader, and the leader watches all members. It finds two kinds of trouble:

- If a process ends, the system closes its connections, and its port refuses new ones or belongs to the
  next incarnation. If that lasts for a moment, the peer that sees it removes the other one's nodes from
  the coordinator.
- A member that answers no probe may be frozen, cut off, or dead with its whole machine. It stays a
  member until its session ends.

The leader gives the slices of both to other copies at once: they are `unreachable`. If most members answer no
probe, the leader's own network is to blame, and it lets another candidate lead. A mistake costs a copy,
and no update. Each write of a leader checks its election node, and a member that lives registers again
before its slices count as lost (see `paramserver.coordination.removal`).
"""

from __future__ import annotations

import asyncio
import logging

from paramserver.base.identity import PeerId
from paramserver.base.timing import (
    MAX_MISSED_PROBES,
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    PROBE_INTERVAL,
    REFUSED_BACKOFF_FRACTION,
    SUSPECT_AFTER_REFUSED,
    SUSPECT_LEADER_AFTER_REFUSED,
)
from paramserver.base.waiting import Notifier
from paramserver.cluster.map_view import MapView
from paramserver.coordination.coordinator import Coordinator
from paramserver.errors import Fenced, NotReady, ParamserverError, RequestFailed, StoreError
from paramserver.transport.network import Channel
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.cluster import Probe

log = logging.getLogger(__name__)


class PeerGone(Exception):
    """A peer's address refuses connections, or belongs to its next incarnation."""


class FailureDetector:
    """Holds a connection to each peer that this one may have to remove.

    Nothing else may use the ``pool``: a probe behind a large body would come too late. ``view`` has
    the map. A peer that ``hosts`` the coordinator is reached by all. ``changes`` is notified when
    other peers are `unreachable`, and when one that was `unconfirmed` answers: a chain may wait for it.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        pool: ConnectionPool,
        view: MapView,
        me: PeerId,
        timeout: float,
        *,
        hosts_coordinator: bool,
    ) -> None:
        self._coordinator = coordinator
        self._pool = pool
        self._view = view
        self._hosts_coordinator = hosts_coordinator
        self._me = me
        self._timeout = timeout
        self._changes = Notifier()
        self._dirty = False
        self._watched: dict[PeerId, tuple[str, asyncio.Task[None]]] = {}
        self._seen: set[PeerId] = set()
        self._suspects: set[PeerId] = set()
        self._refusing: set[PeerId] = set()
        self._missed: dict[PeerId, int] = {}  # probes in a row
        self._reported: frozenset[PeerId] = frozenset()
        self.changes = Notifier()

    def __repr__(self) -> str:
        return f"<FailureDetector of {self._me} over {len(self._watched)}>"

    @property
    def unreachable(self) -> frozenset[PeerId]:
        """The peers that cannot be reached now, if this peer leads.

        If others fall silent with it, this peer's own network is to blame: then none is out for
        silence.
        """
        return self.silent | self._refusing

    @property
    def silent(self) -> frozenset[PeerId]:
        """Those of them that may live: they answer nothing, and refuse no connection."""
        peers = (
            set()
            if self._majority_missed(MAX_MISSED_PROBES - 1)
            else self._silent(MAX_MISSED_PROBES)
        )
        return frozenset(peers - self._refusing)

    @property
    def unconfirmed(self) -> frozenset[PeerId]:
        """The members that have not answered the last probe of this peer, while it leads."""
        others = self._members().keys() - {self._me}
        return frozenset(peer for peer in others if self._missed.get(peer) != 0)

    def _silent(self, missed: int) -> set[PeerId]:
        """Return the peers that missed so many probes."""
        return {peer for peer, count in self._missed.items() if count >= missed}

    def _majority_missed(self, missed: int) -> bool:
        """Return True if most places missed so many probes; this peer's own has missed none.

        The peers of another machine are in one place: they fall silent together if it loses power. One
        that was never reached, and holds nothing, may serve its own host alone. It counts only if all
        are such, and could lead in this one's place.
        """
        silent, watched = self._silent(missed), self._watched.keys()
        known = watched & (self._seen | {member.id for member in self._view.map.members})
        if not known and not self._hosts_coordinator:
            known = set(watched)
        addresses = {peer: self._watched[peer][0] for peer in known}
        hosts = {peer: address.rpartition(":")[0] for peer, address in addresses.items()}
        mine = self._coordinator.members.mine
        own_host = mine.address.rpartition(":")[0] if mine is not None else None
        # Of one host's peers each is a place, if there is no other host.
        domains = {peer: host for peer, host in hosts.items() if host != own_host} or addresses
        all_domains = set(domains.values())
        responsive = {domain for peer, domain in domains.items() if peer not in silent}
        return 2 * len(all_domains - responsive) > len(all_domains) + 1

    def _report_changes(self) -> None:
        """Tell if other peers are `unreachable`."""
        unreachable = self.unreachable
        for peer in sorted(unreachable ^ self._reported):
            log.debug("%s is %s", peer, "unreachable" if peer in unreachable else "reachable again")
        if unreachable != self._reported:
            self._reported = unreachable
            self.changes.notify()

    def wake(self) -> None:
        """Look again soon: the members or the leader may have changed."""
        self._dirty = True
        self._changes.notify()

    async def run(self) -> None:
        """Watch the peers and remove those that died, until cancelled."""
        try:
            while True:
                self._dirty = False
                known = self._members() | self._leader()
                self._seen &= known.keys()
                self._suspects &= known.keys()
                suspects = sorted(self._suspects)
                targets = self._targets() | {peer: known[peer] for peer in suspects}
                for peer in [peer for peer in self._watched if peer not in targets]:
                    self._watched.pop(peer)[1].cancel()
                    self._refusing.discard(peer)
                    self._missed.pop(peer, None)
                    self._reported -= {peer}
                for peer, address in targets.items():
                    self._watch(peer, address)
                for peer in suspects:
                    await self._remove(peer, known[peer])
                if self._coordinator.election.leads and self._majority_missed(MAX_MISSED_PROBES):
                    await self._step_down()
                await self._changes.until(lambda: self._dirty, POLL_INTERVAL)
        finally:
            tasks = [task for _, task in self._watched.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _leader(self) -> dict[PeerId, str]:
        leader = self._coordinator.leader()
        return {leader.id: leader.address} if leader else {}

    def _members(self) -> dict[PeerId, str]:
        members = self._coordinator.members.current.values()
        return {member.id: member.address for member in members}

    def _targets(self) -> dict[PeerId, str]:
        """Return the peers to watch, with addresses: the leader, or all others on the leader itself."""
        peers = self._members() if self._coordinator.election.leads else self._leader()
        peers.pop(self._me, None)
        return peers

    def _watch(self, peer: PeerId, address: str) -> None:
        known = self._watched.get(peer)
        if known is not None and known[0] == address:
            return
        if known is not None:
            known[1].cancel()
        task = asyncio.create_task(self._monitor(peer, address), name=f"watch over {peer}")
        self._watched[peer] = address, task

    async def _monitor(self, peer: PeerId, address: str) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_connected(peer, address))
            group.create_task(self._probe(peer, address))

    async def _probe(self, peer: PeerId, address: str) -> None:
        """Ask a peer again and again whether it is there, while this one leads.

        A late answer is one too: a slow link may have much to carry before it.
        """
        loop = asyncio.get_running_loop()
        probe: asyncio.Task[bool | None] | None = None
        try:
            while True:
                next_at = loop.time() + PROBE_INTERVAL
                if self._coordinator.election.leads:
                    if probe is None:
                        probe = asyncio.create_task(self._send_probe(peer, address))
                    await asyncio.wait((probe,), timeout=PROBE_INTERVAL)
                    responded = probe.result() if probe.done() else False
                    if probe.done():
                        probe = None
                    if responded is not None:
                        before = self._missed.get(peer)
                        self._missed[peer] = 0 if responded else (before or 0) + 1
                        if responded and before != 0:
                            self.changes.notify()
                    if self._missed.get(peer) == MAX_MISSED_PROBES:
                        level = logging.WARNING if peer in self._seen else logging.DEBUG
                        log.log(level, "%s does not answer", peer.name)
                        self.wake()
                else:
                    self._missed.pop(peer, None)
                self._report_changes()
                await asyncio.sleep(next_at - loop.time())
        finally:
            if probe is not None:
                probe.cancel()
                await asyncio.gather(probe, return_exceptions=True)

    async def _send_probe(self, peer: PeerId, address: str) -> bool | None:
        """Return True if a peer answers a probe, None if it cannot be asked now."""
        try:
            await self._pool.request(address, Probe(), timeout=self._timeout)
        except RequestFailed:
            return False
        except ParamserverError as error:
            log.debug("%s is not probed now: %s", peer, error)
            return None
        return True

    async def _keep_connected(self, peer: PeerId, address: str) -> None:
        """Hold a connection to a peer; suspect the peer if it is gone for a moment."""
        loop = asyncio.get_running_loop()
        pause, since = MIN_RETRY_DELAY, None
        while True:
            try:
                connection = await self._connect(peer, address)
            except PeerGone:
                self._refusing.add(peer)
                self._report_changes()
                since = loop.time() if since is None else since
                grace = (
                    SUSPECT_LEADER_AFTER_REFUSED
                    if peer in self._leader()
                    else SUSPECT_AFTER_REFUSED
                )
                if loop.time() - since >= grace and peer not in self._suspects:
                    self._suspects.add(peer)
                    self.wake()
                pause = min(pause, REFUSED_BACKOFF_FRACTION * grace)
            else:
                since = None
                self._refusing.discard(peer)
                self._report_changes()
                if connection is not None:
                    started = loop.time()
                    await self._wait_closed(connection)
                    if loop.time() - started > MIN_RETRY_DELAY:
                        pause = MIN_RETRY_DELAY
                        continue  # if the peer has died, its address refuses connections already
            await asyncio.sleep(pause)
            pause = min(2 * pause, POLL_INTERVAL)

    async def _connect(self, peer: PeerId, address: str) -> Channel | None:
        """Return a connection to a peer, None if it cannot be told whether the peer is alive.

        Raises:
            PeerGone: its next incarnation is there; or the peer was seen alive, and its address refuses
                connections or belongs to another peer. (A wrong address refuses connections, too.)
        """
        try:
            connection = await self._pool.connection(address, self._timeout)
        except NotReady as error:
            log.debug("%s is not watched now: %s", peer, error)
            return None
        except RequestFailed as error:
            if peer in self._seen and isinstance(error.__cause__, ConnectionRefusedError):
                raise PeerGone from error
            return None
        remote = PeerId(connection.remote.name, connection.remote.incarnation)
        if remote == peer:
            if peer not in self._seen:
                log.debug("monitoring %s at %s", peer, address)
            self._seen.add(peer)
            self._suspects.discard(peer)
            return connection
        if peer in self._seen or (
            remote.name == peer.name and remote.incarnation > peer.incarnation
        ):
            raise PeerGone
        return None

    async def _wait_closed(self, connection: Channel) -> None:
        closed = asyncio.Event()
        connection.add_close_callback(closed.set)
        await closed.wait()

    async def _step_down(self) -> None:
        """Let another candidate lead, if there is one; if that fails it is tried again."""
        try:
            if await self._coordinator.election.step_down():
                log.warning("most peers do not answer this one: another one leads from now on")
        except StoreError as error:
            log.debug("this peer leads still: %s", error)

    async def _remove(self, peer: PeerId, address: str) -> None:
        """Remove a suspected peer's nodes from the coordinator, if it is still gone.

        A write that fails is tried again.
        """
        coordinator, leader = self._coordinator, self._leader()
        if peer not in leader and not self._coordinator.election.leads:
            return
        try:
            await self._connect(peer, address)
            return
        except PeerGone:
            log.debug("%s is gone", peer)
        try:
            current = coordinator.leader()
            if current is not None and current.id == peer:
                await coordinator.election.depose(current)
            else:
                await coordinator.removals.remove(*peer)
                # If it registers again it is alive, though not reachable from here: once is enough.
                self._suspects.discard(peer)
                self._seen.discard(peer)
        except (Fenced, StoreError) as error:
            log.debug("%s is gone, and not removed yet: %s", peer, error)
