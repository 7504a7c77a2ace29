"""Which slices a draining peer hands off."""

from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.cluster.map import ClusterMap, Member
from paramserver.cluster.map_view import MapView
from paramserver.coordination.coordinator import MemberInfo
from paramserver.peer.drain import Drain
from paramserver.spec.table import TableSpec

ME, OTHER = (Member(name=name, incarnation=1, address=f"{name}:1") for name in ("me", "other"))


@pytest.mark.parametrize(("copies", "gives"), [([1], False), ([2], True), ([1, 2], True)])
def test_only_replicated_slices_are_handed_off(copies: list[int], gives: bool) -> None:
    cluster_map, view, no = ClusterMap(), MapView(), None
    for replicas in copies:
        cluster_map = cluster_map.with_table(
            f"t{replicas}", TableSpec(size=9), [ME, OTHER], replicas=replicas
        )
    view.update(cluster_map)
    infos = [
        MemberInfo(name=one.name, incarnation=1, address=one.address, roles=["shard"])
        for one in (ME, OTHER)
    ]
    members = SimpleNamespace(current={info.name: info for info in infos})
    coordinator: Any = SimpleNamespace(state="connected", members=members)
    drain = Drain(ME.id, None, view, no, no, coordinator, recovery_timeout=1.0)  # type: ignore[arg-type]
    assert drain._can_hand_off() is gives
