"""Grouping a table's slices by primary."""

from __future__ import annotations

from paramserver.client.routing import MAX_BODY_BYTES, group_slices
from paramserver.cluster.map_entries import SliceBlock, TableEntry
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member

SIZE = 16 * 1024
MEMBERS = tuple(Member(name=name, incarnation=1, address=f"{name}:7000") for name in "ab")


def test_adjacent_slices_of_one_primary_are_grouped() -> None:
    blocks = (SliceBlock(10, (0,), 1), SliceBlock(6, (1,), 1))
    entry = TableEntry(
        spec=TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES), attempt=1, blocks=blocks
    )
    bounds = entry.spec.bounds
    whole = group_slices(entry, MEMBERS, range(16))
    assert [(group.member.name, len(group.indices)) for group in whole] == [("a", 10), ("b", 6)]
    assert (whole[0].start, whole[0].stop, whole[1].stop) == (0, bounds[10], SIZE)
    some = group_slices(entry, MEMBERS, (2, 3, 5, 9, 10))
    assert [group.indices for group in some] == [(2, 3), (5,), (9,), (10,)]
    assert (some[0].start, some[0].stop) == (bounds[2], bounds[4])


def test_group_fits_the_body_limit() -> None:
    entry = TableEntry(spec=TableSpec(size=1 << 26), attempt=1, blocks=(SliceBlock(64, (0,), 1),))
    for arrays in (1, 3):
        groups = group_slices(entry, MEMBERS, range(64), arrays)
        assert sum(len(group.indices) for group in groups) == 64
        assert all((one.stop - one.start) * 4 * arrays <= MAX_BODY_BYTES for one in groups)
