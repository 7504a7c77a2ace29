"""Reconciling the coordinator's map with the cached one."""

from __future__ import annotations

from typing import Any

from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import MapView
from paramserver.cluster.stored_map import StoredMap
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.coordination.member_info import Member
from tests.harness.coordination_clusters import Cluster, run_embedded

SHARDS = [Member(name="a", incarnation=1, address="a:1")]
DECAYING = Optimizer(learning_rate={"kind": "exponential", "start": 0.1, "factor": 0.9})
RUN = TableRunSpec(
    name="r",
    table=TableSpec(size=5000, optimizer=DECAYING, min_slice_bytes=MIN_SLICE_BYTES),
    examples=10,
)
FIRST = ClusterMap().with_run(RUN, SHARDS)


def test_last_valid_map_remains_in_effect_and_problems_are_reported() -> None:
    async def scenario(cluster: Cluster) -> None:
        peer = await cluster.peer("a")
        assert await peer.leads()
        records = peer.coordinator.records
        view = MapView()
        stored = StoredMap(records, view, SHARDS[0].id)

        async def after(value: Any) -> str:
            """Store a value, adopt it if it is a newer map, and return the reported problem."""
            await peer.coordinator.documents.put("/test/1/map", value)
            cluster_map = stored.read_if_newer(await records.map_document())
            if cluster_map is not None:
                view.update(cluster_map)
            return peer.coordinator.faults.get("/test/1/map", "")

        assert stored.read_if_newer(None) is None
        assert peer.coordinator.faults == {}
        fault = await after({"revision": 9})
        assert "members: missing. No run can start." in fault
        assert "delete" not in fault, "no peer is known to have a valid map"
        assert await after(FIRST.dump()) == ""
        assert view.map == FIRST
        for junk in (None, [], "text", 7, {**FIRST.dump(), "revision": 1 << 70}):
            fault = await after(junk)
            assert fault.startswith("invalid cluster map:")
            assert "Map 1 remains in effect" in fault
            assert "delete it: the leader will then restore the last valid map" in fault
        second = FIRST.without_run("r")
        assert await after(second.dump()) == ""
        assert "rolled back: map 2 remains in effect" in await after(FIRST.dump())
        assert stored.read_if_newer(None) is None
        assert "was it wiped?" in peer.coordinator.faults["/test/1/map"]
        assert view.map == second

    run_embedded(scenario)
