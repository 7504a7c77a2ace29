"""Every element of a collective is in one chunk, and every part goes to one live worker."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from paramserver.shard import STORAGE_TYPES
from paramserver.shard.reducer.messages import MAX_CHUNK_SIZE, FloatType
from paramserver.training.replica.layout import layout_of, parts_of

SIZES = st.sampled_from([0, 1, 1000, MAX_CHUNK_SIZE, 3_000_001])


@given(st.lists(st.tuples(SIZES, st.sampled_from([*STORAGE_TYPES])), max_size=6))
def test_chunks_cover_the_arrays(arrays: list[tuple[int, FloatType]]) -> None:
    sizes = [size for size, _ in arrays]
    dtypes = tuple(dtype for _, dtype in arrays)
    layout = layout_of(tuple(sizes), dtypes, 2)
    covered = [0] * len(sizes)
    for number, (chunk, pieces) in enumerate(zip(layout.chunks, layout.pieces, strict=True)):
        assert sum(stop - start for _, start, stop in pieces) == len(chunk) <= MAX_CHUNK_SIZE
        for index, start, stop in pieces:
            assert start == covered[index]
            assert number in layout.chunks_of[index]
            assert layout.chunk_types[number] == dtypes[index]
            covered[index] = stop
    assert covered == sizes


@given(
    st.lists(st.integers(0, 5), min_size=4, max_size=4).filter(any),
    st.sets(st.integers(0, 3), min_size=1).map(sorted),
    st.integers(1, 30),
)
def test_survivors_divide_all_parts(shares: list[int], live: list[int], parts: int) -> None:
    dealt = [part for rank in live for part in parts_of(rank, shares, live, parts)]
    assert sorted(dealt) == [*range(parts)]
