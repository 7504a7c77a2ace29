"""Reads the Parquet files of other programs, and writes files that are complete or absent."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from paramserver.base import Floats
from paramserver.client import parquet
from paramserver.client.parquet import Batch, ParquetRows, write_batches
from paramserver.config import Ids
from paramserver.errors import ConnectionLost, UserError

ROW = [0.5, -2.0]
BATCH = np.array([7]), np.array([ROW], np.float32)


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(parquet, "BATCH_BYTES", 32)  # two rows
    return tmp_path / "rows.parquet"


def names(directory: Path) -> list[str]:
    return [entry.name for entry in directory.iterdir()]


async def read(path: Path) -> list[tuple[int, list[float]]]:
    rows: list[tuple[int, list[float]]] = []

    async def consume(ids: Ids, weights: Floats) -> None:
        rows.extend(zip(ids.tolist(), weights.tolist(), strict=True))

    assert await ParquetRows(path, 2, "id", "weights").read_into(consume) == len(rows)
    return rows


async def repeated(count: int, error: BaseException | None = None) -> AsyncIterator[Batch]:
    for _ in range(count):
        yield BATCH
    if error is not None:
        raise error


@pytest.mark.parametrize(
    "kind",
    [pa.list_(pa.float64()), pa.large_list(pa.float32()), pa.list_(pa.float16(), 2)],
    ids=str,
)
async def test_any_list_of_floats_is_read(file: Path, kind: pa.DataType) -> None:
    ids = pa.array([0, 2**63, 2**64 - 1], pa.uint64())
    weights = pa.array([ROW] * 3).cast(kind)
    pq.write_table(pa.table({"weights": weights, "other": [None] * 3, "id": ids}), file)
    assert await read(file) == [(0, ROW), (-(2**63), ROW), (-1, ROW)]


@pytest.mark.parametrize(
    ("ids", "weights", "problem"),
    [
        ([1, 2, None], [ROW] * 3, "row 2.*null in column 'id'"),
        ([1, 2, 3], [ROW, ROW, None], "row 2.*null in column 'weights'"),
        ([1, 2], [[1.0], [1.0, 2.0, 3.0]], "row 0.*1 weights.*dim is 2"),
        ([1, 2], [ROW, [1.0, None]], "row 1.*null"),
        ([1, 2], [ROW, [np.nan, np.nan]], "row 1.*NaN"),
        ([1, 2], [ROW, [1.0, 1e39]], "row 1.*infinite"),
        ([1.0], [ROW], "integers, not double"),
        ([1], [{"values": ROW}], "lists of floats, not struct"),
    ],
)
async def test_invalid_data_is_named(file: Path, ids: Any, weights: Any, problem: str) -> None:
    pq.write_table(pa.table({"id": ids, "weights": weights}), file)
    with pytest.raises(UserError, match=f"rows.parquet.*{problem}"):
        await ParquetRows(file, 2, "id", "weights").check()


async def test_a_directory_is_read_in_order_without_its_markers(tmp_path: Path) -> None:
    for name in "_SUCCESS", ".part-0.crc":
        (tmp_path / name).touch()
    with pytest.raises(UserError, match="no data files"):
        await read(tmp_path)
    for part in 1, 0:
        pq.write_table(pa.table({"id": [part], "weights": [ROW]}), tmp_path / f"part-{part}")
    await write_batches(tmp_path / "part-2", 2, repeated(0))
    assert await read(tmp_path) == [(0, ROW), (1, ROW)]
    (tmp_path / "_temporary").mkdir()
    with pytest.raises(UserError, match="has not finished"):
        await read(tmp_path)


async def test_a_missing_or_damaged_file_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "rows.parquet"
    with pytest.raises(UserError, match="No such file"):
        await read(file)
    await write_batches(file, 2, repeated(1))
    content = file.read_bytes()
    for damaged in b"", content[:-9], content.replace(BATCH[1].tobytes(), bytes(8)):
        file.write_bytes(damaged)
        with pytest.raises(UserError, match=r"rows\.parquet"):
            await read(file)


@pytest.mark.parametrize("error", [ConnectionLost("lost"), asyncio.CancelledError()], ids=repr)
async def test_a_failed_export_leaves_the_old_file(file: Path, error: BaseException) -> None:
    await write_batches(file, 2, repeated(1))
    with pytest.raises(type(error)):
        await write_batches(file, 2, repeated(3, error))
    assert await read(file) == [(7, ROW)]
    assert names(file.parent) == [file.name]


async def test_concurrent_exports_do_not_mix(file: Path) -> None:
    await asyncio.gather(write_batches(file, 2, repeated(3)), write_batches(file, 2, repeated(5)))
    assert len(await read(file)) in (3, 5)


async def test_only_a_regular_file_is_written(tmp_path: Path) -> None:
    for path in tmp_path, tmp_path / "missing/rows.parquet":
        with pytest.raises(UserError, match="cannot export"):
            await write_batches(path, 2, repeated(1))


@pytest.mark.parametrize("marker", ["_delta_log", ".hoodie"])
async def test_a_table_format_that_keeps_old_rows_is_refused(tmp_path: Path, marker: str) -> None:
    pq.write_table(pa.table({"id": [1], "weights": [[1.0]]}), tmp_path / "part.parquet")
    (tmp_path / marker).mkdir()
    with pytest.raises(UserError, match=f"contains {marker}"):
        await ParquetRows(tmp_path, 1, "id", "weights").check()


async def test_the_data_folder_of_an_iceberg_table_is_refused(tmp_path: Path) -> None:
    for name in "data", "metadata":
        (tmp_path / name).mkdir()
    await write_batches(tmp_path / "data/part.parquet", 2, repeated(1))
    (tmp_path / "metadata/columns.metadata.json").touch()
    assert await read(tmp_path / "data") == [(7, ROW)]
    (tmp_path / "metadata/v1.metadata.json").touch()
    with pytest.raises(UserError, match="an Iceberg table"):
        await read(tmp_path / "data")
