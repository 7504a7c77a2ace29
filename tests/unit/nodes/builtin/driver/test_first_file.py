"""What a follow run makes of columns, values and bad rows that its first file did not show."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.data.following.partitions import partition_of
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import InputKind, Ragged, Strings, ValueCounts
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.driver.feed import FileFeed
from nodes.builtin.recipe.loading import load_recipe
from paramserver.errors import UserError
from paramserver.files import private_cache
from tests.harness.follow_files import clicks, deliver
from tests.unit.nodes.builtin.driver.test_feed import drain, recipe_for, start

ROWS = 120


@pytest.fixture
def events(tmp_path: Path) -> Iterator[Path]:
    with private_cache(tmp_path / "cache"):
        yield tmp_path / "events"


def write(path: Path, rows: int = ROWS, **columns: list[Any]) -> None:
    """Write a file whose columns repeat the given values."""
    columns.setdefault("clicked", [0, 1])
    records = [{name: one[row % len(one)] for name, one in columns.items()} for row in range(rows)]
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(records), path)
    elif path.suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, records)))
    else:
        lines = [columns, *(map(str, record.values()) for record in records)]
        path.write_text("\n".join(map(",".join, lines)).replace("None", ""))


def encodings(feed: FileFeed) -> list[set[tuple[float, ...]]]:
    """Return the distinct encoded rows of each file, none of which may have lost anything."""

    def distinct(dataset: Dataset) -> set[tuple[float, ...]]:
        x, y = dataset.buffers(dataset.examples)
        batch = dataset.batch(np.arange(len(x)), x, y)
        return set(map(tuple, x if batch is None else batch.ids[batch.indices].reshape(len(x), -1)))

    found = [distinct(feed._fitted)]
    position = 0
    while (file := feed.next_file(position)) is not None:
        found.append(distinct(Dataset.open(file.fingerprint)))
        position = file.position
    assert (feed.quarantined(), feed.skipped_rows(), feed.warnings()) == ((0, None), 0, {})
    return found


@pytest.mark.parametrize(
    ("folders", "partition"),
    [
        ("dt=2026-03-01/country=FR", "country=FR"),
        ("store=7/year=2026/month=03/day=1/hour=23", "store=7"),
        ("p=20260301/shop_id=20260301/holiday=1", "shop_id=20260301/holiday=1"),
        ("eventDate=__HIVE_DEFAULT_PARTITION__/day=monday", "day=monday"),
        ("topic/partition=3/2026-03-01--12", "topic"),
        ("run_id=f3a9/loaded_at=1772323200/p=2026-03/p=20260301120000/seat=4", "seat=4"),
    ],
)
def test_a_partition_has_no_dates(folders: str, partition: str) -> None:
    assert partition_of(f"{folders}/a=1.csv") == partition


@pytest.mark.parametrize("sets", [(), ("data.sparse=false",)])
@pytest.mark.parametrize("first", ["DE", "7", "__HIVE_DEFAULT_PARTITION__"])
def test_partitions_are_features_but_dates_are_not(
    events: Path, first: str, sets: tuple[str]
) -> None:
    for day, value in enumerate([first, "FR", "8", first], 1):
        write(events / f"dt=2026-03-0{day}/hour={day}/area={value}/{day}.csv", 100 + day, x=[1, 2])
    feed = start(events, *sets)
    one, two, three, again = encodings(feed)
    assert one == again != two != three != one
    assert feed._fitted.schema.tabular is not None
    assert feed._fitted.schema.tabular.columns == ("area", "x")


@pytest.mark.parametrize("layer", [{"type": "dense"}, {"type": "sparse_linear"}])
def test_a_recipes_own_model_reads_the_same_columns(events: Path, layer: dict[str, str]) -> None:
    write(events / "dt=2026-03-01/area=DE/0.csv", city=["a", "b"], clicked=[0])
    document = {
        "data": {"path": str(events), "label": "clicked"},
        "follow": {"enabled": True, "settle": 0},
        "model": {"layers": [layer]},
    }
    recipe = load_recipe(document).config
    fitted = FileFeed(recipe, events.parent / "run").fit(None)
    assert fitted.schema.tabular is not None
    assert (fitted.schema.tabular.columns, fitted.class_names) == (("area", "city"), ("0", "1"))
    assert load_recipe(document, resumed=recipe).config.dump() == recipe.dump()


@pytest.mark.parametrize(
    ("history", "sets", "columns"),
    [
        ({}, (), {"x"}),
        ({}, ("data.drop=dt",), {"x"}),
        ({}, ('data.columns=["x", "dt"]',), {"x", "dt"}),
        ({"dt": ["2026-02-01", "2026-02-02"]}, (), {"x", "dt"}),
    ],
)
def test_a_date_folder_adds_no_column_to_a_trained_model(
    events: Path,
    monkeypatch: pytest.MonkeyPatch,
    history: dict[str, Any],
    sets: tuple[str],
    columns: set[str],
) -> None:
    path = events.parent / "history.csv"
    write(path, x=[1, 2, 3], **history)
    steps = 'data.pipeline=[{type="min_max", columns=["x"]}]'
    data = load_recipe(path, sets=["data.label=clicked", steps]).config.data
    base = Pretrained.of(load_dataset(data).schema, data.model_dump(mode="json"), None)
    monkeypatch.setattr("nodes.builtin.recipe.loading.read_pretrained", lambda _: base)
    write(events / "dt=2026-03-01/0.csv", x=[2, 3])
    fitted = FileFeed(recipe_for(events, *sets), events.parent / "run").fit(base)
    assert fitted.schema.tabular is not None
    assert set(fitted.schema.tabular.columns) == columns
    assert fitted.features == base.schema.features


def test_the_first_fit_reads_no_namesake_of_its_file(events: Path) -> None:
    write(events / "area=DE/0.csv", x=[1, 2])
    write(events / "late/area=DE/0.csv", x=[2, 1])
    feed = start(events)
    assert (feed._fitted.examples, drain(feed)) == (ROWS, ["late/area=DE/0.csv"])


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
def test_an_id_is_the_same_in_every_spelling(events: Path, suffix: str) -> None:
    for day, ids in enumerate([[7.0], [7], ["7"], ["7.0", "007", "u3"], ["u3"]]):
        write(events / f"{day}.{suffix}", ROWS + day, user_id=ids)
    floats, integers, strings, mixed, word = encodings(start(events))
    assert floats == integers == strings != word
    assert mixed == floats | word


@pytest.mark.parametrize("kind", ["id", "category"])
@pytest.mark.parametrize("code", [7, 2**53 + 1, -(2**53) - 1, 2**64 - 1])
def test_a_padded_code_does_not_depend_on_the_other_rows(kind: InputKind, code: int) -> None:
    def read_first(*cells: str) -> int | str:
        source = Input(name="user_id", kind=kind, numeric=True)
        value = source.read(pa.array(cells), ValueCounts(strict=False))
        if isinstance(value, Ragged):
            return int(value.indices[0])
        assert isinstance(value, Strings)
        return str(value.decode()[0])

    for padded in (f"{code:018d}", f"{code:024d}", f"{code:+024d}"):
        for other in ("1", "1.0", "u3", "NA", str(2**63)):
            assert read_first(padded, other) == read_first(str(code))


def test_a_word_among_the_first_ids_is_no_bad_row(events: Path) -> None:
    write(events / "0.csv", user_id=[*range(29), "u3"])
    assert len(encodings(start(events))[0]) == 30


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
@pytest.mark.parametrize(
    ("first", "later"),
    [
        (["web"], ["app", "tv", "web"]),
        (["web", "app"], ["car", "tv", "web"]),
        ([0], [-0.4, 0, 71_000, 71_001]),
        ([None], ["app", "tv", None]),
        ([None], [0.4001, 0.4002, 9e4, None]),
        (["2026-03-01 03:00"], ["2026-03-01 04:00", "2026-03-01 05:00", "2026-03-02 23:00"]),
    ],
)
def test_later_values_are_told_apart(
    events: Path, suffix: str, first: list[Any], later: list[Any]
) -> None:
    write(events / f"0.{suffix}", user_id=[1], x=first)
    write(events / f"1.{suffix}", user_id=[1], x=later)
    assert len(encodings(start(events))[1]) == 3


@pytest.mark.parametrize("classes", [[0, 1], [True, False]])
def test_one_row_can_be_the_first_file(events: Path, classes: list[int]) -> None:
    write(events / "0.parquet", 1, event_id=[0], site_id=[1], price=[2.5], clicked=classes)
    write(
        events / "1.parquet",
        event_id=[*range(ROWS)],
        site_id=[2, 3],
        price=[1, 9, 500],
        clicked=classes,
    )
    assert len(encodings(start(events))[1]) == 6


@pytest.mark.parametrize("sets", [(), ("data.sql=FROM data",)])
def test_bad_rows_are_counted_once_and_limited(events: Path, sets: tuple[str]) -> None:
    bad = b"1,2.5,\n1,2.5,maybe\n1,2.5\n1,2.5,0,9\n"
    for day, repeats in enumerate([1, 2, 3]):
        deliver(events, f"{day}.csv", clicks(day, 200) + bad * repeats)
    deliver(events, "3.csv.gz", gzip.compress(clicks(3, 5000))[:-20])
    feed = start(events, *sets)
    assert (feed._fitted.examples, feed._fitted.class_names) == (200, ("0", "1"))
    assert drain(feed) == drain(feed) == ["1.csv"]
    assert "12 of 212 rows are bad" in str(feed._log.problems)
    assert (feed.skipped_rows(), feed.warnings()) == (12, {})

    restarted = FileFeed(
        recipe_for(events, *sets, "follow.max_bad_fraction=0"), events.parent / "run"
    )
    restarted._fitted = feed._fitted
    restarted._log.load(0)
    assert (drain(restarted), restarted.skipped_rows()) == (["1.csv"], 12)
    restarted.rewind(0, ["1.csv"])
    assert restarted.skipped_rows() == 4


def test_the_first_file_has_the_same_limit(events: Path) -> None:
    deliver(events, "0.csv", clicks(0) + b"1,2.5,\n" * 9)
    with pytest.raises(UserError, match="9 of 69 rows are bad, such as line 62: missing label"):
        start(events)


def test_rows_that_the_recipe_drops_are_not_bad(events: Path) -> None:
    write(events / "0.csv", user_id=[1, 2, "NA"], weight=[0, 1, 1, 1, 1])
    feed = start(events, "data.missing=drop", "data.sample_weight=weight")
    assert (feed._fitted.examples, feed.skipped_rows()) == (64, 0)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"new": [1], "noise": [1]}, "the model does not read column 'new'"),
        ({"empty": [1, 2]}, "the model does not read column 'empty'"),
        ({"city": ["a", "c"]}, "column 'city' has categories that are not in the"),
        ({"x": [1, 900]}, "column 'x' has numbers that are clipped"),
        ({"x": []}, "no row has column 'x'"),
        ({"clicked": [0, 1] * 12 + [2]}, "12 of 300 rows are bad"),
    ],
)
def test_unused_input_is_a_warning_while_it_lasts(
    events: Path, monkeypatch: pytest.MonkeyPatch, change: dict[str, Any], message: str
) -> None:
    monkeypatch.setattr("nodes.builtin.data.following.unused.RECENT_FILES", 1)
    usual: dict[str, Any] = {"city": ["a", "b"], "x": [1, 2, 3], "empty": [None], "secret": [1, 2]}
    write(events / "0.jsonl", **usual)
    write(events / "1.jsonl", 300, **{name: one for name, one in (usual | change).items() if one})
    feed = start(
        events, "data.sparse=false", "data.drop=secret", 'follow.ignored_columns=["noise"]'
    )
    assert drain(feed) == ["1.jsonl"]
    (warning,) = feed.warnings()["unused_input"].split("; ")
    assert warning.startswith(f"1.jsonl: {message}")
    write(events / "2.jsonl", 200, **usual)
    assert (drain(feed, 1), feed.warnings()) == (["2.jsonl"], {})


@pytest.mark.parametrize("is_merge", [True, False])
def test_rewritten_rows_are_recognized_by_their_ids(events: Path, is_merge: bool) -> None:
    write(events / "0.csv", user_id=[*range(0, 2 * ROWS, 2)])
    feed = start(events)
    (events / "0.csv").unlink()
    users = [*range(1, 2 * ROWS, 2)]
    if is_merge:
        users += range(0, 2 * ROWS, 2)
    write(events / "1.csv", len(users), user_id=users)
    drain(feed)
    assert ("rewritten_input" in feed.warnings()) == is_merge


def test_unused_input_names_a_file_once_and_gives_advice(events: Path) -> None:
    write(events / "0.csv", x=[1, 2, 3])
    write(events / "1.csv", x=[1, 900], new=[1])
    feed = start(events)
    drain(feed)
    warning = feed.warnings()["unused_input"]
    parts = ["1.csv", "'x'", "'new'", "follow.ignored_columns"]
    assert [warning.count(part) for part in parts] == [1, 1, 1, 1]


def test_missing_values_are_printed_only_when_they_rise(
    events: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for day, missing in enumerate([1, 1, 0, 1, 7, 8, 10, 10]):
        write(events / f"day={day}" / "a.csv", x=[None] * missing + [*range(10 - missing)])
    assert len(drain(start(events))) == 7
    log = capsys.readouterr().err
    files = [line.split(": ")[0] for line in log.splitlines() if "imputed" in line]
    assert files == [f"{events}/day={day}/a.csv" for day in (0, 4, 6)]
    assert "[=]" not in log
