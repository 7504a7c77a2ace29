"""Which slices a draining peer hands off."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import MapView
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member, MemberInfo
from paramserver.peer.drain import Drain

ME, OTHER = (Member(name=name, incarnation=1, address=f"{name}:1") for name in ("me", "other"))


@pytest.mark.parametrize("other_leaves", [False, True])
@pytest.mark.parametrize("copies", [[], [1], [2], [1, 2]], ids=str)
def test_any_slice_is_handed_off_if_another_shard_stays(
    copies: list[int], other_leaves: bool
) -> None:
    cluster_map = ClusterMap()
    view = MapView()
    for replicas in copies:
        cluster_map = cluster_map.with_table(
            f"t{replicas}", TableSpec(size=9), [ME, OTHER], replicas=replicas
        )
    view.update(cluster_map)
    infos = [
        MemberInfo(name=one.name, incarnation=1, address=one.address, roles=["shard"])
        for one in (ME, OTHER)
    ]
    infos[1] = replace(infos[1], leaving=other_leaves)
    members = SimpleNamespace(current={info.name: info for info in infos})
    coordinator: Any = SimpleNamespace(state="connected", members=members)
    no: Any = None
    drain = Drain(
        ME.id, no, view, no, no, coordinator, no, recovery_timeout=1, hosts_coordinator=False
    )
    assert drain._can_hand_off() is (bool(copies) and not other_leaves)
