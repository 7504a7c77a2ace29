"""A shard's copies of the tables' layouts; see `paramserver.cluster.layouts`. No I/O."""

from __future__ import annotations

import weakref

from paramserver.cluster import ClusterMap, TableEntry, digest_of, join_spec
from paramserver.cluster.messages import GetLayout, MapVersion, StoreLayout
from paramserver.config import MAX_LAYOUT_BYTES, PackedArray, TableSpec
from paramserver.errors import BadMessage, NotReady
from paramserver.rpc import Done, Request, Response, handles
from paramserver.shard.table import ShardTable

MAX_ANNOUNCED = 1024
"""The number of layouts that a shard keeps for tables that are not in its cluster map yet."""


class Layouts:
    """Keeps each layout for as long as the cluster map has a table that uses it."""

    def __init__(self) -> None:
        self._map = ClusterMap()
        self._by_digest: dict[str, bytes] = {}
        self._announced: list[tuple[str, MapVersion]] = []  # see `StoreLayout`
        self._packed = weakref.WeakKeyDictionary[ShardTable, list[PackedArray]]()

    def __len__(self) -> int:
        return len(self._by_digest)

    def add(self, layout: bytes) -> None:
        """Keep a layout that a table in the current cluster map uses."""
        self._by_digest[digest_of(layout)] = layout

    def lacks(self, name: str) -> bool:
        """Return True if a table is in the cluster map, but its layout is neither there nor here."""
        entry = self._map.tables.get(name)
        return bool(entry and entry.layout and entry.layout.digest not in self._by_digest)

    def whole_spec(self, name: str, entry: TableEntry) -> TableSpec:
        """Return the specification of the table with this entry, including its layout.

        Raises:
            NotReady: This shard lacks the layout.
        """
        if entry.layout is None:
            return entry.spec
        return join_spec(name, dict(entry.spec), self._get(name, entry.layout.digest))

    def packed_arrays(self, table: ShardTable) -> list[PackedArray]:
        """Return the `TableSpec.layout` of a versioned table in the map, or raise `NotReady`."""
        if table not in self._packed:
            self._packed[table] = self.whole_spec(table.name, self._map.tables[table.name]).layout
        return self._packed[table]

    def apply_map(self, cluster_map: ClusterMap) -> None:
        """Forget the layouts that no table needs, or is about to need."""
        self._map = cluster_map
        self._announced = [
            (digest, base)
            for digest, base in self._announced
            if base == cluster_map.version or not cluster_map.has_seen(base)
        ]
        needed = {entry.layout.digest for entry in cluster_map.tables.values() if entry.layout}
        needed.update(digest for digest, _ in self._announced)
        for digest in self._by_digest.keys() - needed:
            del self._by_digest[digest]

    def _get(self, name: str, digest: str) -> bytes:
        if digest not in self._by_digest:
            raise NotReady(f"the names and shapes of table {name!r:.80} have not reached its shard")
        return self._by_digest[digest]

    @handles(StoreLayout)
    def _store(self, request: Request[StoreLayout]) -> Response:
        if len(request.body) > MAX_LAYOUT_BYTES:
            raise BadMessage(f"a layout of {len(request.body)} bytes is too large")
        layout = bytes(request.body)
        self.add(layout)
        self._announced.append((digest_of(layout), request.message.base))
        del self._announced[:-MAX_ANNOUNCED]
        return Response(Done())

    @handles(GetLayout)
    def _send(self, request: Request[GetLayout]) -> Response:
        body = [self._get(request.message.table, request.message.digest)]
        request.require_room(body=body)
        return Response(Done(), body)
