"""Routing: a table's slices grouped by the peer that serves them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paramserver.cluster.map import ClusterMap, Member, TableEntry
from paramserver.cluster.map_view import MapSource
from paramserver.errors import UnknownTable
from paramserver.spec.slicing import slice_bounds
from paramserver.wire.messages.shard import SliceRef

LARGEST_BODY = 32 * 1024 * 1024
MAX_LISTED = 20
"""Tables that an error lists."""


@dataclass(frozen=True, slots=True)
class SliceGroup:
    """Neighboring slices with one primary: elements ``[start, stop)`` of the table."""

    member: Member
    indices: tuple[int, ...]
    start: int
    stop: int


def group_slices(
    entry: TableEntry, members: tuple[Member, ...], slices: Sequence[int], arrays: int = 1
) -> list[SliceGroup]:
    """Group neighboring ``slices`` by primary, each group at most 32 MiB in so many ``arrays``."""
    bounds = slice_bounds(entry.spec.size)
    groups: list[SliceGroup] = []
    neighbors: list[int] = []

    def close() -> None:
        if neighbors:
            member = members[entry.chains[neighbors[0]][0]]
            groups.append(
                SliceGroup(
                    member, tuple(neighbors), bounds[neighbors[0]], bounds[neighbors[-1] + 1]
                )
            )
            neighbors.clear()

    for index in slices:
        if neighbors and (
            index != neighbors[-1] + 1
            or entry.chains[index][0] != entry.chains[neighbors[-1]][0]
            or (bounds[index + 1] - bounds[neighbors[0]]) * 4 * arrays > LARGEST_BODY
        ):
            close()
        neighbors.append(index)
    close()
    return groups


def slice_refs(entry: TableEntry, group: SliceGroup) -> list[SliceRef]:
    """Return a group's slices as a request names them, each with the chain version of its chain."""
    return [SliceRef(index, entry.chain_versions[index]) for index in group.indices]


def find_table(placed: ClusterMap, name: str) -> TableEntry:
    """Return a table's entry in a map.

    Raises:
        UnknownTable: there is no table of that name; the text lists the tables there are.
    """
    entry = placed.tables.get(name)
    if entry is None:
        there = sorted(placed.tables)
        more = f" and {len(there) - MAX_LISTED} more" if len(there) > MAX_LISTED else ""
        raise UnknownTable(
            f"no table {name!r:.80} in the cluster; there are "
            f"{', '.join(there[:MAX_LISTED]) or 'none'}{more}"
        )
    return entry


class Router:
    """Finds the peers that serve one table, by the newest map of ``source``.

    ``attempt`` is that of the table's entry: another one is another table, though of the same name.
    ``arrays`` returns the number of arrays of the table's size that one request carries.
    """

    def __init__(
        self,
        source: MapSource,
        table: str,
        attempt: int,
        arrays: Callable[[TableEntry], int] = lambda _: 1,
    ) -> None:
        self.source = source
        self._table = table
        self._attempt = attempt
        self._arrays = arrays
        self._routed: tuple[ClusterMap, tuple[TableEntry, list[SliceGroup]]] | None = None

    def __repr__(self) -> str:
        return f"<Router of table {self._table!r} under {self.source!r}>"

    def route(self) -> tuple[TableEntry, list[SliceGroup]]:
        """Return the table's entry in the newest map, and its groups of slices.

        Raises:
            UnknownTable: the table is not in the map.
        """
        placed = self.source.view.map
        if self._routed is None or self._routed[0] is not placed:
            entry = find_table(placed, self._table)
            if entry.attempt != self._attempt:
                raise UnknownTable(
                    f"another table is called {self._table!r} now: this one was dropped and made anew"
                )
            self._routed = placed, (entry, self._group(entry, range(entry.slices)))
        return self._routed[1]

    def group(self, slices: Sequence[int]) -> list[SliceGroup]:
        """Return some slices as the newest map groups them; see `route`."""
        return self._group(self.route()[0], slices)

    def _group(self, entry: TableEntry, slices: Sequence[int]) -> list[SliceGroup]:
        return group_slices(entry, self.source.view.map.members, slices, self._arrays(entry))
