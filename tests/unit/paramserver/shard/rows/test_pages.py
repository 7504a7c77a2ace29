"""Reads a sparse table's rows in pages, also at an earlier version."""

import numpy as np
import pytest

from paramserver.config import RowsSpec, coalesce, keys_of, parse_table_spec
from paramserver.shard.rows import store
from paramserver.shard.rows.partition import RowMemory, RowPartition
from paramserver.shard.rows.update import RowAssignment, RowGradients, RowUpdate, read_page


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SEARCH_SLOTS", 9)


def new_partition(rows: RowsSpec) -> RowPartition:
    return RowPartition(parse_table_spec("t", {"size": 0, "rows": {"a": rows}}), RowMemory())


def apply(partition: RowPartition, kind: type[RowUpdate], ids: range, value: float) -> None:
    rows = (coalesce(np.array(ids), np.full((len(ids), 2), value, np.float32)),)
    update = kind([RowGradients(partition, rows, 1.0)], 1)
    update.compute()
    update.apply()


def assert_pages_have(partition: RowPartition, n: int, ids: range) -> None:
    listed: list[int] = []
    start: int | None = 0
    while start is not None:
        page, start = read_page(partition, 0, n, start, 7)
        listed += page.keys.tolist()
    assert listed == sorted(keys_of(np.array(ids)).tolist())


def test_pages_have_each_row_of_their_version_once() -> None:
    partition = new_partition(RowsSpec(dim=2, expire_after=1))
    updates = [range(50), range(40, 70)]
    for ids in updates:
        apply(partition, RowUpdate, ids, 1.0)
    for n, ids in enumerate(updates, 1):
        assert_pages_have(partition, n, ids)


def test_an_earlier_version_has_the_deleted_rows_whose_slots_were_reused() -> None:
    partition = new_partition(RowsSpec(dim=2))
    for ids, value in (range(50), 1.0), (range(40), np.nan), (range(50, 90), 2.0):
        apply(partition, RowAssignment, ids, value)
    assert len(partition.stores[0].keys()) == 50
    for n, ids in enumerate([range(50), range(40, 50), range(40, 90)], 1):
        assert_pages_have(partition, n, ids)
