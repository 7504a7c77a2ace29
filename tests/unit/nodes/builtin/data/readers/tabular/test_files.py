"""Tables of several files, and files that change."""

import errno
import json
import os
import tempfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.opening import open_files
from nodes.errors import DataError
from paramserver.errors import NotReady
from tests.unit.nodes.builtin.data.readers.tabular.reading import (
    columns,
    error,
    read,
    source,
    write,
)


def test_glob_matches_are_joined_by_column_name_in_natural_order(tmp_path: Path) -> None:
    write(tmp_path / "p-10.csv", "y;x\nc;3,5\n")
    write(tmp_path / "p-2.csv", "x,y\n1,a\n2,b\n")
    write(tmp_path / "p-3.csv", "")
    write(tmp_path / "p-4.csv", "x,y\n")
    table = source(tmp_path / "p-*.csv")
    assert columns(table) == {"x": [1, 2, 3.5], "y": ["a", "b", "c"]}
    assert table.parse().locate(2) == f"{tmp_path / 'p-10.csv'}: line 2"
    assert error(tmp_path / "q-*.csv") == "no file matches"


@pytest.mark.parametrize("name", ["export", "export.parquet", "export/*/*", "export/**/*.parquet"])
def test_spark_folders(tmp_path: Path, name: str) -> None:
    root = tmp_path / Path(name).parts[0]
    for number, site in enumerate(["a%2Fb", "north", "__HIVE_DEFAULT_PARTITION__"]):
        write(root / f"site={site}" / ".part-0.parquet.crc", "x")
        pq.write_table(pa.table({"x": [number]}), root / f"site={site}" / "part-0.snappy.parquet")
    write(root / "_SUCCESS", "")
    write(root / "_temporary" / "part-1.parquet", "unfinished")
    assert read(tmp_path / name) == {"site": [None, "a/b", "north"], "x": [2, 0, 1]}
    assert DataConfig(path=tmp_path / name).kind == "parquet"


@pytest.mark.parametrize(
    "marker", ["_delta_log/0.json", ".hoodie/hoodie.properties", "metadata/00001-ab.metadata.json"]
)
def test_a_table_format_that_keeps_old_rows_is_refused(tmp_path: Path, marker: str) -> None:
    write(tmp_path / "table" / marker, "{}")
    (partition := tmp_path / "table/data/day=1").mkdir(parents=True)
    for name in "old", "new":
        pq.write_table(pa.table({"x": [1]}), partition / f"{name}.parquet")
    (tmp_path / "link").symlink_to(partition)
    for name in "table", "table/data/day=1", "table/**/*.parquet", "link":
        assert "include old rows" in error(tmp_path / name)
    assert read(tmp_path / "table/**/new.parquet")["x"] == [1]


@pytest.mark.parametrize("name", ["events", "events/site=a b%3A", "events/**/*.parquet"])
def test_only_what_spark_has_committed_is_read(tmp_path: Path, name: str) -> None:
    def commit(batch: str, *numbers: int) -> None:
        paths = [Path(f"/old place/site=a b%3A/{number}.parquet") for number in numbers]
        entries = [json.dumps({"path": path.as_uri(), "action": "add"}) for path in paths]
        write(tmp_path / "events/_spark_metadata" / batch, "\n".join(["v1", *entries]))

    partition = tmp_path / "events/site=a b%3A"
    partition.mkdir(parents=True)
    for number in range(4):
        pq.write_table(pa.table({"x": [number]}), partition / f"{number}.parquet")
    commit("0", 1)
    assert read(tmp_path / name)["x"] == [1]
    commit("10", 3)
    with pytest.raises(DataError):  # the entries in between are missing
        read(tmp_path / name)
    commit("9.compact", 1, 2)
    (tmp_path / "events/_spark_metadata/0").unlink()
    assert read(tmp_path / name)["x"] == [1, 2, 3]


def test_a_folder_of_images_with_a_table_is_not_a_table(tmp_path: Path) -> None:
    write(tmp_path / "labels.csv", "a,b\n")
    write(tmp_path / "cats" / "1.png", "")
    assert DataConfig(path=tmp_path).kind == "images"


def test_all_bad_files_are_listed_or_skipped(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(tmp_path / "a.csv", "x,y\n" + "".join(f"{n},u\n" for n in range(50)))
    write(tmp_path / "b.csv", "x,y\n1,u\n2\n")
    write(tmp_path / "c.csv", "x,z\n1,u\n")
    write(tmp_path / "d.csv", b"PK\x03\x04")
    write(tmp_path / "e.csv", "x,y\n1,u\noops,v\n")
    problems = error(tmp_path).replace(f"{tmp_path}/", "")
    assert "b.csv: line 3: expected 2 columns" in problems
    assert "c.csv: its columns differ from those of a.csv in 'y', 'z'" in problems
    assert "d.csv: not a text file" in problems
    assert source(tmp_path, on_error="skip").parse().rows == 53
    report = capsys.readouterr().err
    assert "unreadable in 2 files" in report
    assert "skipped 1 of 54 rows" in report


def test_identity_changes_with_the_files_and_the_format_keys(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", "x,y\n1,2\n")
    first = source(tmp_path).files[0].identity
    assert source(tmp_path, test=0.5).files[0].identity == first
    seen = {first, source(tmp_path, header=False).files[0].identity}
    status = path.stat()
    while path.stat().st_ctime_ns == status.st_ctime_ns:
        write(path, "x,y\n1,3\n")
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    seen.add(source(tmp_path).files[0].identity)
    write(tmp_path / "b.csv", "x,y\n1,2\n")
    assert len({*seen, source(tmp_path).files[0].identity}) == 4


@pytest.mark.parametrize("name", ["a.csv", "b.csv"])
def test_change_while_reading_is_an_error(tmp_path: Path, name: str) -> None:
    write(tmp_path / "a.csv", "x,y\n1,2\n")
    options = ReadOptions(progress=lambda rows: write(tmp_path / name, "x,y\n1,2\n3,4\n"))
    with pytest.raises(DataError, match=f"{name}: changed"):
        columns(open_files(tmp_path, options))


def test_all_passes_see_the_same_rows(tmp_path: Path) -> None:
    table = source(write(tmp_path / "a.csv", "x,y\n1,2\n")).parse()
    first = columns(table)
    write(tmp_path / "a.csv", "x,y\n3,4\n")
    assert columns(table) == first


def test_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(tempfile.SpooledTemporaryFile, "write", fail)
    with pytest.raises(NotReady, match="No space left"):
        read(write(tmp_path / "a.csv", "x,y\n1,2\n"), on_error="skip")
