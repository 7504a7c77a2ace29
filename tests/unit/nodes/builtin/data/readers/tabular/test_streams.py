"""Streams of Arrow batches as training data."""

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.builtin.data.readers.tabular import streams
from nodes.builtin.data.tabular.in_memory import write_frames
from nodes.errors import DataError


def written(stream: object, path: Path) -> pq.ParquetFile:
    assert write_frames(stream, [path]) == {"data.source": "parquet", "data.path": str(path)}
    return pq.ParquetFile(pa.BufferReader(path.read_bytes()))


def test_types_that_differ_between_batches_are_widened(tmp_path: Path) -> None:
    batches = [
        pa.record_batch({"x": [None], "kind": pa.array(["a"]).dictionary_encode()}),
        pa.table({}),
        pa.record_batch({"kind": ["b"], "x": [1]}),
        {"x": [2.5], "late": [True]},
    ]
    assert written(iter(batches), tmp_path / "data.parquet").read().to_pydict() == {
        "x": [None, 1.0, 2.5],
        "kind": ["a", "b", None],
        "late": [None, None, True],
    }


def test_row_groups_are_bounded_and_independent_of_the_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "BATCH_BYTES", 8 * 40)
    table = pa.table({"x": range(100)})
    for rows in (7, 100):
        file = written(table.to_reader(rows), tmp_path / f"{rows}.parquet")
        groups = [file.read_row_group(at) for at in range(file.num_row_groups)]
        assert list(map(len, groups)) == [32, 32, 32, 4]
        assert pa.concat_tables(groups) == table


@pytest.mark.parametrize(
    ("batches", "message"),
    [
        ([], "has no rows"),
        ([3], "expected a data frame"),
        ([{"x": [1, 2]}, {"x": ["a"]}], "the types change at row 2: .* x "),
        ([{"x": [2**53 + 1]}, {"x": [0.5]}], "no common types"),
    ],
)
def test_invalid_stream_leaves_no_file(tmp_path: Path, batches: list[object], message: str) -> None:
    with pytest.raises(DataError, match=message):
        write_frames(iter(batches), [tmp_path / "data.parquet"])
    assert not list(tmp_path.iterdir())


def test_error_of_the_producer_passes_unchanged(tmp_path: Path) -> None:
    def produce() -> Iterator[pa.RecordBatch]:
        yield pa.record_batch({"x": [1]})
        raise ConnectionResetError("the source is gone")

    with pytest.raises(ConnectionResetError):
        write_frames(produce(), [tmp_path / "data.parquet"])
    assert not list(tmp_path.iterdir())
