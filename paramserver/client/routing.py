"""Groups a table's slices by the primary that serves them."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paramserver.cluster.map import ClusterMap, Member, TableEntry
from paramserver.cluster.map_view import MapPoller, MapSource
from paramserver.errors import RolledBack, UnknownTable
from paramserver.shard.messages import SliceRef

MAX_BODY_BYTES = 16 * 1024 * 1024
MAX_LISTED = 20
"""The maximum number of table names in an error message."""


@dataclass(frozen=True, slots=True)
class SliceGroup:
    """Adjacent slices with the same primary; they cover elements ``[start, stop)`` of the table."""

    member: Member
    indices: tuple[int, ...]
    start: int
    stop: int


def group_slices(
    entry: TableEntry, members: tuple[Member, ...], slices: Sequence[int], arrays: int = 1
) -> list[SliceGroup]:
    """Group adjacent ``slices`` by primary, so that ``arrays`` arrays of a group fit in 16 MiB."""
    bounds = entry.spec.bounds
    groups: list[SliceGroup] = []
    adjacent: list[int] = []

    def flush() -> None:
        if adjacent:
            member = members[entry.chains[adjacent[0]][0]]
            groups.append(
                SliceGroup(member, tuple(adjacent), bounds[adjacent[0]], bounds[adjacent[-1] + 1])
            )
            adjacent.clear()

    for index in slices:
        if adjacent and (
            index != adjacent[-1] + 1
            or entry.chains[index][0] != entry.chains[adjacent[-1]][0]
            or (bounds[index + 1] - bounds[adjacent[0]]) * 4 * arrays > MAX_BODY_BYTES
        ):
            flush()
        adjacent.append(index)
    flush()
    return groups


def slice_refs(entry: TableEntry, group: SliceGroup) -> list[SliceRef]:
    """Return a group's slices as a request refers to them: by index and chain version."""
    return [SliceRef(index, entry.chain_versions[index]) for index in group.indices]


def find_table(cluster_map: ClusterMap, name: str) -> TableEntry:
    """Return a table's entry in a cluster map.

    Raises:
        UnknownTable: There is no such table; the message lists the existing ones.
    """
    entry = cluster_map.tables.get(name)
    if entry is None:
        names = sorted(cluster_map.tables)
        more = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
        raise UnknownTable(
            f"no table {name!r:.80} in the cluster; existing tables: "
            f"{', '.join(names[:MAX_LISTED]) or 'none'}{more}"
        )
    return entry


class Router:
    """Finds the primaries of one table's slices in the newest cluster map.

    Args:
        source: Provides cluster maps.
        table: The table's name.
        attempt: The ``attempt`` of the table's entry, which tells it from a later table of that name.
        arrays: Returns how many table-sized arrays one request carries.

    Attributes:
        poller: Asks for a newer map while a request is slow.
        transferred: Bytes of progress that slow requests through this router have reported.
    """

    def __init__(
        self,
        source: MapSource,
        table: str,
        attempt: int,
        arrays: Callable[[TableEntry], int] = lambda _: 1,
    ) -> None:
        self.source = source
        self.poller = MapPoller(source)
        self.transferred = 0
        self._table = table
        self._attempt = attempt
        entry = source.view.map.tables.get(table)
        self._stored = entry.storage if entry is not None and entry.attempt == attempt else None
        self._arrays = arrays
        self._routed: dict[int, tuple[ClusterMap, tuple[TableEntry, list[SliceGroup]]]] = {}

    @property
    def attempt(self) -> int:
        """The ``attempt`` of the table's entry."""
        return self._attempt

    def record_progress(self, size: int) -> None:
        """Add ``size`` bytes to `transferred`."""
        self.transferred += size

    def route(self, arrays: int = 1) -> tuple[TableEntry, list[SliceGroup]]:
        """Return the table's entry in the newest cluster map, and all its slice groups.

        Args:
            arrays: Makes the groups small enough for this many times the usual body.

        Raises:
            UnknownTable: The table was dropped.
            RolledBack: It went back to a checkpoint.
        """
        cluster_map = self.source.view.map
        routed = self._routed.get(arrays)
        if routed is None or routed[0] is not cluster_map:
            self._raise_if_rolled_back(cluster_map)
            entry = find_table(cluster_map, self._table)
            if entry.attempt != self._attempt:
                raise UnknownTable(
                    f"table {self._table!r} was dropped and recreated: open it again"
                )
            groups = self._group(entry, range(entry.slices), arrays)
            routed = self._routed[arrays] = cluster_map, (entry, groups)
        return routed[1]

    def _raise_if_rolled_back(self, cluster_map: ClusterMap) -> None:
        entry = cluster_map.tables.get(self._table)
        if self._stored is None or (entry is not None and entry.attempt == self._attempt):
            return
        if entry is None and not cluster_map.restored:
            raise RolledBack(
                f"the cluster has restarted, so table {self._table!r} goes back to its last "
                "checkpoint: open it again"
            )
        if entry and entry.storage and entry.storage.folder == self._stored.folder:
            moment = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(entry.storage.checkpointed))
            checkpoint = (
                f"its checkpoint of {moment}" if entry.storage.restoring else "a checkpoint"
            )
            raise RolledBack(
                f"table {self._table!r} was rolled back to {checkpoint}, because the cluster "
                "restarted or lost all replicas of a slice: open it again"
            )

    def group(self, slices: Sequence[int], arrays: int = 1) -> list[SliceGroup]:
        """Group the given slices by their primaries in the newest cluster map; see `route`."""
        return self._group(self.route()[0], slices, arrays)

    def _group(self, entry: TableEntry, slices: Sequence[int], arrays: int) -> list[SliceGroup]:
        return group_slices(
            entry, self.source.view.map.members, slices, arrays * self._arrays(entry)
        )
