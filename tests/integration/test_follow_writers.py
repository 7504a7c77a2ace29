"""A follow run beside real writers learns the rows that their own readers return."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.following.commits import CommitWatcher
from nodes.builtin.data.following.config import FollowConfig
from nodes.builtin.data.following.file_log import FileLog
from nodes.builtin.data.following.folder import Folder
from nodes.errors import DataError
from paramserver.checkpoint import ObjectUrl, VersionReader
from paramserver.errors import StorageFailed
from tests.harness.follow_files import OPTIONS, deliver, newest
from tests.harness.followed_rows import RowFollower, numbers, parquet, spark_entry, table_of
from tests.harness.managers.spark import open_spark
from tests.harness.minio import BUCKET, Minio
from tests.harness.process import Running

deltalake = pytest.importorskip("deltalake")


@pytest.fixture
def events(tmp_path: Path) -> Path:
    return tmp_path / "my events"


def append(events: Path, *batches: int, mode: str = "append", **options: Any) -> Any:
    for batch in batches:
        rows = table_of(numbers(batch)).append_column("site", pa.array(["a b/%é", "c"] * 20))
        rows = rows.append_column("clicked", pa.array([0, 0, 1, 1] * 10))
        deltalake.write_deltalake(str(events), rows, mode=mode, partition_by=["site"], **options)
    return deltalake.DeltaTable(str(events))


def rows_of(events: Path) -> list[int]:
    return sorted(pa.table(deltalake.DeltaTable(str(events)).scan(["row"]))["row"].to_pylist())


def vacuum(table: Any) -> None:
    table.optimize.compact()
    assert table.vacuum(0, dry_run=False, enforce_retention_duration=False)


def expire(events: Path) -> None:
    table = deltalake.DeltaTable(events)
    table.alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
    table.create_checkpoint()
    table.cleanup_metadata()
    assert len(list(events.glob("_delta_log/*.json"))) == 1


@pytest.mark.parametrize(("subfolder", "own"), [("", slice(None)), ("site=c", slice(1, None, 2))])
def test_compactions_add_no_rows(events: Path, subfolder: str, own: slice) -> None:
    vacuum(append(events, 0, 1))
    expire(events)
    run = RowFollower(events / subfolder, events.parent)
    for batch in 2, 4:
        append(events, batch).optimize.compact()  # mixes learned and unlearned rows
        append(events, batch + 1).optimize.z_order(["price"])
        deliver(events, "site=c/uncommitted.parquet", parquet(numbers(9)))
        run.restart()
        assert run.rows() == rows_of(events)[own]
    run.roll_back()
    assert run.rows() == rows_of(events)[own]
    vacuum(append(events))
    run.rows()
    append(events, 6, 7)
    expire(events)
    run.restart()
    assert (run.rows(), run.warning()) == (rows_of(events)[own], "")


def test_changes_are_reported_and_not_learned(events: Path) -> None:
    table = append(events, 0, 1)
    run = RowFollower(events, events.parent)

    def merge() -> None:
        merger = table.merge(table_of([5]), "s.row = t.row", source_alias="s", target_alias="t")
        merger.when_matched_update({"price": "0.25"}).execute()

    changes: list[tuple[str, Callable[[], object]]] = [
        ("UPDATE", lambda: table.update({"price": "1.0"}, predicate="row = 3")),
        ("MERGE", merge),
        ("DELETE", table.delete),
        ("RESTORE", lambda: table.restore(3)),
        ("WRITE", lambda: append(events, 0, mode="overwrite")),
    ]
    for operation, change in changes:
        change()
        assert run.rows() == numbers(0, 1)
        run.restart()
        assert operation in run.warning()
    append(events, 2)
    assert run.rows() == numbers(0, 1, 2)


def test_corrected_rows_are_learned_if_they_are_appended(events: Path) -> None:
    deltalake.write_deltalake(str(events), table_of(numbers(0)))
    run = RowFollower(events, events.parent)
    deltalake.write_deltalake(str(events), table_of(numbers(1)), mode="overwrite")
    assert run.rows() == numbers(0)
    assert "only appended rows are learned" in run.warning()
    deltalake.DeltaTable(events).delete()
    deltalake.write_deltalake(str(events), table_of(numbers(1)), mode="append")
    assert run.rows() == numbers(0, 1)


@pytest.mark.parametrize(
    ("deleted", "is_compacted", "warns"),
    [
        pytest.param("row >= 40", False, False, id="the excluded file"),
        pytest.param("row >= 60", False, True, id="a part of it"),
        pytest.param("row >= 0", False, True, id="a learned file too"),
        pytest.param("row >= 0", True, True, id="a compaction of both"),
    ],
)
def test_deleting_only_files_that_are_not_learned_is_ordinary(
    events: Path, deleted: str, is_compacted: bool, warns: bool
) -> None:
    deltalake.write_deltalake(str(events), table_of(numbers(0)))
    run = RowFollower(events, events.parent)
    deltalake.write_deltalake(str(events), table_of(numbers(1)), mode="append")
    file = run.feed.next_file(0)
    assert file is not None
    run.roll_back(file.name)
    if is_compacted:
        deltalake.DeltaTable(events).optimize.compact()
    deltalake.DeltaTable(events).delete(deleted)
    assert bool(run.warning()) == warns
    run.restart()
    assert bool(run.warning()) == warns


def test_the_rows_that_a_merge_inserts_are_learned_or_counted(events: Path) -> None:
    deltalake.write_deltalake(str(events), table_of(numbers(0)))
    run = RowFollower(events, events.parent)

    def insert(*batches: int) -> Any:
        rows = table_of(numbers(*batches))
        merger = deltalake.DeltaTable(events).merge(rows, "s.row = t.row", "s", "t")
        return merger.when_not_matched_insert_all()

    insert(0, 1).execute()
    assert (run.rows(), run.warning()) == (numbers(0, 1), "")
    insert(1, 2).when_matched_update_all().execute()
    assert "40 inserted rows" in run.warning()
    assert run.rows() == numbers(0, 1)


@pytest.mark.parametrize("loss", ["vacuumed", "expired", "replaced"])
def test_lost_rows_are_an_error_until_the_user_gives_them_up(events: Path, loss: str) -> None:
    append(events, 0)
    run = RowFollower(events, events.parent)
    run.rows()
    vacuum(append(events, 1))
    if loss == "expired":
        expire(events)
    elif loss == "replaced":
        shutil.rmtree(events)
        append(events, 1, 0)
    for _ in range(2):
        with pytest.raises(StorageFailed, match=f"{loss}.*fail_on_data_loss"):
            run.rows()
    run.restart(fail_on_data_loss=False)
    run.rows()
    append(events, 2)
    run.restart(fail_on_data_loss=True)
    assert run.rows() == numbers(0, 2)


def test_the_wait_for_a_first_file_sees_an_overwrite(events: Path) -> None:
    append(events, 0)
    watcher = CommitWatcher(Folder(events), FollowConfig(), None)
    watcher._list()
    table = append(events, 1, mode="overwrite")
    watcher._list()
    assert {str(events / name) for name in watcher.finished()} == set(table.file_uris())


def test_an_excluded_file_may_be_vacuumed(events: Path) -> None:
    old = append(events, 0).file_uris()
    run = RowFollower(events, events.parent)
    table = append(events, 1)
    run.roll_back(*(one.removeprefix(f"{events}/") for one in table.file_uris() if one not in old))
    for path in set(table.file_uris()).difference(old):
        Path(path).unlink()
    assert run.rows() == numbers(0)


def test_a_folder_that_is_converted_is_not_learned_again(events: Path) -> None:
    deliver(events, "a.parquet", parquet(numbers(0)))
    run = RowFollower(events, events.parent)
    deliver(events, "b.parquet", parquet(numbers(1)))
    deltalake.convert_to_deltalake(events)
    deltalake.DeltaTable(events).optimize.compact()
    assert (run.rows(), run.warning()) == (rows_of(events), "")


@pytest.mark.parametrize("feature", ["column mapping", "deletion vectors", "partition folders"])
def test_files_that_do_not_give_the_tables_rows_are_refused(events: Path, feature: str) -> None:
    settings = {
        "column mapping": {"delta.columnMapping.mode": "name"},
        "deletion vectors": {"delta.enableDeletionVectors": "true"},
    }
    append(events, 0, configuration=settings.get(feature))
    (entry,) = events.glob("_delta_log/*.json")
    actions = [json.loads(line) for line in entry.read_text().splitlines()]
    file = next(action["add"] for action in actions if "add" in action)
    if feature == "partition folders":
        file["path"] = "xy/part.parquet"
    elif feature == "deletion vectors":  # the protocol's example, since deltalake writes none
        file["deletionVector"] = {
            "storageType": "i",
            "pathOrInlineDv": "wi5b=000010000siXQKl0rr91000f55c8Xg0@@D72lkbi5=-{L",
            "sizeInBytes": 40,
            "cardinality": 6,
        }
    entry.write_text("\n".join(map(json.dumps, actions)))
    with pytest.raises(DataError, match=feature):
        RowFollower(events, events.parent)


def test_a_delta_table_in_an_object_store(minio: Minio, events: Path) -> None:
    def upload() -> None:
        for file in filter(Path.is_file, events.rglob("*")):
            minio.put(f"delta/{file.relative_to(events)}", file.read_bytes())

    append(events, 0, 1).optimize.compact()
    upload()
    run = RowFollower(f"s3://{BUCKET}/delta", events.parent)
    append(events, 2).optimize.compact()
    upload()
    assert run.rows() == rows_of(events)
    for pattern in "delta/site=c", "del*/*/*.parquet":
        with pytest.raises(DataError, match="Delta table"):
            load_dataset(DataConfig(path=ObjectUrl(f"s3:/{BUCKET}/{pattern}"), source="parquet"))


def test_sparks_log_in_an_object_store(minio: Minio, tmp_path: Path) -> None:
    files = {f"site=a/{batch}.parquet": parquet(numbers(batch)) for batch in range(3)}
    for name, content in files.items():
        minio.put(f"sink/{name}", content)
    del files["site=a/0.parquet"]
    minio.put("sink/_spark_metadata/0", spark_entry(files))
    url = ObjectUrl(f"s3:/{BUCKET}/sink/site=a")
    assert RowFollower(url, tmp_path).rows() == numbers(1, 2)
    config = DataConfig(path=url / "*.parquet", task="regression", test=0.0)
    assert load_dataset(config).examples == 80


def follow(events: Path) -> Running:
    """Start or resume a run, which is killed when its context ends."""
    options = ("--peers", "1", "--set", "data.drop=row", "--set", "checkpoint.keep_versions=1000")
    arguments = (str(events), *OPTIONS, *options, "--output", "run", "--resume", "auto")
    return Running("paramserver", "train", *arguments, cwd=events.parent)


def learned(events: Path) -> list[int]:
    """Return the sorted numbers of the rows of all versions."""
    versions = [one.version for one in VersionReader(events.parent / "run").list()]
    log = FileLog(events.parent / "run")
    log.load(0)
    rows = []
    for version in versions:
        with pq.ParquetFile(events / log.files[version.position].name) as file:
            assert version.examples == file.metadata.num_rows
            rows += file.read(["row"])["row"].to_pylist()
    return sorted(rows)


def wait_for_version(command: Running, events: Path, number: int) -> None:
    command.wait_until(lambda: newest(events.parent / "run").number >= number, 200)


@pytest.mark.long  # test_compactions_add_no_rows checks this in one process
def test_a_killed_run_beside_a_delta_table(events: Path) -> None:
    append(events, 0)
    for batch in range(1, 17, 4):
        with follow(events) as command:
            wait_for_version(command, events, 2 * batch)
            append(events, batch, batch + 1, batch + 2).optimize.compact()
            wait_for_version(command, events, 2 * batch + 1)
        append(events, batch + 3).optimize.compact()
    append(events, 17)
    with follow(events) as command:
        wait_for_version(command, events, 36)
    assert learned(events) == rows_of(events) == numbers(*range(18))
    vacuum(append(events, 18))
    with follow(events) as command:
        command.wait_until(lambda: "was committed, but was vacuumed" in command.stderr)


STREAM = """
import json, os, signal, sys, time
from pathlib import Path
from pyspark.sql import SparkSession

events = Path(sys.argv[1])
spark = SparkSession.builder.master("local[1]").getOrCreate()
spark.conf.set("spark.sql.streaming.fileSink.log.cleanupDelay", 0)
spark.conf.set("spark.sql.streaming.minBatchesToRetain", 2)
rows = spark.readStream.schema("price double, row long").option("maxFilesPerTrigger", 1)
rows = rows.parquet("input").selectExpr("*", "row % 2 AS clicked").repartition(3)
before = len(list(events.glob("*.parquet")))
query = rows.writeStream.trigger(availableNow=True).start(str(events), checkpointLocation="state")
if sys.argv[2] == "finish":
    query.awaitTermination()
    print(json.dumps(sorted(one.row for one in spark.read.parquet(str(events)).collect())))
else:
    while len(list(events.glob("*.parquet"))) < before + int(sys.argv[2]):
        time.sleep(0.005)
    os.kill(spark.sparkContext._gateway.proc.pid, signal.SIGKILL)
    os._exit(9)
"""


@pytest.mark.long  # test_only_what_spark_has_committed_is_read imitates Spark's log
@pytest.mark.timeout(1800)
def test_a_killed_run_beside_a_spark_stream_that_is_killed_ten_times(events: Path) -> None:
    home = events.parent
    events.mkdir()
    with open_spark(home / "spark") as spark:

        def stream(until: str) -> str:
            command = [sys.executable, "-c", STREAM, str(events), until]
            done = spark.sandbox.run(command, spark.environment, cwd=home, seconds=400)
            assert done.returncode == (0 if until == "finish" else 9), done.stderr
            return done.stdout

        for batch in range(22):
            deliver(home, f"input/{batch}.parquet", parquet(numbers(batch) if batch else []))
        for _ in range(5):
            with follow(events) as command:
                stream("6")
                stream("5")
                wait_for_version(command, events, 1)
        expected = json.loads(stream("finish"))
    for number in newest(home / "run").number + 2, 63:
        with follow(events) as command:
            wait_for_version(command, events, number)
    assert learned(events) == expected == numbers(*range(1, 22))
    assert len(list(events.glob("*.parquet"))) >= 74, "the kills have left too few files behind"
    assert not (events / "_spark_metadata/0").exists()
