"""The peak memory of a client that imports a table from Parquet, exports it, and imports it again."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.client.connect import Client
from paramserver.config.spec.rows import RowsSpec, initial_rows, keys_of
from paramserver.errors import ParamserverError
from scripts.benchmarks.harness.machine import megabytes
from scripts.benchmarks.harness.processes import Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.sparse.workload import DIM, QUICK_ROWS, Ids, all_ids

ROWS = 10_000_000
BUDGET_MEGABYTES = 500.0
TIMEOUT = 1200.0


async def run(settings: Settings, reporter: Reporter) -> None:
    """Report the client's peak memory; fail unless the rows come back bit for bit."""
    rows = QUICK_ROWS if settings.quick else ROWS
    with TemporaryDirectory() as directory:
        source = Path(directory, "rows.parquet")
        case = Case("parquet/memory", "MB", params={"path": str(source), "rows": rows}, target=1.0)
        if not reporter.selects(case):
            return
        await asyncio.to_thread(_write_one_row_group, source, rows)
        async with Children("sparse", settings) as children:
            (shard,) = await children.start_shards(1)
            client = await children.start("round-trip", address=shard.address)
            await client.prepare(case)
            seconds = await client.request("the round trip", TIMEOUT)
            peak = megabytes(client.pid, "VmHWM")
    reporter.add_costs(case, [peak], [BUDGET_MEGABYTES], rows=rows, **seconds)


def _weights_of(ids: Ids) -> Floats:
    return initial_rows(RowsSpec(dim=DIM, seed=1), keys_of(ids))


def _write_one_row_group(path: Path, rows: int) -> None:
    """Write the layout that is worst for a reader's memory."""
    import pyarrow as pa  # the suite's other processes do not need it
    import pyarrow.parquet as pq

    ids = [*all_ids(rows)]
    lists = [pa.FixedSizeListArray.from_arrays(_weights_of(part).ravel(), DIM) for part in ids]
    table = pa.table({"id": pa.chunked_array(ids), "weights": pa.chunked_array(lists)})
    pq.write_table(table, path, row_group_size=rows)


class RoundTrip:
    """The client."""

    def __init__(self, client: Client, *, quick: bool) -> None:
        self._client = client

    async def prepare(self, path: str, rows: int) -> Prepared:
        """Note the file and its number of rows."""
        self._path = path
        self._rows = rows
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Make the round trip and check it; return the seconds of the first import and the export."""
        table = await self._client.create_sparse_table("first", dim=DIM, optimizer="sgd")
        started = time.perf_counter()
        counts = {await table.import_parquet(self._path)}
        imported = time.perf_counter()
        counts.add(await table.export_parquet(self._path))
        exported = time.perf_counter()
        await self._client.drop_table(table.name)
        table = await self._client.create_sparse_table("second", dim=DIM, optimizer="sgd")
        counts.add(await table.import_parquet(self._path))
        if counts != {self._rows}:
            raise ParamserverError(f"the round trip has counted {counts} of {self._rows} rows")
        for ids in all_ids(self._rows):
            weights = await table.pull(ids, training=False)
            if not np.array_equal(weights.view(np.uint32), _weights_of(ids).view(np.uint32)):
                raise ParamserverError("the round trip has changed a row")
        return {"import_seconds": imported - started, "export_seconds": exported - imported}
