"""Lists the keys of a sparse table's rows, in pages and at an earlier version."""

import numpy as np

from paramserver.config import RowsSpec, coalesce, keys_of, parse_table_spec
from paramserver.shard.rows.partition import RowMemory, RowPartition
from paramserver.shard.rows.update import RowGradients, RowUpdate, list_keys


def test_pages_have_each_row_of_their_version_once() -> None:
    spec = parse_table_spec("t", {"size": 0, "rows": {"a": RowsSpec(dim=2, expire_after=1)}})
    partition, updates = RowPartition(spec, RowMemory()), [np.arange(50), np.arange(40, 70)]
    for ids in updates:
        rows = (coalesce(ids, np.ones((len(ids), 2), np.float32)),)
        update = RowUpdate([RowGradients(partition, rows, 1.0)], 1)
        update.compute()
        update.apply()
    for n, ids in enumerate(updates, 1):
        listed: list[int] = []
        start: int | None = 0
        while start is not None:
            keys, start = list_keys(partition, 0, n, start, 7)
            listed += keys.tolist()
        assert listed == sorted(keys_of(ids).tolist())
