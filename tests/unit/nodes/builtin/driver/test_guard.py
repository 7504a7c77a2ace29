"""The guard of a follow run: which files it holds back, and how its verdicts are kept and reviewed."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data.following import review
from nodes.builtin.data.following.file_log import RollbackRecord
from nodes.builtin.data.following.guard import FileSummary, RecentFile, find_anomaly
from nodes.builtin.data.schema import Schema
from nodes.builtin.driver.feed import FileFeed
from nodes.builtin.driver.file_summary import summarize_file
from nodes.builtin.inference.metric_state import MetricState, compute_state, serialize_state
from nodes.builtin.inference.metrics import compute_metrics
from nodes.builtin.recipe.loading import load_recipe
from paramserver.checkpoint import Version
from paramserver.errors import UserError
from paramserver.files import private_cache
from tests.harness.follow_files import clicks, deliver

BINARY = Schema("classification", (1,), 2)


def evaluate(
    day: int, rows: int, fault: str = "", bias: float = 0.0, schema: Schema = BINARY
) -> MetricState:
    """Return the evaluation of a calibrated model on a day whose labels may have a fault."""
    rng = np.random.default_rng(day)
    outputs = rng.normal(size=(rows, schema.outputs))
    outputs[:, -1] += bias
    labels: Any = outputs + rng.normal(size=outputs.shape)
    flipped = -labels
    if schema.task == "classification":
        labels = (outputs + rng.gumbel(size=outputs.shape)).argmax(axis=1)
        flipped = schema.outputs - 1 - labels
    elif schema.task == "multilabel":
        labels = (labels > 0).astype(int)
        flipped = 1 - labels
    if fault == "leak":
        labels = outputs.argmax(axis=1)
    elif fault == "absurd":
        labels[0] = 99_999_999
    return compute_state(
        schema, outputs, {"flipped": flipped, "zero": 0 * labels}.get(fault, labels)
    )


def held(states: Iterable[MetricState], schema: Schema = BINARY) -> list[int]:
    recent: list[RecentFile] = []
    for state in states:
        summary = summarize_file(schema, state, compute_metrics(schema, state))
        recent.insert(0, RecentFile(summary, "", find_anomaly(summary, recent) is not None))
    return [index for index, one in enumerate(reversed(recent)) if one.is_held]


@pytest.mark.parametrize(
    ("schema", "bias"),
    [
        pytest.param(BINARY, 0, id="balanced"),
        pytest.param(BINARY, -5.3, id="rare"),
        pytest.param(Schema("classification", (1,), 30), 0, id="multiclass"),
        pytest.param(Schema("multilabel", (1,), 3), 0, id="multilabel"),
        pytest.param(Schema("regression", (1,), 1), 0, id="regression"),
    ],
)
def test_only_bad_days_with_enough_history_are_held(schema: Schema, bias: float) -> None:
    faults = {2: "flipped", 10: "flipped", 11: "zero", 20: "zero"}
    days = (evaluate(day, 1000, faults.get(day, ""), bias, schema) for day in range(30))
    assert held(days, schema) == [10, 11, 20]


@pytest.mark.parametrize(
    ("schema", "fault"), [(BINARY, "leak"), (Schema("regression", (1,), 1), "absurd")]
)
def test_a_file_cannot_pass_by_a_perfect_score_or_its_own_variance(
    schema: Schema, fault: str
) -> None:
    days = (evaluate(day, 2000, fault * (7 <= day <= 9), schema=schema) for day in range(12))
    assert held(days, schema) == [7, 8, 9]


def test_a_leak_is_held_before_the_model_relies_on_it() -> None:
    def day(auc: float) -> FileSummary:
        return FileSummary(4000, 0.5, {"0": 0.7, "1": 0.3}, auc, auc_weight=10_000)

    recent = [RecentFile(day(auc), "") for auc in np.linspace(0.72, 0.755, 7)]
    assert find_anomaly(day(0.79), recent) is None
    assert find_anomaly(day(0.84), recent) is not None


def test_flipped_labels_are_held_although_a_weak_model_varies_widely() -> None:
    def day(auc: float) -> FileSummary:
        return FileSummary(1000, 0.6, {"0": 0.5, "1": 0.5}, auc, auc_weight=3000)

    recent = [RecentFile(day(auc), "") for auc in np.linspace(0.54, 0.74, 20)]
    assert find_anomaly(day(0.48), recent) is None
    assert find_anomaly(day(1 - 0.56), recent) is not None


def test_weekends_and_a_trend_are_not_anomalies() -> None:
    biases = [day / 40 - 2 + 0.8 * (day % 7 > 4) for day in range(80)]
    assert not held(evaluate(day, 5000, bias=bias) for day, bias in enumerate(biases))


@pytest.mark.parametrize("fault", ["flipped", "zero"])
def test_a_bad_day_of_tiny_parts_is_held_after_its_first_rows(fault: str) -> None:
    found = held(evaluate(part, 25, fault * (80 <= part < 120)) for part in range(160))
    assert set(range(84, 120)) <= set(found) <= set(range(80, 120))


def test_tiny_bad_files_are_learned_but_do_not_blind_the_guard() -> None:
    days = [one for day in range(10) for one in (evaluate(day, 1000), evaluate(day, 30, "zero"))]
    assert held([*days, evaluate(10, 1000, "zero")]) == [20]


def test_the_parts_of_a_dated_folder_are_one_period() -> None:
    def part(rate: float) -> FileSummary:
        return FileSummary(1000, 0.5, {"0": 1 - rate, "1": rate})

    rates = (0.1, 0.3, 0.2, 0.4, 0.2)
    recent = [RecentFile(part(rate), str(day)) for day, rate in enumerate(rates) for _ in range(60)]
    assert find_anomaly(part(0.4), recent) is None
    assert find_anomaly(part(0.9), recent) is not None
    assert find_anomaly(part(0.4), recent[:60]) is not None


class Driver:
    """Takes files from a feed. A file's name ends in the fault of its labels, if it has one."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.position = 0
        self._days = itertools.count()
        self.add("0")
        (home / "run").mkdir()
        self.feed = self.open()
        self.feed._watcher._clock = itertools.count(1e12, 100).__next__
        self.feed.fit(None)
        self.feed.begin()

    def open(self) -> FileFeed:
        sets = ("follow.enabled=true", "follow.settle=0", "data.label=clicked")
        return FileFeed(load_recipe(self.home / "events", sets=sets).config, self.home / "run")

    def add(self, name: str) -> None:
        deliver(self.home / "events", f"{name}.csv", clicks(next(self._days), 500))

    def learn(self, *names: str, fault: str | None = None) -> list[str]:
        for name in names:
            self.add(name)
        learned = []
        while (file := self.feed.next_file(self.position)) is not None:
            name = file.name.removesuffix(".csv")
            state = evaluate(file.position, file.examples, fault or name.rpartition("-")[2])
            if self.feed.judge(file, [serialize_state(state)]).held_because is None:
                learned.append(name)
                self.position = file.position
        return learned


@pytest.fixture
def driver(tmp_path: Path) -> Iterator[Driver]:
    with private_cache(tmp_path / "cache"):
        driver = Driver(tmp_path)
        assert driver.learn(*"12345") == [*"12345"]
        yield driver


def test_held_files_are_reviewed_and_replayed(driver: Driver) -> None:
    start = driver.position
    assert driver.learn("6-flipped", "7/a-zero", "7/b-zero", "8") == ["8"]
    assert "3 held back), most recently 7/b-zero.csv" in driver.feed.warnings()["anomalous_input"]
    assert driver.feed.quarantined() == (0, None)
    for accept, exclude in (["7", "8.csv"], []), (["7"], ["7/a-zero.csv"]):
        with pytest.raises(UserError, match=r"\.csv"):
            driver.open().review(accept, exclude)
    assert not driver.learn()
    driver.open().review(["7"], ["6-flipped.csv"])
    assert driver.learn("9-zero") == ["7/a-zero", "7/b-zero", "9-zero"]
    assert "anomalous_input" not in driver.feed.warnings()

    driver.feed.rewind(start, [])
    # This rollback was checked just before the review.
    driver.feed._log.append(RollbackRecord((), tuple(driver.feed._log.problems)))
    driver.position = start
    assert driver.learn(fault="flipped") == ["8", "7/a-zero", "7/b-zero", "9-zero"]


def test_the_log_calls_a_held_file_held(driver: Driver, capsys: pytest.CaptureFixture[str]) -> None:
    assert not driver.learn("6-zero")
    log = capsys.readouterr().err
    assert f"held back {driver.home / 'events/6-zero.csv'} until" in log
    assert "quarantined" not in log


def test_files_that_a_spoiled_model_has_scored_are_judged_anew(driver: Driver) -> None:
    start = driver.position
    driver.feed._holds = False
    assert driver.learn("6-flipped") == ["6-flipped"]
    assert "0 held back" in driver.feed.warnings()["anomalous_input"]
    driver.feed._holds = True
    assert not driver.learn("7", fault="flipped")
    driver.feed.rewind(start, ["6-flipped.csv"])
    driver.position = start
    assert driver.learn() == ["7"]
    assert "anomalous_input" not in driver.feed.warnings()


def test_health_names_the_file_after_which_all_score_badly(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    versions = [
        (
            Version(number=number, position=driver.feed._log.positions[f"{number - 1}.csv"]),
            None,
            state,
        )
        for number, state in ((6, "ok"), (5, "damaged"), (4, "ok"))
    ]
    monkeypatch.setattr(driver.feed._versions, "list", lambda: versions)
    assert not driver.learn("6-zero", "7-leak", "8-flipped")
    assert "rollback" not in driver.feed.warnings()["anomalous_input"]
    assert not driver.learn("9-flipped")
    command = f"`paramserver runs rollback {driver.home / 'run'} --to 4 --exclude 5.csv`"
    assert command in driver.feed.warnings()["anomalous_input"]
    assert driver.learn("10")
    assert "rollback" not in driver.feed.warnings()["anomalous_input"]


def test_partitions_long_outages_and_corrected_files(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(review, "MAX_RECENT_FILES", 5)
    assert driver.learn("6", "7", "other/1", fault="zero") == ["other/1"]
    driver.add("6")
    with pytest.raises(UserError, match="changed"):
        driver.open().review(["6.csv"], [])
    assert driver.learn() == ["6"]
    assert list(driver.open().review([], [])[2]) == ["7.csv"]


def test_a_held_file_that_is_written_again_can_be_accepted(driver: Driver) -> None:
    assert not driver.learn("6-zero")
    (driver.home / "events/6-zero.csv").rename(driver.home / "events/again.csv")
    assert not driver.learn()
    assert "1 held back" in driver.feed.warnings()["anomalous_input"]
    driver.open().review(["again.csv"], [])
    assert driver.learn() == ["6-zero"]


def test_an_accepted_file_does_not_get_the_rows_of_an_excluded_one(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not driver.learn("6-zero")
    deliver(driver.home / "events", "7.csv", clicks(7, 30))
    deliver(driver.home / "events", "8.csv", b"")
    driver.feed.rewind(driver.position, ["7.csv"])
    remove = driver.feed._watcher.remove

    def accept_meanwhile(name: str) -> None:
        remove(name)
        if name == "7.csv":
            driver.open().review(["6-zero.csv"], [])

    monkeypatch.setattr(driver.feed._watcher, "remove", accept_meanwhile)
    file = driver.feed.next_file(driver.position)
    assert file is not None
    assert (file.name, file.examples) == ("6-zero.csv", 500)
