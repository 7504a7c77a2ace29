"""A slice is restored only from files that match its table."""

from __future__ import annotations

import contextlib
from typing import Any

import numpy as np
import pytest

from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.messages import SliceFile, StoredSlice
from paramserver.checkpoint.slices.files import decode, restore_slice
from paramserver.checkpoint.tensors import encode_tensors
from paramserver.config.spec.rows import RowsSpec, SparseOptimizer
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadCheckpoint
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable

SPEC = TableSpec(
    size=0, rows={"a": RowsSpec(dim=1, optimizer=SparseOptimizer(name="sgd"))}, row_slices=2
)
RECORDS = np.ones((2, 1), np.float32)


@pytest.mark.parametrize("rows", [0, 3])
def test_file_holds_arrays_of_any_type_and_size(rows: int) -> None:
    tensors = {
        "seen": np.arange(rows, dtype=np.uint8),
        "ids": np.arange(rows, dtype=np.int64) << 40,
        "rows": np.ones((rows, 16), np.float32),
    }
    decoded = decode(b"".join(encode_tensors(tensors)))
    for name, array in tensors.items():
        np.testing.assert_array_equal(decoded[name], array, strict=True)


async def restore(
    table: ShardTable, keys: Any = (1, 2), records: Any = RECORDS, store: int = 0, rows: int = 2
) -> Slice:
    """Restore the table's first slice from one file of dense weights and one of rows."""

    class Files:
        async def read(self, index: int, number: int, file: SliceFile) -> bytes:
            tensors = {"keys": np.array(keys, np.uint64), "records": records}
            dense = {"weights": np.zeros(0, np.float32)}
            return b"".join(encode_tensors(tensors if number else dense))

    files: Any = Files()
    stored = StoredSlice(5, 0, [SliceFile(0, "", 0, 0), SliceFile(0, "", store, rows)])
    with contextlib.closing(StorageCalls(None, 60.0)) as calls:
        assert await restore_slice(calls, files, stored, table, table.slices[0], lambda: True)
    return table.slices[0]


@pytest.mark.parametrize(
    "change",
    [
        {"keys": (2, 1)},
        {"keys": (1, 1)},
        {"keys": (1, 1 << 63)},
        {"records": np.ones((2, 2), np.float32)},
        {"records": np.ones((2, 1), np.float64)},
        {"store": 1},
        {"rows": 3},
    ],
    ids=["order", "repeated key", "other slice", "width", "type", "store", "count"],
)
async def test_rows_that_do_not_match_are_rejected(change: dict[str, Any]) -> None:
    (table := ShardTable("t", SPEC, 0)).add_slice(0, 1)
    with pytest.raises(BadCheckpoint, match="do not match its table"):
        await restore(table, **change)
    assert table.slices[0].current is None
    slice_ = await restore(table)
    assert slice_.rows is not None
    assert (slice_.n, len(slice_.rows.stores[0])) == (5, 2)
