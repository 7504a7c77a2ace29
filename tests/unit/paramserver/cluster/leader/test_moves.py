"""When the leader starts a move, and how much it keeps in flight."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.cluster.leader.decisions import decide
from paramserver.cluster.leader.failover import finish_catch_up
from paramserver.cluster.leader.moves import (
    MAX_MOVE_BYTES,
    MAX_MOVES,
    MAX_SPLITS,
    MIN_LINK_BACKOFF,
    BrokenLinks,
    rebalance,
)
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import ClusterMap, read_map
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import InvalidDocument
from tests.unit.paramserver.cluster.leader.test_scenarios import member, registered

A, B, C = (member(name, name) for name in "abc")
SLICE_BYTES = 4 << 20
LARGE = TableSpec(size=120 << 20, min_slice_bytes=SLICE_BYTES, optimizer=Optimizer(name="adam"))


def with_late_shard(tables: int = 1) -> LeaderView:
    cluster_map = ClusterMap()
    for index in range(tables):
        cluster_map = cluster_map.with_table(f"t{index}", LARGE, [A, B], replicas=2)
    return LeaderView(registered(A, B, C), cluster_map, {})


def decided(view: LeaderView) -> LeaderView:
    while (cluster_map := decide(view).map) is not None:
        view = replace(view, map=read_map(cluster_map.dump()))
    return view


def test_a_large_table_moves_in_small_pieces_and_its_blocks_are_merged() -> None:
    view = decided(with_late_shard())
    while moving := [chain for chain in view.map.chains if chain.in_transition]:
        (chain,) = moving
        assert 3 * chain.slices * SLICE_BYTES <= MAX_MOVE_BYTES
        assert min(len(other.members) for other in view.map.chains) == 2
        assert len(view.map.chains) <= MAX_SPLITS + 8
        sender, successor = chain.members[:2] if chain.handoff else chain.all_members[-2:]
        caught_up = sender.id, successor.id, chain.chain_version, {chain.owner}
        view = decided(replace(view, map=finish_catch_up(view.map, *caught_up)))
    assert [chain.slices for chain in view.map.chains] == [20] * 6


def test_few_moves_are_in_flight() -> None:
    chains = decided(with_late_shard(MAX_MOVES + 2)).map.chains
    owners = [chain.owner for chain in chains if chain.in_transition]
    assert len(owners) == len(set(owners)) == MAX_MOVES


@pytest.mark.parametrize(
    "doubt",
    [
        {"quiesced": False},
        {"unconfirmed": frozenset({A.id})},
        {"suspects": frozenset({("d", 1)})},
        {"max_map_bytes": 300},
    ],
    ids=lambda doubt: next(iter(doubt)),
)
def test_no_move_starts_in_doubt(doubt: dict[str, object]) -> None:
    view = with_late_shard()
    assert rebalance(view) is not view.map
    assert rebalance(replace(view, **doubt)) is view.map  # type: ignore[arg-type]


def test_moves_wait_for_the_repair_of_another_table() -> None:
    view = with_late_shard()
    view = decided(replace(view, map=view.map.with_table("short", LARGE, [A], replicas=2)))
    assert {chain.owner.name for chain in view.map.chains if chain.in_transition} == {"short"}


def test_a_lost_table_does_not_block_the_moves_of_others() -> None:
    view = with_late_shard()
    view = decided(replace(view, map=view.map.with_table("lost", LARGE, [member("d", "d")])))
    assert {chain.owner.name for chain in view.map.chains if chain.target} == {"t0"}


def test_a_link_that_keeps_failing_is_tried_ever_less_often() -> None:
    links = BrokenLinks()
    peers = {A.id, B.id}
    now = 0.0
    for factor in (1, 2, 4):
        links.record(A.id, B.id, now)
        links.record(A.id, B.id, now + 1)  # the same failure, reported for another table
        now += factor * MIN_LINK_BACKOFF
        assert links.current(peers, now - 0.1) == {(A.id, B.id)}
        assert not links.current(peers, now)


def test_a_move_to_a_shard_outside_its_chain_is_invalid() -> None:
    document = decided(with_late_shard()).map.dump()
    blocks = document["tables"]["t0"]["blocks"]  # type: ignore[index]
    next(block for block in blocks if len(block) > 3)[4] = [7, 0]
    with pytest.raises(InvalidDocument, match="move .* chain"):
        read_map(document)
