"""`train` and `analyze` warn of a random split that leaks, and the key that they name ends the leak."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset
from nodes.builtin.data.analysis.tabular import analyze_tabular
from tests.harness.tables import load_text

ROWS = 600
DAYS = np.datetime64("2020-01-01") + np.arange(ROWS)
WARNING = "the random split probably leaks"


@pytest.fixture
def rng() -> np.random.Generator:
    """A fixed seed: the tests assert scores."""
    return np.random.default_rng(0)


def text_of(**columns: Any) -> str:
    rows = [columns, *zip(*columns.values(), strict=True)]
    return "".join(",".join(map(str, row)) + "\n" for row in rows)


def nearest_neighbor_error(data: Dataset) -> float:
    """Return the mean absolute test error of a model that only looks up training rows."""
    distances = np.square(data.test.features()[:, None] - data.train.features()).sum(axis=2)
    return float(np.abs(data.train.labels()[distances.argmin(axis=1)] - data.test.labels()).mean())


@pytest.mark.parametrize("times", [DAYS, 1_700_000_000 + 3600 * np.arange(ROWS)])
def test_drift(
    tmp_path: Path, rng: np.random.Generator, capsys: pytest.CaptureFixture[str], times: Any
) -> None:
    path = tmp_path / "drift.csv"
    text = text_of(time=times, level=np.arange(ROWS) / 10 + rng.normal(size=ROWS))
    keys: dict[str, Any] = {"task": "regression", "standardize_target": False}
    leaky = load_text(path, text, **keys)
    warning = analyze_tabular(DataConfig(path=path, **keys)).warnings[0]
    assert warning.endswith("--set data.split_by_time=time")
    assert warning in capsys.readouterr().err
    honest = load_text(path, text, split_by_time="time", **keys)
    assert WARNING not in capsys.readouterr().err
    assert nearest_neighbor_error(honest) > 2 * nearest_neighbor_error(leaky)


@pytest.mark.parametrize(
    ("name", "prefix", "keys"),
    [
        ("patient_id", "", {}),
        ("patient_id", "", {"drop": "patient_id"}),
        ("nr", "", {}),
        ("who", "p", {}),
    ],
)
def test_visits_of_the_same_patients(
    tmp_path: Path,
    rng: np.random.Generator,
    capsys: pytest.CaptureFixture[str],
    name: str,
    prefix: str,
    keys: dict[str, Any],
) -> None:
    patients = np.arange(ROWS) // 6
    path = tmp_path / "visits.csv"
    traits = rng.normal(size=(100, 4))[patients] + rng.normal(0, 0.02, (ROWS, 4))
    columns = {f"m{number}": values for number, values in enumerate(traits.T)}
    columns[name] = [f"{prefix}{100 + patient}" for patient in patients]
    text = text_of(**columns, ill=rng.integers(0, 2, 100)[patients])
    assert nearest_neighbor_error(load_text(path, text, **keys)) < 0.05
    warning = analyze_tabular(DataConfig(path=path, **keys)).warnings[0]
    assert warning.endswith(f"--set data.split_by_group={name}")
    assert warning in capsys.readouterr().err
    assert nearest_neighbor_error(load_text(path, text, split_by_group=name, **keys)) > 0.2
    assert WARNING not in capsys.readouterr().err


def test_ordinary_dependence_is_no_leak(
    tmp_path: Path, rng: np.random.Generator, capsys: pytest.CaptureFixture[str]
) -> None:
    number = rng.integers(0, 50, ROWS)
    noise = rng.normal(size=ROWS)
    effect = rng.normal(size=50)[number]
    for columns in (
        {"day": DAYS, "y": np.arange(ROWS) % 7 + noise},  # a weekly cycle
        {"patient_age": number, "y": number**2},  # a measurement
        {"travel_time": number, "y": number + noise},  # a duration
        {"user_id": number, "y": effect + noise},  # a recommender's users
        {"zip": number, "y": effect + 0.3 * noise},
        {"id": np.arange(ROWS), "x": effect, "y": np.sort(noise)},  # a sorted file
    ):
        load_text(tmp_path / "mine.csv", text_of(**columns), task="regression")
        assert WARNING not in capsys.readouterr().err
