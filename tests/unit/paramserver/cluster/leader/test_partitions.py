"""Which shards the leader does without while links are broken."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.cluster.leader.failover import repair_chains
from paramserver.cluster.leader.partitions import with_cut_off_shards
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap
from paramserver.coordination.member_info import Member
from tests.harness.registrations import registration
from tests.unit.paramserver.cluster.leader.test_decisions import RUN

ROLES = {"s": ("shard",), "w": ("worker",), "d": ()}


def view_of(peers: str, links: str, holders: str = "as bs cs", replicas: int = 2) -> LeaderView:
    """Return a view in which a peer's name is its host and its role, and "x>y" is x's report of y."""
    pairs = [link.split(">") for link in links.split()]
    present = {
        name: registration(
            Member(name=name, incarnation=1, address=f"{name[0]}:{7000 + ord(name[1])}"),
            ROLES[name[1]],
            driver=name[1] == "d",
            unreachable=tuple(other for one, other in pairs if one == name),
        )
        for name in peers.split()
    }
    shards = [present[name].member for name in holders.split()]
    cluster_map = ClusterMap().with_run(RUN, shards, replicas=replicas)
    return with_cut_off_shards(LeaderView(present, cluster_map, {RUN.name: RUN}), "a")


@pytest.mark.parametrize(
    ("peers", "links", "cut_off"),
    [
        ("as bs cs aw bw cw", "bs>cs cs>bs bw>cs cw>bs", "cs"),
        ("as bs cs aw", "cs>bs", "bs"),  # b may have lost the coordinator
        ("as bs cs aw cd", "bs>cs cs>bs", "bs"),
        ("as bs cs aw", "as>bs as>cs", "as"),
        ("as bs cs aw xw", "xw>bs", ""),
        ("as bs cs xw", "xw>bs", "bs"),
        ("as bs cs aw xw yw", "xw>bs yw>bs", "bs"),
        ("as bs cs aw xd", "xd>bs", "bs"),
        ("as bs cs aw xd", "xd>as xd>bs xd>cs", ""),
        ("as bs cs aw", "bs>gone bs>bs", ""),
    ],
)
def test_one_end_of_each_broken_link_gives_way(peers: str, links: str, cut_off: str) -> None:
    assert sorted(shard.name for shard in view_of(peers, links).cut_off) == cut_off.split()


def test_the_choice_is_not_reversed() -> None:
    view = view_of("as bs cs aw", "bs>cs cs>bs", holders="as cs")
    assert [shard.name for shard in view.cut_off] == ["bs"]


def test_the_only_shard_is_never_cut_off() -> None:
    assert not view_of("as xd", "xd>as", holders="as").cut_off


def test_a_last_replica_stays_and_is_copied_to_a_shard_that_it_reaches() -> None:
    view = view_of("bs cs xs bd", "bs>cs cs>bs", holders="cs", replicas=1)
    chains = repair_chains(view).chains
    assert {tuple(one.name for one in chain.all_members) for chain in chains} == {("cs", "xs")}


def test_a_replica_is_not_removed_for_one_that_may_be_dead() -> None:
    view = view_of("bs cs bd", "bs>cs cs>bs", holders="bs cs")
    doubtful = replace(view, unconfirmed=frozenset({view.present["bs"].member.id}))
    assert {len(chain.members) for chain in repair_chains(doubtful).chains} == {2}
    assert {len(chain.members) for chain in repair_chains(view).chains} == {1}
