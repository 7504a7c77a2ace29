"""The locally cached cluster map, and the sources from which it is refreshed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from typing import Any, Protocol

from paramserver.base import (
    HEDGE_DELAY,
    MAP_REPLY_TIMEOUT,
    MAX_RETRY_DELAY,
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    PROBE_TIMEOUT,
    Notifier,
    PeerId,
    cancel_and_wait,
    hedged_request,
)
from paramserver.cluster.history import is_foreign
from paramserver.cluster.layouts import digest_of
from paramserver.cluster.map import ClusterMap, parse_map, removed_members
from paramserver.cluster.messages import GetLayout, GetMap
from paramserver.coordination import Member
from paramserver.errors import (
    BadMessage,
    ClientClosed,
    NotReady,
    ParamserverError,
    RequestFailed,
    Unreachable,
    WrongCluster,
)
from paramserver.rpc import ConnectionPool, RequestMessage

log = logging.getLogger(__name__)


CLIENT_CLOSED_MESSAGE = "this client is closed: use it inside its `with` block, or connect again"


class MapView:
    """The newest cluster map known to this process.

    Attributes:
        map: The cached map.
        lost: True if the coordinator's map lacks changes of the cached map, until the leader adds them.
        invalid: True if the coordinator's map cannot be read.
        changes: Notified when ``map`` is replaced.
    """

    def __init__(self) -> None:
        self.map = ClusterMap()
        self.lost = False
        self.invalid = False
        self.changes = Notifier()

    def __repr__(self) -> str:
        return f"<MapView of {self.map.revision}: {[*self.map.tables]}, runs {[*self.map.runs]}>"

    def address(self, peer: PeerId) -> str:
        """Return a peer's address.

        Raises:
            NotReady: The peer is not in the map.
        """
        for member in self.map.members:
            if member.id == peer:
                return member.address
        raise NotReady(f"{peer} is not in the cluster map")

    def update(self, cluster_map: ClusterMap) -> bool:
        """Cache ``cluster_map`` and notify the waiters; return True if the cached map was replaced.

        Nothing happens if the cached map is the same map or descends from it.
        """
        if self.map.has_seen(cluster_map.version):
            return False
        self.map = cluster_map
        self.changes.notify()
        return True


class MapSource(Protocol):
    """Supplies a client with cluster maps."""

    @property
    def view(self) -> MapView:
        """The newest known cluster map."""

    async def wait_for_newer(self, revision: int, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds for a map newer than ``revision``; return False on timeout."""

    def start_refresh(self) -> None:
        """Start fetching a newer map in the background, unless a fetch is in progress."""


class MapPoller:
    """Polls for a newer cluster map while any operation has run for `POLL_INTERVAL` or longer.

    Such an operation may be waiting for a peer that has been replaced. All operations share one timer,
    because most of them finish long before it fires.
    """

    def __init__(self, source: MapSource) -> None:
        self._source = source
        self._started: dict[object, float] = {}  # oldest first
        self._loop: asyncio.AbstractEventLoop | None = None  # set while the timer is running

    def start(self, operation: object) -> None:
        """Record that an operation has started."""
        loop = self._loop
        if loop is None:
            loop = self._loop = asyncio.get_running_loop()
            loop.call_later(POLL_INTERVAL, self._poll, loop.time())
        self._started[operation] = loop.time()

    def stop(self, operation: object) -> None:
        """Record that an operation has ended."""
        del self._started[operation]

    def _poll(self, since: float) -> None:
        assert self._loop is not None
        oldest = next(iter(self._started.values()), None)
        if oldest is None:
            self._loop = None
            return
        if oldest <= since:
            self._source.start_refresh()
            oldest = self._loop.time()
        self._loop.call_at(oldest + POLL_INTERVAL, self._poll, oldest)


class LocalMap:
    """The `MapSource` of a peer, which watches the coordinator directly."""

    def __init__(self, view: MapView) -> None:
        self.view = view

    async def wait_for_newer(self, revision: int, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds for a map newer than ``revision``; return False on timeout."""
        return await self.view.changes.until(lambda: self.view.map.revision > revision, timeout)

    def start_refresh(self) -> None:
        """Do nothing: the coordinator watch delivers new maps."""


class RemoteMap:
    """The `MapSource` of an external client, which fetches maps from peers.

    Requests are hedged: the next peer is tried when one fails or is silent for `HEDGE_DELAY`
    seconds. After `close`, calls raise `ClientClosed`.

    Args:
        pool: Connections to peers.
        addresses: Seed addresses, tried before the members of the cached map.
        discover: Returns the peers' current addresses, as from ZooKeeper. They replace the seeds
            when known peers do not answer, so the client outlasts all peers that it has ever seen.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        addresses: Sequence[str],
        discover: Callable[[], Awaitable[Sequence[str]]] | None = None,
    ) -> None:
        self._pool = pool
        self._discover = discover
        self._discovery: asyncio.Task[None] | None = None
        self._discovered_at = -math.inf
        self._addresses = tuple(addresses)
        self._view = MapView()
        self._poll_task: asyncio.Task[None] | None = None
        self._closed = False

    def __repr__(self) -> str:
        return f"<RemoteMap of {', '.join(self._addresses)}: {self._view!r}>"

    @property
    def view(self) -> MapView:
        """The newest known cluster map."""
        self._raise_if_closed()
        return self._view

    def _raise_if_closed(self) -> None:
        if self._closed:
            raise ClientClosed(CLIENT_CLOSED_MESSAGE)

    async def close(self) -> None:
        """Stop polling for maps and reject further calls."""
        self._closed = True
        await cancel_and_wait(*filter(None, (self._poll_task, self._discovery)))

    async def request[A](
        self, message: RequestMessage[A], timeout: float, body: Sequence[bytes] = ()
    ) -> A:
        """Send a request that any peer can serve, and return the first reply.

        Args:
            message: The request.
            timeout: Timeout per peer, in seconds.
            body: The request's body.

        Raises:
            RequestFailed: No peer responded; the message names the first peer that failed.
            ParamserverError: A peer rejected the request.
        """
        return await self._try_peers(
            lambda address: self._pool.request(address, message, body, timeout=timeout)
        )

    async def refresh(self, timeout: float) -> None:
        """Ask a peer for its cluster map, and replace the cached map if the peer's is newer.

        Raises:
            WrongCluster: The peer belongs to another cluster, and this client's is gone.
        """
        reply = await self.request(GetMap(after=self._view.map.version, wait=0.0), timeout)
        if reply.document is not None:
            await self._accept(parse_map(reply.document))

    async def _accept(self, offered: ClusterMap) -> bool:
        """Cache a map that a peer has sent, unless it is outdated; return True if the cache changed.

        A map that does not descend from the cached one comes from a coordinator that has lost its
        state, or from another cluster. The client then stays with the shards that hold its tables, for
        as long as any of them answers.
        """
        known = self._view.map
        is_related = known.has_seen(offered.version) or offered.has_seen(known.version)
        if not is_related and known.founded:
            offered = await self._ask_replicas(known) or offered
            if is_foreign(known, offered):
                raise WrongCluster(
                    f"{', '.join(self._addresses)} now leads to cluster {offered.cluster_id}, but "
                    f"this client was using cluster {known.cluster_id}: to use the other one, "
                    "connect again"
                )
        return self._view.map is known and self._view.update(offered)

    async def _ask_replicas(self, known: ClusterMap) -> ClusterMap | None:
        """Return the map of a peer that is a replica in ``known``, or None if none of them answers."""

        async def ask(member: Member) -> ClusterMap:
            channel = await self._pool.connection(member.address, PROBE_TIMEOUT)
            if (channel.remote.name, channel.remote.incarnation) != member.id:
                raise NotReady(f"{member.name} has restarted")
            reply = await channel.request(GetMap(known.version, 0.0), timeout=PROBE_TIMEOUT)
            return parse_map(reply.document) if reply.document is not None else known

        replicas = dict.fromkeys(member for chain in known.chains for member in chain.members)
        with contextlib.suppress(RequestFailed, NotReady):
            return await hedged_request(map(ask, replicas), 0.0) if replicas else None
        return None

    async def wait_for_newer(self, revision: int, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds for a map newer than ``revision``; return False on timeout.

        All callers share one long poll, which outlives ``timeout`` so that later callers can reuse
        it.
        """
        known = self._view.map.version
        return await self.wait_until(
            lambda new: new.revision > revision or not new.has_seen(known), timeout
        )

    async def wait_until(self, condition: Callable[[ClusterMap], bool], timeout: float) -> bool:
        """Like `wait_for_newer`, but wait for a map that meets ``condition``."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while not condition(self._view.map):
            remaining = deadline - loop.time()
            if remaining <= 0:
                break
            self.start_refresh()
            task = self._poll_task
            assert task is not None
            await asyncio.wait({task}, timeout=remaining)
            self._raise_if_closed()
            if task.done():
                task.result()
        return condition(self._view.map)

    def start_refresh(self) -> None:
        """Start fetching a newer map in the background, unless a fetch is in progress."""
        if not self._closed and (self._poll_task is None or self._poll_task.done()):
            loop = asyncio.get_running_loop()
            self._poll_task = loop.create_task(self._poll(), name="poll the cluster map")

    async def _poll(self) -> None:
        """Long-poll the known peers until one returns a newer map or all have failed.

        Each discovery opens a ZooKeeper session, so there is none while all known peers answer.
        """
        answered: set[str] = set()

        async def fetch(address: str) -> None:
            if not await self._fetch_newer(address):
                answered.add(address)
                raise NotReady(f"{address} has no newer cluster map")

        try:
            await hedged_request(map(fetch, self._known_addresses()), HEDGE_DELAY)
        except ParamserverError as error:
            log.debug("no newer map: %s", error)
            if self._discover is not None and not answered.issuperset(self._known_addresses()):
                await self._update_seeds()
            await asyncio.sleep(MIN_RETRY_DELAY)

    async def _fetch_newer(self, address: str) -> bool:
        """Long-poll one peer for a newer map, and disconnect from the peers that the new map drops.

        Returns:
            True if the cached map has changed meanwhile.
        """
        request = GetMap(after=self._view.map.version, wait=MAX_RETRY_DELAY)
        timeout = MAX_RETRY_DELAY + MAP_REPLY_TIMEOUT
        reply = await self._pool.request(address, request, timeout=timeout)
        known = self._view.map
        if reply.document is not None and await self._accept(parse_map(reply.document)):
            gone = [member.address for member in removed_members(known, self._view.map)]
            await asyncio.gather(*map(self._pool.drop, gone))
        return self._view.map.version != request.after

    def _known_addresses(self) -> list[str]:
        members = (member.address for member in self._view.map.members)
        return list(dict.fromkeys((*self._addresses, *members)))

    async def _try_peers[T](self, call: Callable[[str], Coroutine[Any, Any, T]]) -> T:
        self._raise_if_closed()
        known = self._known_addresses()

        async def try_new_peers() -> T:
            await self._update_seeds()
            new = [address for address in self._addresses if address not in known]
            if not new:
                raise Unreachable(f"no peer answers at {', '.join(known)}, and there is no other")
            return await hedged_request(map(call, new), HEDGE_DELAY)

        def requests() -> Iterator[Coroutine[Any, Any, T]]:
            yield from map(call, known)
            if self._discover is not None:
                yield try_new_peers()

        return await hedged_request(requests(), HEDGE_DELAY)

    async def _update_seeds(self) -> None:
        """Discover the peers, at most once in `MAX_RETRY_DELAY`, and wait briefly for the result.

        All callers share one task, which outlives them, so that a slow ZooKeeper delays no retry.
        """
        loop = asyncio.get_running_loop()

        async def discover() -> None:
            assert self._discover is not None
            try:
                self._addresses = tuple(await self._discover())
            except ParamserverError as error:
                log.debug("cannot discover the peers: %s", error)
            self._discovered_at = loop.time()

        is_running = self._discovery is not None and not self._discovery.done()
        if not (is_running or self._closed) and loop.time() > self._discovered_at + MAX_RETRY_DELAY:
            self._discovery = loop.create_task(discover(), name="discover the peers")
        if self._discovery is not None:
            await asyncio.wait({self._discovery}, timeout=MAX_RETRY_DELAY)


async def fetch_layout(
    pool: ConnectionPool, cluster_map: ClusterMap, name: str, timeout: float
) -> bytes:
    """Fetch the layout of a table whose entry has a `LayoutRef`, from any of its replicas.

    Raises:
        RequestFailed, NotReady: No replica that responds has it.
    """
    ref = cluster_map.tables[name].layout
    assert ref is not None

    async def fetch(member: Member) -> bytes:
        body = memoryview(bytearray(ref.size))
        await pool.request(
            member.address, GetLayout(name, ref.digest), into=[body], timeout=timeout
        )
        layout = bytes(body)
        if digest_of(layout) != ref.digest:
            raise BadMessage(f"{member.name} has sent a damaged layout of table {name!r}")
        return layout

    return await hedged_request(map(fetch, cluster_map.replicas_of(name)), HEDGE_DELAY)
