"""Which rows a follow run takes from a plain folder and from Spark's file sink."""

from __future__ import annotations

import gzip
import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.following import rewrites
from nodes.errors import DataError
from paramserver.base import record_echo
from paramserver.errors import StorageFailed
from tests.harness.follow_files import deliver
from tests.harness.followed_rows import RowFollower, numbers, parquet, spark_entry, table_of


@pytest.fixture
def events(tmp_path: Path) -> Path:
    return tmp_path / "events"


def put(events: Path, name: str, *batches: int) -> None:
    deliver(events, name, parquet(numbers(*batches)))


def commit(events: Path, entry: str, *names: str) -> None:
    files = {name: (events / name).read_bytes() for name in names}
    deliver(events, f"_spark_metadata/{entry}", spark_entry(files))


@pytest.mark.parametrize("kind", ["parquet", "csv", "jsonl"])
def test_parts_without_rows_or_a_suffix_are_ordinary(events: Path, kind: str) -> None:
    def encode(*batches: int) -> bytes:
        rows = table_of(numbers(*batches)).to_pylist()
        return {
            "parquet": parquet(numbers(*batches)),
            "csv": "\n".join(["price,row", *(f"{r['price']},{r['row']}" for r in rows)]).encode(),
            "jsonl": gzip.compress("\n".join(map(json.dumps, rows)).encode()),
        }[kind]

    for number, content in enumerate([encode(), encode(0), encode(), b"", encode(1)]):
        deliver(events, f"2026-03-01--00/part-{number}", content)
    run = RowFollower(events, events.parent)
    assert (run.rows(), run.warning()) == (numbers(0, 1), "")
    deliver(events, "2026-03-01--00/part-3", encode(2))
    assert run.rows() == numbers(0, 1, 2)


def test_a_day_that_is_written_again_is_learned_once(events: Path) -> None:
    put(events, "day=0/a", 0)
    put(events, "day=1/b", 1)
    run = RowFollower(events, events.parent)
    run.rows()
    for name in "cd":
        shutil.rmtree(events / "day=1")
        put(events, f"day=1/{name}", 1)
        with record_echo() as lines:
            assert (run.rows(), run.warning()) == (numbers(0, 1), "")
        assert "duplicate of day=1/b" in lines[0]
        run.restart()
    run.roll_back()
    assert run.rows() == numbers(0, 1)
    put(events, "day=2/e", 1)
    assert run.rows() == sorted(numbers(0, 1, 1))
    run.roll_back("day=1/d")
    assert run.rows() == numbers(0, 1)


@pytest.mark.parametrize("how", ["merge", "delete later", "repartition", "correct"])
def test_files_that_replace_learned_ones_are_reported(
    events: Path, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = events / "day=1" if how == "correct" else events
    for batch in range(3):
        put(folder, f"old-{batch}", batch)
    run = RowFollower(events, events.parent)
    run.rows()
    rows = numbers(0, 1, 2, 3)[::-1]
    parts = {"repartition": [rows[::2], rows[1::2]], "correct": [numbers(4)]}.get(how, [rows])
    for number, part in enumerate(parts):
        deliver(folder, f"new-{number}", parquet(part))
    if how == "delete later":
        assert not run.warning()
    for old in folder.glob("old-*"):
        old.unlink()
    assert "new-0 has replaced" in run.warning()
    run.restart()
    assert "old-1" in run.warning()
    monkeypatch.setattr(rewrites, "WARNING_SECONDS", 0)
    assert not run.warning()


@pytest.mark.parametrize(("kept", "distinct"), [(1, 300), (3, 30), (3, 300)])
def test_deleting_old_files_is_ordinary(
    events: Path, kept: int, distinct: int, rng: np.random.Generator
) -> None:
    put(events, "0", 0)
    run = RowFollower(events, events.parent)
    for number, size in enumerate([2, 50, 52, 3000, 300, 600], 1):
        deliver(events, str(number), parquet(rng.integers(distinct, size=size).tolist()))
        (events / str(number - kept)).unlink(missing_ok=True)
        assert not run.warning()


@pytest.mark.parametrize("subfolder", ["", "site=a b%3A"])
def test_only_what_spark_has_committed_is_read(events: Path, subfolder: str) -> None:
    orphan, *names = (f"site=a b%3A/{name}.parquet" for name in "azyxw")
    put(events, orphan, 1)
    for batch, name in enumerate(names):
        put(events, name, batch)
    commit(events, "0", names[0])
    run = RowFollower(events / subfolder, events.parent)
    assert run.rows() == numbers(0)
    commit(events, "10", names[2])
    with pytest.raises(StorageFailed, match="_spark_metadata/1:"):
        run.rows()
    commit(events, "9.compact", *names[:2])
    (events / "_spark_metadata/0").unlink()
    assert (run.rows(), run.warning()) == (numbers(0, 1, 2), "")
    config = DataConfig(path=events / subfolder / "**/*.parquet", task="regression", test=0.0)
    assert load_dataset(config).examples == len(run.rows())
    (events / names[0]).unlink()
    commit(events, "11", names[3])
    run.restart()
    assert (run.rows(), run.warning()) == (numbers(0, 1, 2, 3), "")
    shutil.rmtree(events / "_spark_metadata")
    run.restart()
    with pytest.raises(StorageFailed, match="is gone"):
        run.rows()


def test_a_restart_tries_a_quarantined_committed_file_again(events: Path) -> None:
    for batch in range(2):
        rows = "".join(f"{row % 7},{row}\n" for row in numbers(batch))
        deliver(events, f"{batch}.csv", f"price,row\n{rows}".encode() + b"1,\n" * 9 * batch)
    commit(events, "0", "0.csv", "1.csv")
    run = RowFollower(events, events.parent)
    for _ in range(2):
        assert "9 of 49 rows are bad" in run.warning()
        run.restart()
    for _ in range(2):
        run.restart(max_bad_fraction=0.5)
        assert (run.rows(), run.warning()) == (numbers(0, 1), "")


def test_a_log_that_appears_later_takes_over(events: Path) -> None:
    put(events, "early", 0)
    run = RowFollower(events, events.parent)
    (events / "_spark_metadata").mkdir()
    put(events, "a", 1)
    put(events, "b", 1)
    assert run.rows() == numbers(0)
    commit(events, "0", "b")
    assert run.rows() == numbers(0, 1)
    assert "early was learned before" in run.warning()


@pytest.mark.parametrize(
    ("marker", "followed", "named"),
    [
        (".hoodie/hoodie.properties", "table/data", "Hudi"),
        ("metadata/v1.metadata.json", "table", "Iceberg"),
        ("metadata/v1.metadata.json", "table/data", "Iceberg"),
        ("_delta_log/0.json", "", "follow that folder"),
        ("_spark_metadata/0", "", "follow that folder"),
    ],
)
def test_other_tables_are_refused(events: Path, marker: str, followed: str, named: str) -> None:
    put(events, "table/data/a", 0)
    deliver(events / "table", marker, b"{}")
    with pytest.raises(DataError, match=named):
        RowFollower(events / followed, events.parent)
