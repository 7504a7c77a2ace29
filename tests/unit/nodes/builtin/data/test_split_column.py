"""Splits by time and by group keep related rows apart, for validation and test alike."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset
from nodes.builtin.data.tabular import split_column
from nodes.builtin.driver.sanity_checks import check_data
from nodes.errors import DataError, EmptySplit
from tests.harness.tables import feature_names, load_text

DAYS = np.datetime64("2024-01-01") + np.arange(100).astype("m8[D]")
SPELLINGS = {
    "iso": [str(day) for day in DAYS],
    "day first": [day.item().strftime("%d.%m.%Y") for day in DAYS],
    "numbers": [str(1_700_000_000 + second) for second in range(100)],
}


def text_of(keys: Any) -> str:
    """Return a table whose label is the number of its row."""
    return "key,x,row\n" + "".join(f"{key},{row**0.5},{row}\n" for row, key in enumerate(keys))


def load(directory: Path, keys: Any, **settings: object) -> Dataset:
    plain = {"task": "regression", "standardize_target": False}
    return load_text(directory / "mine.csv", text_of(keys), **(plain | settings))


def rows_of(data: Dataset) -> list[np.ndarray]:
    splits = (data.train, data.validation, data.test)
    return [split.labels().ravel().astype(int) for split in splits]


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_the_latest_rows_are_held_out(
    tmp_path: Path, rng: np.random.Generator, spelling: str
) -> None:
    days = rng.permutation(np.repeat(np.arange(100), 2))
    keys = np.array(SPELLINGS[spelling])[days]
    data = load(tmp_path, keys, split_by_time="key", validation=0.25)
    spans = [(days[rows].min(), days[rows].max(), len(rows)) for rows in rows_of(data)]
    assert spans == [(0, 59, 120), (60, 79, 40), (80, 99, 40)]


def test_a_dropped_column_can_split(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = load(tmp_path, DAYS, split_by_time=0, drop="key")
    assert feature_names(data.schema) == ["x"]
    assert "in column 'key', test from 2024-03-21" in capsys.readouterr().err


@pytest.mark.parametrize("max_keys", [64, split_column.MAX_KEYS])
def test_each_group_is_in_one_split(
    tmp_path: Path, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch, max_keys: int
) -> None:
    monkeypatch.setattr(split_column, "MAX_KEYS", max_keys)
    groups = rng.permutation(np.repeat([f"p{number}" for number in range(100)], 4))
    tested = []
    for seed in range(2):
        data = load(tmp_path, groups, split_by_group="key", validation=0.25, split_seed=seed)
        found = [set(groups[rows]) for rows in rows_of(data)]
        assert sum(map(len, found)) == 100
        assert list(map(len, found)) == pytest.approx([60, 20, 20], abs=0 if max_keys > 64 else 25)
        assert feature_names(data.schema) == ["x"]
        tested.append(found[-1])
    assert tested[0] != tested[1]


def test_a_group_is_a_feature_only_if_it_is_named(tmp_path: Path) -> None:
    data = load(tmp_path, list("abcde") * 9, split_by_group="key", columns="key,x")
    assert len(feature_names(data.schema)) == 5  # the held-out group has no feature


def test_a_row_needs_its_key(tmp_path: Path) -> None:
    keys = [*range(9), ""]
    with pytest.raises(DataError, match=r"11.*missing group in column 'key'"):
        load(tmp_path, keys, split_by_group="key")
    data = load(tmp_path, keys, split_by_time="key", missing="drop")
    assert len(data.train) + len(data.test) == 9


def test_unusable_columns_are_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="neither dates nor numbers"):
        load(tmp_path, list("abc") * 9, split_by_time="key")
    with pytest.raises(EmptySplit, match="only 2 distinct groups"):
        load(tmp_path, list("ab") * 9, split_by_group="key", validation=0.1)
    with pytest.raises(DataError, match="split_by_time is the label"):
        load(tmp_path, range(9), split_by_time="row")
    with pytest.raises(ValueError, match="only to tabular data"):
        DataConfig(source="mnist", split_by_group="key")
    with pytest.raises(ValueError, match="cannot be combined"):
        DataConfig(path=Path("mine.csv"), split_by_group="a", split_by_time="b")


@pytest.mark.parametrize(
    ("key", "problem"), [("split_by_time", "starts at 19"), ("split_by_group", "shares 1 group")]
)
def test_a_separate_file_must_not_overlap(tmp_path: Path, key: str, problem: str) -> None:
    other = tmp_path / "other.csv"
    settings = {key: "key", "test_path": other, "validation": 0.2}
    other.write_text(text_of(range(20, 30)))
    assert list(map(len, rows_of(load(tmp_path, range(20), **settings)))) == [16, 4, 10]
    other.write_text(text_of(range(19, 30)))
    with pytest.raises(DataError, match=rf"other\.csv.*{problem}"):
        load(tmp_path, range(20), **settings)


def test_a_class_that_only_later_rows_have_is_reported(tmp_path: Path) -> None:
    text = "day,y\n" + "".join(f"{n},{'new' if n > 45 else 'ab'[n % 2]}\n" for n in range(50))
    data = load_text(tmp_path / "mine.csv", text, split_by_time="day")
    assert "only held-out rows are of class new" in check_data(data, 8)[0]
