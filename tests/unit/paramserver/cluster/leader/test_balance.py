"""The moves that even out a table: they converge, move little, and keep the map small."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import groupby

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.cluster.leader.balance import Layout, after_move, balanced, next_move
from paramserver.cluster.leader.placement import place


def by_slice(layout: Layout) -> list[tuple[int, ...]]:
    return [chain for slices, chain in layout for _ in range(slices)]


def counts(layout: Layout, shards: int, depth: int | None = None) -> list[int]:
    """Return each shard's slices among the first ``depth`` replicas of every chain."""
    found = Counter(shard for chain in by_slice(layout) for shard in chain[:depth])
    return [found[shard] for shard in range(shards)]


def settle(layout: Layout, hosts: Sequence[str], limit: int) -> tuple[Layout, int]:
    """Make all moves, checking each; return the final layout and the number of slices copied."""

    def unevenness(layout: Layout) -> list[int]:
        return [sum(n * n for n in counts(layout, len(hosts), depth)) for depth in (1, None)]

    copied = 0
    while (move := next_move(layout, hosts, limit)) is not None:
        (chain,) = set(by_slice(layout)[move.start : move.stop])
        new = set(move.target) - set(chain)
        assert 0 < move.stop - move.start <= limit
        assert len(set(move.target)) == len(chain)
        assert len(new) <= 1
        assert len({hosts[s] for s in move.target}) >= len({hosts[s] for s in chain})
        before = layout
        layout = after_move(layout, move)
        assert unevenness(layout) < unevenness(before)
        copied += len(new) * (move.stop - move.start)
    return layout, copied


@settings(max_examples=100, deadline=None)
@given(st.data())
def test_any_layout_converges_to_even_primaries(data: st.DataObject) -> None:
    hosts = data.draw(st.lists(st.sampled_from("xyz"), min_size=1, max_size=6))
    replicas = data.draw(st.integers(1, 3))
    chain = st.permutations(range(len(hosts))).map(lambda order: tuple(order[:replicas]))
    layout = data.draw(st.lists(st.tuples(st.integers(1, 12), chain), min_size=1, max_size=6))
    final, _ = settle(layout, hosts, data.draw(st.integers(1, 8)))
    primaries = counts(final, len(hosts), 1)
    assert max(primaries) - min(primaries) <= 1


@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize("limit", [1, 4, 1000])
def test_each_late_shard_gets_its_share_and_little_else_moves(replicas: int, limit: int) -> None:
    layout: Layout = place(240, [*"abc"[:replicas]], replicas)
    for shards in range(replicas + 1, 7):
        layout, copied = settle(layout, [*"abcdef"[:shards]], limit)
        assert counts(layout, shards, 1) == [240 // shards] * shards
        assert counts(layout, shards) == [240 * replicas // shards] * shards
        assert copied <= 1.15 * 240 * replicas / shards
        ranges = len([*groupby(chain[0] for chain in by_slice(layout))])
        assert ranges <= 2 * shards
        assert len(layout) <= 2 * shards * replicas**2


def test_a_backup_becomes_primary_without_a_copy() -> None:
    assert settle([(16, (0, 1))], "ab", 2) == ([(8, (1, 0)), (8, (0, 1))], 0)


def test_the_third_shard_gets_one_range() -> None:
    layout, _ = settle([(30, (0,)), (30, (1,))], "abc", 4)
    assert layout == [(20, (0,)), (20, (2,)), (20, (1,))]


def test_shards_that_join_together_do_not_interleave() -> None:
    layout, copied = settle([(64, (0,))], "abcd", 2)
    assert (len(layout), copied) == (4, 48)


def test_the_only_shard_of_a_host_keeps_every_slice() -> None:
    layout = balanced([(24, (0, 1))], "xyyy")
    assert counts(layout, 4, 1) == [6] * 4
    assert counts(layout, 4) == [24, 8, 8, 8]


def test_a_table_with_one_slice_never_moves() -> None:
    assert next_move([(1, (0, 1))], "abcd", 8) is None
