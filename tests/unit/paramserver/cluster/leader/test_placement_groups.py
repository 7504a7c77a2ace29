"""Placement, repair and rebalancing keep chains in the preferred placement group."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.cluster.leader.admission import checkpoint_bytes, table_bytes
from paramserver.cluster.leader.decisions import add_table, decide
from paramserver.cluster.leader.failover import finish_catch_up, remove_unreachable
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import Chain
from paramserver.config.spec.rows import RowsSpec
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from tests.unit.paramserver.cluster.leader.test_scenarios import SLICE, member, registered

A, B, C, D = (member(name, name) for name in "abcd")
TABLE = TableSpec(size=12 * SLICE, min_slice_bytes=MIN_SLICE_BYTES)
RUN = TableRunSpec(name="r", table=TABLE, examples=10)


def labeled(view: LeaderView, hosts: Collection[str]) -> LeaderView:
    """Give each of ``hosts`` a placement group of its own, and the others none."""
    present = {
        name: replace(peer, placement_group=peer.member.host if peer.member.host in hosts else None)
        for name, peer in view.present.items()
    }
    return replace(view, present=present)


LAB = labeled(LeaderView(registered(A, B, C), ClusterMap(), {"r": RUN}, replicas=2), "c")


def hosts_of(chain: Chain) -> set[str]:
    return {one.host for one in chain.members}


def used(view: LeaderView) -> set[str]:
    return {one.host for chain in view.map.chains for one in chain.all_members}


def settled(view: LeaderView) -> LeaderView:
    """Apply all decisions and catch-ups; check that they end, and that no chain loses a host."""
    for _ in range(1000):
        changed = decide(view).map
        if changed is None:
            chain = next((chain for chain in view.map.chains if chain.in_transition), None)
            if chain is None:
                return view
            sender, successor = chain.members[:2] if chain.handoff else chain.all_members[-2:]
            changed = finish_catch_up(
                view.map, sender.id, successor.id, chain.chain_version, {chain.owner}
            )
        for before, after in zip(spans(view.map), spans(changed), strict=False):
            assert after >= before
        view = replace(view, map=changed)
    raise AssertionError("the chains keep changing")


def spans(cluster_map: ClusterMap) -> list[int]:
    return [
        min(len(hosts_of(c)), c.replicas) for c in cluster_map.chains for _ in range(c.slices or 1)
    ]


@settings(max_examples=40, deadline=None)
@given(st.lists(st.sampled_from("wxyz"), min_size=1, max_size=6), st.integers(1, 3), st.data())
def test_chains_end_on_the_other_hosts_if_those_suffice(
    hosts: list[str], replicas: int, data: st.DataObject
) -> None:
    shards = [member(f"s{index}", host) for index, host in enumerate(hosts)]
    view = settled(LeaderView(registered(*shards), ClusterMap(), {"r": RUN}, replicas=replicas))
    for _ in range(2):
        avoided = data.draw(st.frozensets(st.sampled_from(hosts)))
        view = settled(labeled(view, avoided))
        others = {*hosts} - avoided
        if len(others) > 1 or replicas > 1:
            assert used(view) == (others if len(others) >= replicas else {*hosts})
        else:  # every group has one host
            assert len(used(view)) == 1


def test_new_tables_and_runs_start_on_the_other_hosts() -> None:
    started = decide(LAB).map
    assert started is not None
    assert used(replace(LAB, map=started)) == {"a", "b"}
    assert used(replace(LAB, map=add_table(LAB, "t", TABLE, 1 << 20))) == {"a", "b"}


def test_a_run_that_needs_the_memory_of_all_shards_gets_it() -> None:
    memory = int(0.9 * table_bytes(TABLE, 2) + checkpoint_bytes(TABLE) / 2)
    present = {name: replace(peer, memory=memory) for name, peer in LAB.present.items()}
    assert used(settled(replace(LAB, present=present))) == {"a", "b", "c"}


def test_a_table_with_rows_uses_all_shards() -> None:
    rows = TableSpec(size=0, rows={"rows": RowsSpec(dim=8)}, row_slices=6)
    assert used(settled(replace(LAB, map=add_table(LAB, "t", rows, 1 << 20)))) == {"a", "b", "c"}


def test_chains_leave_a_placement_group_only_for_a_larger_one() -> None:
    view = replace(LAB, present={})
    for hosts, quiesced, expected in (
        ("y1 y2 x1", True, "y1 y2"),
        ("y1 y2 x1 x2", True, "y1 y2"),
        ("y1 y2 x1 x2 x3", False, "y1 y2"),
        ("y1 y2 x1 x2 x3", True, "x1 x2 x3"),
    ):
        shards = registered(*(member(host, host) for host in hosts.split()))
        present = {name: replace(peer, placement_group=name[0]) for name, peer in shards.items()}
        view = settled(replace(view, present=present, quiesced=quiesced))
        assert used(view) == {*expected.split()}


def test_an_avoided_replica_stays_until_another_has_replied_to_the_leader() -> None:
    view = settled(labeled(LAB, ()))
    view = settled(replace(labeled(view, "c"), unconfirmed=frozenset({A.id, B.id})))
    assert "c" in used(view)
    assert "c" not in used(settled(replace(view, unconfirmed=frozenset())))


def test_a_failed_replacement_is_not_followed_by_a_copy_to_another_avoided_host() -> None:
    cluster_map = ClusterMap().with_table("t", TableSpec(size=8), [A, C], replicas=2)
    view = labeled(LeaderView(registered(A, B, C, D), cluster_map, {}), "cd")
    view = replace(view, map=decide(view).map or cluster_map)
    (chain,) = view.map.chains
    report = view, C.id, B.id, view.map.revision, {chain.owner}
    assert remove_unreachable(*report, rejected={(B.id, chain.owner)}).chains[0].joining == B
    view = replace(view, map=remove_unreachable(*report), broken_links=frozenset({(C.id, B.id)}))
    assert (used(view), decide(view).map) == ({"a", "c"}, None)


def test_a_replacement_that_accepts_no_snapshot_gives_way_to_another() -> None:
    cluster_map = ClusterMap().with_table("t", TableSpec(size=8), [A, C], replicas=2)
    view = labeled(LeaderView(registered(A, B, C, D), cluster_map, {}), "c")
    view = replace(view, map=decide(view).map or cluster_map)
    (chain,) = view.map.chains
    assert chain.joining == B
    report = view, C.id, B.id, view.map.revision, {chain.owner}
    assert remove_unreachable(*report, rejected={(B.id, chain.owner)}).chains[0].joining == D
