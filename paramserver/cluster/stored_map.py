"""The map in the coordinator, beside the newest map that this peer knows.

The map known stays in force while the coordinator's cannot be read, is older, or is gone. The leader
writes the map known over an older one, or where there is none. It leaves a map that cannot be read as
it is: a newer release may have written it, and its tables would be lost. So an operator decides.
"""

from __future__ import annotations

from paramserver.cluster.map import ClusterMap, read_map
from paramserver.cluster.map_view import MapView
from paramserver.config.documents import Key
from paramserver.config.untrusted import restore_unknown_keys
from paramserver.coordination.documents import Document
from paramserver.coordination.records import Records
from paramserver.errors import InvalidDocument


class StoredMap:
    """Reads each version of the coordinator's map once, for all parts of a peer."""

    def __init__(self, records: Records, view: MapView) -> None:
        self._records = records
        self._view = view
        self._cached: tuple[tuple[int, str], ClusterMap | InvalidDocument] | None = None
        self._newest = ClusterMap()
        self._unknown: dict[Key, object] = {}

    def __repr__(self) -> str:
        return f"<StoredMap beside {self._view!r}>"

    def read(self, document: Document | None) -> ClusterMap:
        """Return the map of a document, an empty one if there is none.

        Raises:
            Unreadable
        """
        if document is None:
            return ClusterMap()
        if self._cached is None or self._cached[0] != document.written:
            self._cached = document.written, self._parse(document.value)
        result = self._cached[1]
        if isinstance(result, InvalidDocument):
            raise InvalidDocument(f"the map cannot be read: {result}")
        return result

    def _parse(self, value: object) -> ClusterMap | InvalidDocument:
        if isinstance(value, InvalidDocument):
            return value
        try:
            cluster_map, unknown = read_map(value)
        except InvalidDocument as error:
            return InvalidDocument(str(error))
        if cluster_map.serial >= self._newest.serial:
            self._newest, self._unknown = cluster_map, unknown
        return cluster_map

    def dump(self, cluster_map: ClusterMap) -> dict[str, object]:
        """Return a map for the coordinator: with what only a newer release knew of the one before."""
        document = cluster_map.dump()
        restore_unknown_keys(self._unknown, self._newest.dump(), document)
        return document

    def read_if_newer(self, document: Document | None) -> ClusterMap | None:
        """Return the map of a document if it is newer than the one known; report its faults."""
        known = self._view.map.serial
        try:
            cluster_map = self.read(document)
        except InvalidDocument as error:
            effect = f"Map {known} stays in force, and no run begins" if known else "No run begins"
            self._report(
                f"{error}. {effect}. Unless a newer release wrote this node, delete it: the leader then "
                "writes the last map that it could read again"
            )
            return None
        self._view.lost = cluster_map.serial < known
        if not self._view.lost:
            self._report(None)
        elif document is None:
            self._report(
                "the coordinator has lost the map that training goes on under: was it wiped?"
            )
        else:
            self._report(
                f"the coordinator went back to map {cluster_map.serial}: map {known} stays in force"
            )
        return cluster_map if cluster_map.serial > known else None

    def _report(self, problem: str | None) -> None:
        self._records.report("the map", {"map": problem} if problem is not None else {})
