"""The slice store: assignment, lookup, removal and evicted workers."""

from __future__ import annotations

import pytest

from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadMessage, Evicted, Moved, UnknownTable
from paramserver.shard.dedup import PushState
from paramserver.shard.messages import SliceRef
from paramserver.shard.slice import DEMOTED
from tests.harness.shard import A, FakeShard


def test_missing_slice_or_wrong_chain_version_raises_moved() -> None:
    shard = FakeShard()
    with pytest.raises(Moved, match="version 7.* version 6") as caught:
        shard.store.find(shard.table, [SliceRef(0, 7), SliceRef(1, 6)])
    assert caught.value.detail == {"table": "t", "index": 1, "chain_version": 7}
    with pytest.raises(Moved, match="not on this shard"):
        shard.store.find(shard.table, [SliceRef(9, 7)])
    with pytest.raises(UnknownTable, match="'other'"):
        shard.store.table("other")


def test_a_slice_that_is_being_handed_off_is_not_served_under_its_marker() -> None:
    shard = FakeShard()
    refs = [SliceRef(0, DEMOTED)]
    table = shard.store.assign("t", shard.table.spec, 1, refs)
    with pytest.raises(Moved):
        shard.store.find(table, refs)


def test_eviction_covers_slices_assigned_later() -> None:
    shard = FakeShard()
    shard.finish(shard.push(A, 0, 1.0))
    assert shard.table.dedup.evict(A) == 0
    with pytest.raises(Evicted):
        shard.push(A, 1, 1.0)
    spec = shard.table.spec
    shard.store.assign("t", spec, 1, [SliceRef(0, 7)])
    shard.store.assign("t", spec, 1, [SliceRef(0, 7), SliceRef(1, 9)])
    with pytest.raises(Evicted):
        shard.push(A, 1, 1.0)
    later = shard.store.assign("next", TableSpec(size=10), 1, [SliceRef(0, 1)])
    assert later.dedup.check(A, 0, 0) == PushState(), "evictions are per table"


def test_reassigned_slice_has_no_dedup_records() -> None:
    shard = FakeShard()
    shard.finish(shard.push(A, 0, 1.0))
    for slice_ in ([(0, 7)], [(0, 7), (1, 9)]):
        shard.store.assign("t", shard.table.spec, 1, slice_)
    assert shard.table.dedup.check(A, 0, 0) == PushState(applied=0b001)


def test_request_must_list_distinct_slices() -> None:
    shard = FakeShard()
    with pytest.raises(BadMessage, match="a slice twice"):
        shard.store.find(shard.table, [SliceRef(1, 7), SliceRef(0, 7), SliceRef(1, 7)])
    with pytest.raises(BadMessage, match="no slice"):
        shard.store.find(shard.table, [])


def test_new_attempt_starts_uninitialized() -> None:
    shard = FakeShard()
    again = shard.store.assign("t", shard.table.spec, 2, [SliceRef(0, 8)])
    assert again is not shard.table
    assert again.slices[0].current is None
