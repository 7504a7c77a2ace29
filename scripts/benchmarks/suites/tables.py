"""Compares the accuracy of `paramserver train FILE`, without a recipe, with scikit-learn's."""

from __future__ import annotations

import asyncio
import os
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from scripts.benchmarks.harness.commands import running
from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.jobs import Job

SPLITS = 5
TEST_FRACTION = 0.2
METRICS = {"AUC": "roc_auc", "R2": "r2", "accuracy": "accuracy"}
TOLERANCES = {"AUC": 0.02, "R2": 0.05}
"""How far below the better baseline the defaults may be."""
MIN_TEXT_ACCURACY = 0.87
DATE_PARTS = ("year", "month", "weekday", "hour")


@dataclass(frozen=True)
class Table:
    """A table in the CSV files of ``$PARAMSERVER_DATA/tables``.

    Attributes:
        name: The name of its files without their suffixes.
        unit: The metric.
        header: Whether it has a header line; only the splitting and the baselines are told.
        leaks: Columns that give the label away, which every contender leaves out.
        ids: Columns that the baselines leave out.
        dates: Columns that the baselines get as date parts.
        label: The label column, if it is not the last one.
        suffixes: The suffixes of its files, whose rows are pooled before they are split.
    """

    name: str
    unit: str
    header: bool = True
    leaks: tuple[str, ...] = ()
    ids: tuple[str, ...] = ()
    dates: tuple[str, ...] = ()
    label: str | None = None
    suffixes: tuple[str, ...] = (".csv",)


TWO_FILES = (".train.csv", ".test.csv")
TABLES = (
    Table("german", "AUC", header=False),
    Table("telco", "AUC", ids=("customerID",)),
    Table("adult", "AUC", header=False),
    Table("bikeshare", "R2", leaks=("casual", "registered"), dates=("datetime",)),
    Table("phoneme", "AUC", suffixes=TWO_FILES),
    Table("churn", "AUC", suffixes=TWO_FILES),
    Table("hotel", "R2", dates=("arrival_date",), label="avg_price_per_room", suffixes=TWO_FILES),
)


async def run(settings: Settings, reporter: Reporter) -> None:
    """Train on each table that is present, and report the mean test metric over its splits."""
    root = Path(os.environ.get("PARAMSERVER_DATA", ""))
    splits = settings.rounds_or(SPLITS, quick=1)
    with TemporaryDirectory(prefix="bench-") as scratch:
        for table in TABLES[:1] if settings.quick else TABLES:
            paths = [root / "tables" / f"{table.name}{suffix}" for suffix in table.suffixes]
            if all(_is_wanted(Case(table.name, table.unit), path, reporter) for path in paths):
                reporter.add(
                    await _compare(table, paths, splits, Path(scratch), settings, reporter)
                )
        train = root / "banking77/train.csv"
        test = root / "banking77/test.csv"
        if not settings.quick and _is_wanted(Case("banking77", "accuracy"), train, reporter):
            reporter.show_progress("banking77", 1, 1)
            ours = await _train(train, test, {}, settings)
            other = await asyncio.to_thread(_score_words, train, test)
            scores = {"linear": [other]}
            reporter.add(_row("banking77", "accuracy", [ours["accuracy"]], scores))


def _is_wanted(case: Case, path: Path, reporter: Reporter) -> bool:
    if reporter.selects(case) and not path.is_file():
        reporter.note(f"{case.name} is skipped: {path} not found; set PARAMSERVER_DATA")
    return reporter.selects(case) and path.is_file()


async def _compare(
    table: Table,
    paths: Sequence[Path],
    splits: int,
    scratch: Path,
    settings: Settings,
    reporter: Reporter,
) -> Row:
    files = [(await asyncio.to_thread(path.read_text)).strip().splitlines() for path in paths]
    head = files[0][: table.header]
    rows = [row for lines in files for row in lines[table.header :]]
    keys: dict[str, object] = {"data.drop": list(table.leaks)} if table.leaks else {}
    if table.label is not None:
        keys["data.label"] = table.label
    ours: list[float] = []
    baselines: dict[str, list[float]] = {}
    for seed in range(splits):
        reporter.show_progress(table.name, seed + 1, splits)
        order = np.random.default_rng(seed).permutation(len(rows))
        held = TEST_FRACTION * len(rows)
        test, train = (scratch / f"{table.name}-{seed}-{split}.csv" for split in ("test", "train"))
        for file, part in zip((test, train), np.split(order, [round(held)]), strict=True):
            file.write_text("\n".join([*head, *(rows[index] for index in part), ""]))
        metrics = await _train(train, test, keys, settings)
        ours.append(metrics[METRICS[table.unit]])
        for name, score in (await asyncio.to_thread(_score_baselines, table, train, test)).items():
            baselines.setdefault(name, []).append(score)
    return _row(table.name, table.unit, ours, baselines)


async def _train(train: Path, test: Path, keys: Mapping[str, object], settings: Settings) -> Any:
    """Run `paramserver train` on a file, and return its test metrics."""
    job = Job(str(train), {"data.test_path": str(test), "device.select": settings.device, **keys})
    async with running(job.command(), settings.cores) as run:
        return (await run.result())["metrics"]


def _score_baselines(table: Table, train: Path, test: Path) -> dict[str, float]:
    """Fit scikit-learn's linear model and gradient boosting, with their default settings."""
    pandas, linear, trees = map(load, ("pandas", "sklearn.linear_model", "sklearn.ensemble"))
    options = {"header": 0 if table.header else None, "skipinitialspace": True}
    frames = [pandas.read_csv(path, **options).rename(columns=str) for path in (train, test)]
    x = pandas.concat(frames, ignore_index=True)
    fitted = len(frames[0])
    y = x.pop(table.label or x.columns[-1])
    x = x.drop(columns=[*table.leaks, *table.ids])
    for name in table.dates:
        moments = pandas.to_datetime(x.pop(name)).dt
        x = x.assign(**{part: getattr(moments, part).astype(str) for part in DATE_PARTS})
    numbers = x.select_dtypes("number")
    numbers = ((numbers - numbers[:fitted].mean()) / numbers[:fitted].std()).fillna(0)
    categories = x.drop(columns=numbers.columns).astype("category")
    regression = table.unit == "R2"
    contenders = {
        "linear": (
            linear.Ridge() if regression else linear.LogisticRegression(max_iter=1000),
            pandas.get_dummies(numbers.join(categories)),
        ),
        "boosting": (
            trees.HistGradientBoostingRegressor(random_state=0)
            if regression
            else trees.HistGradientBoostingClassifier(random_state=0),
            numbers.join(categories),
        ),
    }
    scorer = load("sklearn.metrics").get_scorer(METRICS[table.unit])
    return {
        name: float(scorer(model.fit(inputs[:fitted], y[:fitted]), inputs[fitted:], y[fitted:]))
        for name, (model, inputs) in contenders.items()
    }


def _score_words(train: Path, test: Path) -> float:
    """Return the accuracy of logistic regression on the words of banking77."""
    fitted, held = (load("pandas").read_csv(path) for path in (train, test))
    words = load("sklearn.feature_extraction.text").CountVectorizer(
        binary=True, token_pattern="[a-z0-9]+"
    )
    model = load("sklearn.linear_model").LogisticRegression(max_iter=1000)
    model.fit(words.fit_transform(fitted["text"]), fitted["category"])
    return float(model.score(words.transform(held["text"]), held["category"]))


def _row(
    case: str, unit: str, ours: Sequence[float], baselines: Mapping[str, Sequence[float]]
) -> Row:
    """Compare our mean score with that of the baseline whose mean is best."""
    means = {name: statistics.fmean(scores) for name, scores in baselines.items()}
    against = max(means, key=means.__getitem__)
    mean = statistics.fmean(ours)
    other = means[against]
    required = other - TOLERANCES[unit] if unit in TOLERANCES else MIN_TEXT_ACCURACY
    ratios = tuple(a / b for a, b in zip(ours, baselines[against], strict=True))
    target = round(required / other, 5)
    return Row("tables", case, mean, other, against, unit, mean / other, ratios, means, {}, target)


SUITE = Suite(
    "tables",
    "test metrics of `paramserver train FILE` with its defaults, vs. scikit-learn",
    (
        f"the mean over {SPLITS} random splits (--rounds) with {TEST_FRACTION:.0%} test rows; "
        "banking77 has its own split",
        "baselines: a linear model and HistGradientBoosting, given date parts and no ID column",
    ),
    run,
)
