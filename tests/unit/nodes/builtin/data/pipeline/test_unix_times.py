"""Unix times in any unit give the features of the dates that they stand for."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from nodes.builtin.api.in_process import train_in_process
from nodes.builtin.data import Schema
from nodes.errors import DataError
from tests.harness.tables import csv_text, feature_names, load_text, read_inputs

ROWS = 40
SECONDS = 1_700_000_000 + 40_001 * np.arange(ROWS)
CAST = {"type": "cast", "columns": "t", "to": "date"}


def fit(directory: Path, name: str, values: Any, **keys: Any) -> Schema:
    text = csv_text({name: values, "y": np.arange(ROWS) % 7})
    return load_text(directory / "times.csv", text, task="regression", test=0.0, **keys).schema


def features(schema: Schema, name: str, values: Any) -> list[list[float]]:
    return read_inputs({name: values}, schema)[0].tolist()


def iso(seconds: np.ndarray) -> list[str]:
    return [f"{time}Z" for time in seconds.astype("datetime64[s]")]


def test_a_daily_cycle_is_learned() -> None:
    seconds = np.random.default_rng(0).integers(1_700_000_000, 1_710_000_000, 1000)
    y = 50.5 * (seconds // 3600 % 24 >= 12)
    with pytest.warns(UserWarning, match="is read as Unix times"):
        model = train_in_process(
            {"timestamp": seconds[:800], "y": y[:800]}, epochs=25, device="numpy"
        )
    errors = model.predict({"timestamp": seconds[800:]})[:, 0] - y[800:]
    assert np.square(errors).mean() < 0.05 * y.var()


@pytest.mark.parametrize(
    ("name", "values", "steps"),
    [
        ("timestamp", SECONDS, []),
        ("ts", SECONDS + 0.75, []),
        ("createdAt", SECONDS * 10**3 + 999, []),
        ("seen_at_us", SECONDS * 10**6, []),
        ("EventTime", SECONDS * 10**9, []),
        ("t", SECONDS, [CAST]),
        ("t", SECONDS * 10**9, [CAST | {"format": "%s"}]),
    ],
)
def test_unix_times_are_dates(tmp_path: Path, name: str, values: Any, steps: list[Any]) -> None:
    expected = features(fit(tmp_path, name, iso(SECONDS)), name, iso(SECONDS))
    schema = fit(tmp_path, name, values, pipeline=steps)
    mixed = [*values[:20].tolist(), *iso(SECONDS[20:])]
    for later in (values, values.astype(str), mixed, pd.to_datetime(SECONDS, unit="s", utc=True)):
        assert features(schema, name, later) == expected
    assert features(schema, name, ["NA"]) == features(schema, name, [None])


def test_the_format_reads_times_around_1970(tmp_path: Path) -> None:
    seconds = 30_000_001 * np.arange(-20, 20)
    steps = [CAST | {"format": "%s"}]
    expected = features(fit(tmp_path, "t", iso(seconds)), "t", iso(seconds))
    schema = fit(tmp_path, "t", 1000 * seconds, pipeline=steps)
    assert features(schema, "t", 1000 * seconds) == expected
    assert features(schema, "t", [1000 * seconds[21]]) == [expected[21]]


def test_another_unit_is_refused_or_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    schema = fit(tmp_path, "time", 1000 * SECONDS)
    assert "'time' is read as Unix times in milliseconds" in capsys.readouterr().err
    for cell in (10**6 * SECONDS[0], "soon"):
        with pytest.raises(DataError, match="not a time in milliseconds since 1970"):
            features(schema, "time", [cell])
    features(schema, "time", SECONDS)
    assert "far outside the training range in 'time" in capsys.readouterr().err
    features(schema, "time", ["2023-11-20 10:00"])
    assert "no offset means UTC" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "values", "keys", "hint"),
    [
        ("t", SECONDS, {}, True),
        ("time", [*SECONDS[1:], 5], {}, True),
        ("time", SECONDS, {"standardize": False}, False),
        ("time", SECONDS, {"pipeline": [CAST | {"columns": "time", "to": "number"}]}, False),
        ("time", 1.7e9 + np.arange(ROWS) / 100, {}, False),  # a fraction of a second
        ("time", [f"2024{n % 12 + 1:02}1508" for n in range(ROWS)], {}, False),
        ("time_ns", np.geomspace(1e6, 2e9, ROWS).round(), {}, False),  # durations
    ],
)
def test_other_numbers_stay_numbers(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    name: str,
    values: Any,
    keys: dict[str, Any],
    hint: bool,
) -> None:
    assert name in feature_names(fit(tmp_path, name, values, **keys))
    step = f'{{ type = "cast", columns = "{name}", to = "date" }}'
    assert (step in capsys.readouterr().err) == hint


@pytest.mark.parametrize("first", [20240101, 2024010100, 202401010000])
def test_a_cast_does_not_take_compact_dates_for_unix_times(tmp_path: Path, first: int) -> None:
    with pytest.raises(DataError, match="set the format"):
        fit(tmp_path, "t", first + np.arange(ROWS) % 20, pipeline=[CAST])


def test_unix_times_can_split(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    keys = {"pipeline": [CAST | {"format": "%s"}], "split_by_time": "t", "validation": 0.25}
    fit(tmp_path, "t", 1000 * SECONDS, **keys)
    assert f"validation from {1000 * SECONDS[30]}" in capsys.readouterr().err
