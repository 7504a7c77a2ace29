"""Awkward tables whose default features must let a linear model learn what there is to learn."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from sklearn.linear_model import LogisticRegression, Ridge

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.errors import DataError
from tests.harness.tables import csv_text, feature_names, load_text

ROWS = 400


def score(data: Dataset) -> float:
    """Return the test accuracy or R² of a linear model."""
    linear = Ridge() if data.task == "regression" else LogisticRegression(alpha=0.1, max_iter=500)
    return float(
        linear.fit(data.train.features(), data.train.labels()).score(
            data.test.features(), data.test.labels()
        )
    )


@pytest.fixture
def pumps() -> dict[str, np.ndarray]:
    heat, load = np.random.default_rng(1).normal(size=(2, ROWS)).round(3)
    return {"heat": heat, "load": load, "state": np.where(heat > load, "ok", "worn")}


@pytest.mark.parametrize(("usual", "later"), [([0], 2500), ([14.62], 14.63), ([0] * 49 + [1], 900)])
def test_a_value_unlike_any_in_training_does_no_harm(
    tmp_path: Path, pumps: dict[str, np.ndarray], usual: list[float], later: float
) -> None:
    table = {"a": pumps["heat"], "fee": np.resize(usual, ROWS), "price": 100 + 9 * pumps["heat"]}
    other = tmp_path / "later.csv"
    other.write_text(csv_text({**table, "fee": [later, *table["fee"][1:]]}))
    data = load_text(tmp_path / "a.csv", csv_text(table), task="regression", test_path=other)
    assert np.abs(data.test.features()).max() < 5
    assert score(data) > 0.99


def test_long_tails(tmp_path: Path) -> None:
    sent, got = np.exp(np.random.default_rng(2).normal(6, 3, size=(2, ROWS))).round(2)
    table = {"sent": sent, "got": got, "y": np.where(sent > got, "up", "down")}
    assert score(load_text(tmp_path / "a.csv", csv_text(table))) > 0.93


def test_serial_numbers_are_left_out(
    tmp_path: Path, pumps: dict[str, np.ndarray], capsys: pytest.CaptureFixture[str]
) -> None:
    serials = [f"{'A/5 ' * (i % 4 == 0)}{100_000 + i * 7919 % 900_000}" for i in range(ROWS)]
    data = load_text(tmp_path / "a.csv", csv_text({"ticket": serials, **pumps}))
    assert "left out: column 'ticket' looks like an ID" in capsys.readouterr().err
    assert score(data) > 0.95


@pytest.mark.parametrize("notes", [{7: '"', 57: '"'}, {7: '"big" pump'}])
def test_stray_quotes_lose_no_row(
    tmp_path: Path, pumps: dict[str, np.ndarray], notes: dict[int, str]
) -> None:
    text = csv_text({"note": [notes.get(row, "fine") for row in range(ROWS)], **pumps})
    data = load_text(tmp_path / "a.tsv", text.replace(",", "\t"))
    assert len(data.train) + len(data.test) == ROWS


def test_free_text(tmp_path: Path) -> None:
    rng = np.random.default_rng(3)
    words = [f"word{letter}" for letter in "abcdefghijklmnop"]
    texts = [" ".join([*rng.choice(words, 6), ("prize", "meeting")[i % 2]]) for i in range(ROWS)]
    table = {"text": texts, "kind": ["bad", "good"] * (ROWS // 2)}
    assert score(load_text(tmp_path / "a.csv", csv_text(table))) > 0.98


def test_dates(tmp_path: Path) -> None:
    hours = np.arange(1200)
    when = [
        str(t).replace("T", " ")
        for t in np.datetime64("2020-01-01T00:00:00") + hours.astype("m8[h]")
    ]
    trips = 100 + 50 * np.sin(hours % 24 / 24 * 2 * np.pi) + 30 * (hours // 24 % 7 > 4)
    text = csv_text({"when": when, "trips": trips.round(1)})
    assert score(load_text(tmp_path / "a.csv", text, task="regression")) > 0.98


def test_list_columns_and_part_folders(tmp_path: Path, pumps: dict[str, np.ndarray]) -> None:
    vectors = np.stack([pumps["heat"], pumps["load"], pumps["heat"] ** 2], axis=1).tolist()
    table = pa.table({"v": vectors, "state": pumps["state"]})
    folder = tmp_path / "export.parquet"
    folder.mkdir()
    (folder / "_SUCCESS").touch()
    for part in range(4):
        pq.write_table(table.slice(100 * part, 100), folder / f"part-{part}.snappy.parquet")
    data = load_dataset(DataConfig(path=folder))
    assert (len(data.train) + len(data.test), data.features) == (ROWS, 3)
    assert score(data) > 0.95


@pytest.mark.parametrize("stride", [1, 50_021])
def test_sparse_rows_stay_sparse_and_unscaled(tmp_path: Path, stride: int) -> None:
    rng = np.random.default_rng(4)
    rows = [sorted({1 + row % 2, *rng.integers(3, 21, 4)}) for row in range(ROWS)]
    lines = (f"{row[0]} {' '.join(f'{index * stride}:1' for index in row)}\n" for row in rows)
    data = load_text(tmp_path / "a.libsvm", "".join(lines))
    assert (data.features, data.manifest.sparse_width) == (20, 20)
    assert set(np.unique(data.train.features())) == {0, 1}
    assert score(data) == 1


def test_index_column_of_pandas_is_left_out(
    tmp_path: Path, pumps: dict[str, np.ndarray], capsys: pytest.CaptureFixture[str]
) -> None:
    data = load_text(tmp_path / "a.csv", csv_text({"": range(ROWS), **pumps}), standardize=False)
    assert "'Unnamed: 0'" in capsys.readouterr().err
    assert feature_names(data.schema) == ["heat", "load"]


@pytest.mark.parametrize("key", ["test_path", "validation_path"])
@pytest.mark.parametrize("pattern", ["*.csv", ""])
def test_held_out_file_is_not_among_the_training_files(
    tmp_path: Path, pumps: dict[str, np.ndarray], key: str, pattern: str
) -> None:
    for name in ("a.csv", "b.csv"):
        (tmp_path / name).write_text(csv_text(pumps))
    config = DataConfig.model_validate({"path": tmp_path / pattern, key: tmp_path / "b.csv"})
    with pytest.raises(DataError, match=rf"b\.csv: is in both data\.path and data\.{key}"):
        load_dataset(config)
