"""Sends a request to the primaries of a table's slices, and follows the slices when they move.

Adjacent slices with the same primary form a group. Each group gets one request, and all groups are
sent concurrently. A failed request is retried at whichever peers the newest cluster map names by then.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from paramserver.base import Floats, gather_or_cancel, join_first
from paramserver.client.retry import Deadline, RetryState
from paramserver.cluster import ClusterMap, MapPoller, MapSource, TableEntry
from paramserver.config import TableSpec
from paramserver.coordination import Member
from paramserver.errors import (
    DeadlineExceeded,
    Moved,
    NotReady,
    Overloaded,
    RequestFailed,
    RolledBack,
    UnknownTable,
    WrongAttempt,
)
from paramserver.rpc import ConnectionPool, RequestMessage
from paramserver.shard import EncodedGradient
from paramserver.shard.messages import SliceRef

MAX_BODY_BYTES = 16 * 1024 * 1024
MAX_LISTED = 20
"""The maximum number of table names in an error message."""


class SliceGroup:
    """Adjacent slices of a table that have the same primary, and so can share one request.

    Attributes:
        entry: The table in the cluster map that the group is based on.
        member: The primary.
        indices: The slices, which together cover the table's elements ``[start, stop)``.
        refs: The index and chain version of each slice, as a request lists them.
    """

    def __init__(self, entry: TableEntry, member: Member, indices: Sequence[int]) -> None:
        self.entry = entry
        self.member = member
        self.indices = tuple(indices)
        bounds = entry.spec.bounds
        self.start = bounds[indices[0]]
        self.stop = bounds[indices[-1] + 1]
        self.refs = [SliceRef(index, entry.chain_versions[index]) for index in indices]


def group_slices(
    entry: TableEntry, members: tuple[Member, ...], slices: Sequence[int], arrays: int = 1
) -> list[SliceGroup]:
    """Divide ``slices`` into groups of adjacent slices that have the same primary.

    Each group gets one request, which carries ``arrays`` float32 arrays of the group's size. A group
    is ended before these would exceed `MAX_BODY_BYTES`.
    """
    bounds = entry.spec.bounds
    chains = entry.chains
    runs: list[list[int]] = []
    for index in slices:
        if (
            runs
            and index == runs[-1][-1] + 1
            and chains[index][0] == chains[index - 1][0]
            and (bounds[index + 1] - bounds[runs[-1][0]]) * 4 * arrays <= MAX_BODY_BYTES
        ):
            runs[-1].append(index)
        else:
            runs.append([index])
    return [SliceGroup(entry, members[chains[run[0]][0]], run) for run in runs]


def find_table(cluster_map: ClusterMap, name: str) -> TableEntry:
    """Return a table's entry in a cluster map.

    Raises:
        UnknownTable: There is no such table; the message lists the existing ones.
    """
    entry = cluster_map.tables.get(name)
    if entry is None:
        names = join_first(sorted(cluster_map.tables), MAX_LISTED) or "none"
        raise UnknownTable(f"no table {name!r:.80} in the cluster; existing tables: {names}")
    return entry


@dataclass(slots=True)
class GroupCall:
    """One attempt to exchange requests with the primary of a group of slices.

    Attributes:
        router: The table's router.
        group: The slices and their primary.
        retry: The deadline, which the group's attempts share.
    """

    router: Router
    group: SliceGroup
    retry: RetryState

    def part(self, array: Floats | EncodedGradient) -> memoryview:
        """Return the group's range of ``array``, float32 [table size], as bytes and without a copy."""
        if isinstance(array, EncodedGradient):
            return array.of(self.group.indices)
        return array[self.group.start : self.group.stop].data.cast("B")

    def request[T](
        self,
        message: RequestMessage[T],
        body: Sequence[memoryview] = (),
        *,
        into: Sequence[memoryview] | None = None,
        timeout: float | None = None,
    ) -> Awaitable[T]:
        """Send a request to the primary of this group of slices, and return the awaitable reply.

        By default, the request times out at the operation's deadline, or after the router's timeout if
        that is sooner.
        """
        return self.router.pool.request(
            self.group.member.address,
            message,
            body,
            timeout=timeout or min(self.retry.remaining, self.router.timeout),
            on_progress=self.retry.on_progress,
            into=into,
            attempt=self.router.attempt,
        )

    def raise_if_moved(self) -> None:
        """Raise `Moved` if the newest cluster map has another chain version for any of the slices.

        A caller that polls must check this, because a deposed primary may keep replying "keep
        waiting".
        """
        newest = self.router.entry.chain_versions
        if any(newest[index] != version for index, version in self.group.refs):
            raise Moved(f"the chains of table {self.router.table!r} have changed")


@dataclass(eq=False, repr=False)
class Router:
    """Sends requests to the primaries of one table.

    Attributes:
        pool: Connections to the shards.
        source: Provides cluster maps.
        table: The table's name.
        attempt: The ``attempt`` of the table's entry in the cluster map. It distinguishes the table
            from a later table with the same name.
        timeout: Seconds that a request may go without progress.
        spec: The table's whole specification, if its entry in the map lacks the layout.
        poller: Asks for a newer map while a request is slow.
        transferred: A byte count that grows while a slow request makes progress.
    """

    pool: ConnectionPool
    source: MapSource
    table: str
    attempt: int
    _: KW_ONLY
    timeout: float
    spec: TableSpec | None = None

    def __post_init__(self) -> None:
        self.poller = MapPoller(self.source)
        self.transferred = 0
        entry = self.source.view.map.tables.get(self.table)
        self._stored = (
            entry.storage if entry is not None and entry.attempt == self.attempt else None
        )
        self._known: tuple[ClusterMap, TableEntry] | None = None
        self._groups: dict[tuple[int, ...], list[SliceGroup]] = {}  # in that map; see `groups`

    def record_progress(self, size: int) -> None:
        """Count ``size`` more bytes in `transferred`, to show that a slow request is not stuck."""
        self.transferred += size

    @property
    def entry(self) -> TableEntry:
        """The table's entry in the newest cluster map.

        Raises:
            UnknownTable: The table was dropped.
            RolledBack: The table went back to a checkpoint.
        """
        cluster_map = self.source.view.map
        if self._known is None or self._known[0] is not cluster_map:
            self._raise_if_rolled_back(cluster_map)
            entry = find_table(cluster_map, self.table)
            if entry.attempt != self.attempt:
                raise UnknownTable(f"table {self.table!r} was dropped and recreated: open it again")
            if self.spec is not None:
                entry = entry.model_copy(update={"spec": self.spec})
            self._known = (cluster_map, entry)
            self._groups = {}
        return self._known[1]

    def _raise_if_rolled_back(self, cluster_map: ClusterMap) -> None:
        entry = cluster_map.tables.get(self.table)
        if self._stored is None or (entry is not None and entry.attempt == self.attempt):
            return
        if entry is None and not cluster_map.restored:
            raise RolledBack(
                f"the cluster has restarted, so table {self.table!r} goes back to its last "
                "checkpoint: open it again"
            )
        if entry and entry.storage and entry.storage.folder == self._stored.folder:
            moment = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(entry.storage.checkpointed))
            checkpoint = "a checkpoint"
            if entry.storage.restoring:
                checkpoint = f"its checkpoint of {moment}"
            raise RolledBack(
                f"table {self.table!r} was rolled back to {checkpoint}, because the cluster "
                "restarted or lost all replicas of a slice: open it again"
            )

    def groups(self, slices: Collection[int] | None = None, arrays: int = 1) -> list[SliceGroup]:
        """Divide ``slices``, or all slices, into groups that can each be served by one request.

        The groups follow the primaries in the newest cluster map. ``arrays`` is the number of arrays
        that a request carries for each slice, which limits the size of a group.

        Every step asks for the same groups, of all slices or of adjacent ones, so those are cached.
        """
        entry = self.entry
        some = sorted(slices) if slices is not None and len(slices) < entry.slices else None
        key = (arrays,) if some is None else (arrays, len(some), *some)
        groups = self._groups.get(key)
        if groups is None:
            indices = range(entry.slices) if some is None else some
            groups = group_slices(entry, self.source.view.map.members, indices, arrays)
            if some is None or (len(groups) == 1 and len(self._groups) < 4 * entry.slices):
                self._groups[key] = groups
        return groups

    async def wait_for_chain_version(self, chain_version: int) -> None:
        """Wait for a cluster map in which the table's chain version is at least ``chain_version``.

        Raises:
            NotReady: No such cluster map arrived within the timeout.
            UnknownTable: The table was dropped.
        """
        if self.entry.chain_version >= chain_version:
            return
        if not await self.source.wait_for_newer(chain_version - 1, self.timeout):
            raise NotReady(
                f"the cluster map with the new primaries of table {self.table!r} has not arrived yet"
            )

    async def unless[T](
        self, is_outdated: Callable[[TableEntry], bool], work: Coroutine[Any, Any, T]
    ) -> T | None:
        """Await ``work`` and return its result, unless a new cluster map makes it pointless.

        ``is_outdated`` is called with the table's entry in the current map and in each new one. Once it
        returns True, ``work`` is canceled and the result is None.
        """
        view = self.source.view
        scope = asyncio.timeout(None)

        def check() -> None:
            entry = view.map.tables.get(self.table)
            if entry is None or entry.attempt != self.attempt:
                return
            if scope.when() is None and is_outdated(entry):
                scope.reschedule(asyncio.get_running_loop().time())

        unsubscribe = view.changes.subscribe(check)
        try:
            async with scope:
                check()
                return await work
        except TimeoutError:
            return None
        finally:
            unsubscribe()
            scope = asyncio.timeout(None)  # the used one refers to the task: a cycle, if that fails

    async def send_to_all[T](
        self,
        send: Callable[[GroupCall], Awaitable[T]],
        deadline: Deadline | None = None,
        *,
        slices: Collection[int] | None = None,
        arrays: int = 1,
    ) -> list[T]:
        """Call ``send`` for each group of slices concurrently, and again if its request fails.

        While a request is slow, the cluster map is polled, to learn whether a silent primary was
        replaced.

        Args:
            send: Makes one attempt. A retry may group the same slices differently.
            deadline: The time after which no request is retried, by default `timeout` seconds from now.
                It is extended whenever any group makes progress.
            slices: If given, only these slices get a request.
            arrays: The number of table-sized arrays that a request or its reply carries.

        Returns:
            The results, in slice order.

        Raises:
            UnknownTable: The table was dropped.
            RequestFailed, NotReady: A group got no reply in time; the message names its peer.
        """
        deadline = deadline or Deadline(self.timeout)
        groups = self.groups(slices, arrays)
        self.poller.start(deadline)
        try:
            return await self._deliver(send, deadline, groups, arrays)
        finally:
            self.poller.stop(deadline)

    async def _deliver[T](
        self,
        send: Callable[[GroupCall], Awaitable[T]],
        deadline: Deadline,
        groups: list[SliceGroup],
        arrays: int,
    ) -> list[T]:
        """Call ``send`` for each group of slices concurrently, retrying until every call succeeds.

        If the cluster map changes, the slices of a failed group are divided among their new primaries.
        """
        if len(groups) != 1:
            tasks = [self._deliver(send, deadline, [group], arrays) for group in groups]
            return [result for results in await gather_or_cancel(tasks) for result in results]
        group = groups[0]
        retry = RetryState(self.source, deadline, self.record_progress)
        while True:
            try:
                return [await send(GroupCall(self, group, retry))]
            except (Moved, UnknownTable, WrongAttempt) as rejection:
                if not await retry.backoff():
                    raise DeadlineExceeded(
                        f"{group.member.name} at {group.member.address} does not serve the slices "
                        f"that the cluster map assigns to it: {rejection}; it may have been "
                        "restarted, or be waiting for the new map: see `paramserver status`"
                    ) from None
            except (RequestFailed, NotReady) as error:
                if isinstance(error, Overloaded):
                    retry.on_overloaded()
                if not await retry.backoff():
                    raise
            groups = self.groups(group.indices, arrays)
            if [other.member for other in groups] != [group.member]:
                return await self._deliver(send, retry.deadline, groups, arrays)
            (group,) = groups
