"""Initial placement of slices on shards."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from paramserver.cluster.leader.placement import (
    BACKUP_FANOUT,
    MAX_STRIPES,
    assign,
    interleave,
    place,
)


@given(st.integers(1, 500), st.integers(1, 40))
def test_slices_are_assigned_evenly_in_contiguous_blocks(count: int, members: int) -> None:
    owners = assign(count, members)
    assert len(owners) == count
    assert list(owners) == sorted(owners)
    held = [owners.count(member) for member in set(owners)]
    assert max(held) - min(held) <= 1
    assert len(set(owners)) == min(count, members)


@given(
    st.integers(1, 500),
    st.lists(st.sampled_from("xyz"), min_size=1, max_size=12),
    st.integers(1, 4),
)
def test_replicas_span_as_many_hosts_as_possible(
    slices: int, hosts: list[str], replicas: int
) -> None:
    chains = place(slices, hosts, replicas)
    primaries = tuple(chain[0] for count, chain in chains for _ in range(count))
    assert primaries == assign(slices, len(hosts))
    for _, chain in chains:
        assert len({*chain}) == len(chain) == min(replicas, len(hosts))
        assert len({hosts[one] for one in chain}) == min(replicas, len({*hosts}))


def test_backups_of_a_primary_are_spread_over_several_shards() -> None:
    shares = Counter[int]()
    for count, (primary, backup) in place(1200, ["x"] * 10, 2):
        shares[backup] += count if primary == 0 else 0
    assert sorted(+shares) == [1, 2, 3]
    assert {*(+shares).values()} == {120 // BACKUP_FANOUT}


@given(st.integers(1, 500), st.integers(1, 40), st.integers(1, 3))
def test_interleaving_keeps_the_chains_and_bounds_the_map(
    slices: int, shards: int, replicas: int
) -> None:
    placed = place(slices, [str(shard) for shard in range(shards)], replicas)
    before, after = (
        [chain for count, chain in layout for _ in range(count)]
        for layout in (placed, interleave(placed))
    )
    assert sorted(after) == sorted(before)
    assert len(interleave(placed)) <= MAX_STRIPES + len(placed)


def test_interleaved_primaries_take_turns() -> None:
    layout = interleave(place(12, "xyz", 2))
    assert [(count, chain[0]) for count, chain in layout] == [(1, 0), (1, 1), (1, 2)] * 4
