"""Compares the cluster map stored in the coordinator with this peer's cached map.

The cached map remains in effect while the stored one is invalid, missing, or has not seen all its
changes; `paramserver.cluster.history` has the rules. The leader adds those changes to the stored map.
It leaves an invalid map for an operator to resolve, because a newer release may have written it and
overwriting would lose its tables.
"""

from __future__ import annotations

from paramserver.base import PeerId
from paramserver.cluster.history import needs_merge, refusal
from paramserver.cluster.map import ClusterMap, read_map
from paramserver.cluster.map_view import MapView
from paramserver.coordination import Document, Records
from paramserver.errors import InvalidDocument


class StoredMap:
    """Parses each version of the coordinator's map once, on behalf of all components of a peer."""

    def __init__(self, records: Records, view: MapView, me: PeerId) -> None:
        self._records = records
        self._view = view
        self._me = me
        self._cached: tuple[tuple[int, str], ClusterMap | InvalidDocument] | None = None

    def read(self, document: Document | None) -> ClusterMap:
        """Return the cluster map in ``document``, or an empty map if ``document`` is None.

        Raises:
            InvalidDocument: The document is not a valid map.
        """
        if document is None:
            return ClusterMap()
        if self._cached is None or self._cached[0] != document.written:
            self._cached = document.written, document.parse(read_map)
        result = self._cached[1]
        if isinstance(result, InvalidDocument):
            raise InvalidDocument(f"invalid cluster map: {result}")
        return result

    def refusal(self, document: Document | None, name_taken: bool = False) -> str | None:
        """Return the reason why this peer may not join the cluster whose map is ``document``.

        The result is None if it may join, or if the document is invalid. ``name_taken`` is True if
        another member has this peer's name.
        """
        try:
            return refusal(self._view.map, self.read(document), self._me, name_taken=name_taken)
        except InvalidDocument:
            return None

    def read_if_newer(self, document: Document | None) -> ClusterMap | None:
        """Return the map in ``document`` if it must replace the cached map, otherwise None.

        Reports an invalid, missing or rolled-back map as a cluster problem.
        """
        held = self._view.map
        try:
            cluster_map = self.read(document)
        except InvalidDocument as error:
            self._view.invalid = True
            advice = (  # without a valid map in memory, this node may be the only copy
                f"Map {held.revision} remains in effect. Unless a newer release wrote this node, "
                "delete it: the leader will then restore the last valid map"
                if held.revision
                else "This peer knows no valid map: run the release that wrote this node, or repair it"
            )
            self._report(f"{error}. No run can start. {advice}")
            return None
        self._view.invalid = False
        self._view.lost = needs_merge(held, cluster_map, self._me)
        if not self._view.lost:
            self._report(None)
        elif document is None:
            self._report("the coordinator lost the cluster map in use: was it wiped?")
        else:
            self._report(
                f"the coordinator has restarted or rolled back: map {held.revision} remains in effect"
            )
        if self._view.lost or self.refusal(document) or cluster_map.version == held.version:
            return None
        return cluster_map

    def _report(self, problem: str | None) -> None:
        self._records.report("the map", {"map": problem} if problem is not None else {})
