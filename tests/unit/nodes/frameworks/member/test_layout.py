"""Every element of a collective is in one chunk, and every part goes to one live worker."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.frameworks.member.layout import (
    deal,
    first_subtree,
    layout_of,
    merged_shares,
    parts_of,
    reducer_of,
    reducers_by_host,
)
from paramserver.coordination.member_info import Member
from paramserver.shard import STORAGE_TYPES
from paramserver.shard.reducer.messages import MAX_CHUNK_SIZE, FloatType

SIZES = st.sampled_from([0, 1, 1000, MAX_CHUNK_SIZE, 3_000_001])


@given(st.lists(st.tuples(SIZES, st.sampled_from([*STORAGE_TYPES])), max_size=6), st.integers(1, 9))
def test_chunks_cover_the_arrays(arrays: list[tuple[int, FloatType]], hosts: int) -> None:
    sizes = [size for size, _ in arrays]
    dtypes = tuple(dtype for _, dtype in arrays)
    layout = layout_of(tuple(sizes), dtypes, 2, hosts)
    covered = [0] * len(sizes)
    for number, (chunk, pieces) in enumerate(zip(layout.chunks, layout.pieces, strict=True)):
        assert sum(stop - start for _, start, stop in pieces) == len(chunk) <= MAX_CHUNK_SIZE
        for index, start, stop in pieces:
            assert start == covered[index]
            assert number in layout.chunks_of[index]
            assert layout.chunk_types[number] == dtypes[index]
            covered[index] = stop
    assert covered == sizes


@pytest.mark.parametrize("megabytes", [1, 3, 50, 1000])
@pytest.mark.parametrize("wide", [1, 0.5, 0.1, 0.01])
def test_hosts_add_equal_shares_of_the_bytes(megabytes: int, wide: float) -> None:
    sizes = (int(megabytes * 50_000 * wide), int(megabytes * 100_000 * (1 - wide))) * 5
    for hosts in range(3, 33):
        addresses = ["0:2", "0:3", *(f"{host}:1" for host in range(hosts))]
        reducers = reducers_by_host([Member(name="s", incarnation=1, address=a) for a in addresses])
        layout = layout_of(sizes, ("float32", "bfloat16") * 5, hosts + 1, hosts)
        added = Counter[str]()
        for chunk, dtype, turn in zip(layout.chunks, layout.chunk_types, layout.turns, strict=True):
            host = addresses[reducer_of(turn, reducers)].partition(":")[0]
            added[host] += len(chunk) * STORAGE_TYPES[dtype].itemsize
        assert max(added.values()) < 1.07 * added.total() / hosts


def test_a_tiny_model_is_one_chunk() -> None:
    assert [*map(len, layout_of((5000,), ("float32",), 16, 16).chunks)] == [0, 5000]


SHARES = st.lists(st.integers(0, 5), min_size=4, max_size=4).filter(any)
HOSTS = st.lists(st.integers(0, 3), min_size=4, max_size=4)


@given(SHARES, HOSTS, st.sets(st.integers(0, 3), min_size=1).map(sorted), st.integers(1, 30))
def test_survivors_divide_all_parts(
    shares: list[int], hosts: list[int], live: list[int], parts: int
) -> None:
    dealt = deal(parts, shares, hosts)
    assert sorted(part for rank in live for part in parts_of(rank, dealt, live)) == [*range(parts)]


@given(SHARES, HOSTS, st.integers(1, 30))
def test_the_parts_of_a_host_are_one_subtree(
    shares: list[int], hosts: list[int], parts: int
) -> None:
    dealt = deal(parts, shares, hosts)
    for host in hosts:
        own = sorted(part for rank in range(4) if hosts[rank] == host for part in dealt.own[rank])
        subtree = first_subtree(own, dealt.groups)
        assert len(subtree.span if subtree else ()) == len(own)


@given(SHARES, HOSTS)
def test_a_merged_part_goes_to_the_worker_with_its_share(
    shares: list[int], hosts: list[int]
) -> None:
    merged = merged_shares(shares, hosts, initial=0)
    dealt = deal(len(merged), [min(share, 1) for share in shares], hosts)
    assert [sum(merged[part] for part in dealt.own[rank]) for rank in range(4)] == shares
