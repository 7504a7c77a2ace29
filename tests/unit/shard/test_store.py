"""The slices that a shard holds: adopted, found, dropped, and closed to evicted workers."""

from __future__ import annotations

import pytest

from paramserver.errors import BadMessage, Evicted, Moved, UnknownTable
from paramserver.shard.dedup import PushState
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.shard import SliceRef
from tests.harness.shard import A, FakeShard


def test_slices_elsewhere_or_under_another_chain_version_are_refused_with_what_is_known() -> None:
    bench = FakeShard()
    with pytest.raises(Moved, match="here under chain version 7, asked for under 6") as caught:
        bench.store.find(bench.table, [SliceRef(0, 7), SliceRef(1, 6)])
    assert caught.value.detail == {"table": "t", "index": 1, "chain_version": 7}
    with pytest.raises(Moved, match="not here"):
        bench.store.find(bench.table, [SliceRef(9, 7)])
    with pytest.raises(UnknownTable, match="'other'"):
        bench.store.table("other")


def test_an_evicted_worker_is_refused_also_by_slices_that_come_later() -> None:
    bench = FakeShard()
    bench.finish(bench.push(A, 0, 1.0))
    assert bench.table.dedup.evict(A) == 0
    with pytest.raises(Evicted):
        bench.push(A, 1, 1.0)
    spec = bench.table.spec
    bench.store.assign("t", spec, 1, [SliceRef(0, 7)])
    bench.store.assign("t", spec, 1, [SliceRef(0, 7), SliceRef(1, 9)])
    with pytest.raises(Evicted):
        bench.push(A, 1, 1.0)
    later = bench.store.assign("next", TableSpec(size=10), 1, [SliceRef(0, 1)])
    assert later.dedup.check(A, 0, 0) == PushState(), "another run's table knows nothing of it"


def test_a_slice_that_left_and_came_back_has_applied_nothing() -> None:
    bench = FakeShard()
    bench.finish(bench.push(A, 0, 1.0))
    for slice_ in ([(0, 7)], [(0, 7), (1, 9)]):
        bench.store.assign("t", bench.table.spec, 1, slice_)
    assert bench.table.dedup.check(A, 0, 0) == PushState(applied=0b001)


def test_a_message_names_slices_and_each_once() -> None:
    bench = FakeShard()
    with pytest.raises(BadMessage, match="a slice twice"):
        bench.store.find(bench.table, [SliceRef(1, 7), SliceRef(0, 7), SliceRef(1, 7)])
    with pytest.raises(BadMessage, match="no slice"):
        bench.store.find(bench.table, [])


def test_another_attempt_of_a_table_begins_empty() -> None:
    bench = FakeShard()
    again = bench.store.assign("t", bench.table.spec, 2, [SliceRef(0, 8)])
    assert again is not bench.table
    assert again.slices[0].current is None
