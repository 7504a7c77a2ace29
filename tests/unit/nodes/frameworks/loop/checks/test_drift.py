"""Workers whose state differs are made equal if rounding explains that, and refused otherwise."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.errors import NotAdmitted
from nodes.frameworks.group import LocalGroup
from nodes.frameworks.loop.checks.drift import Drift, is_due
from nodes.frameworks.settings import ScriptConfig
from paramserver.errors import UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.script_threads import Threads

Change = Callable[[str, NumpyRun, Any], object]


def train(threads: Threads, change: Change, **kinds: str) -> dict[str, Future[Any]]:
    """Take 6 steps, after each of which ``change`` gets a registered array. Return its bytes."""

    def script(name: str) -> bytes:
        run = NumpyRun(Model(1), extra := np.zeros(3, np.float16))
        run._script.kind = kinds.get(name, "cpu")
        for batch in run.steps([np.ones((2, 1), np.float32)] * 6):
            for x in batch:
                run.backward(0.0, x[0])
            change(name, run, extra)
        return extra.tobytes()

    return threads.run(script)


def three(directory: Path) -> Threads:
    return Threads(directory, b=("prepare", 1), c=("prepare", 1))


def in_c_at(step: int, value: float = 1.0) -> Change:
    return lambda name, run, extra: (name, run.step) == ("c", step) and extra.fill(value)


def test_checks_become_rarer() -> None:
    assert list(filter(is_due, range(1, 201))) == [1, 2, 4, 8, 16, 32, 64, 100, 200]


@pytest.mark.parametrize("kind", ["cpu", "gpu"])
def test_a_difference_within_one_kind_is_named(kind: str, tmp_path: Path) -> None:
    for result in train(three(tmp_path), in_c_at(5), a=kind).values():
        with pytest.raises(UserError, match="and c differ in ndarray after 6 steps"):
            result.result()


@pytest.mark.parametrize(("step", "warns"), [(2, False), (5, True)])
def test_a_late_worker_that_differs_leaves_and_the_run_goes_on(
    step: int, warns: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    results = train(Threads(tmp_path, c=("step", 2)), in_c_at(step))
    assert isinstance(results["c"].exception(), NotAdmitted)
    assert results["a"].result() == bytes(6)
    assert ("after step 2 may have been wrong" in caplog.text) == warns


def test_different_kinds_get_the_same_bits(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change(name: str, run: NumpyRun, extra: Any) -> None:
        extra[:] = -0.0, np.nan, run.step
        if name != "a":
            extra[:] = 0.0, np.nan, run.step * 1.001

    monkeypatch.setattr("nodes.frameworks.loop.workers.PIECE_BYTES", 50)
    results = train(three(tmp_path), change, a="gpu")
    expected = np.array([-0.0, np.nan, 5], np.float16).tobytes()
    assert {one.result() for one in results.values()} == {expected}
    assert caplog.text.count("round differently") == 3


def test_a_new_worker_may_have_the_values_of_another_kind(tmp_path: Path) -> None:
    results = train(three(tmp_path), in_c_at(0, 1e-4), a="gpu")
    assert {one.result() for one in results.values()} == {bytes(6)}


def test_checks_keep_to_their_share_of_the_time(tmp_path: Path) -> None:
    def change(name: str, run: NumpyRun, extra: Any) -> None:
        run._script.budget.spend("drift", 1000.0 * (name == "b"))
        in_c_at(1)(name, run, extra)

    with pytest.raises(UserError, match="after 6 steps"):
        train(three(tmp_path), change)["a"].result()


@pytest.mark.parametrize("value", [1.0, np.nan])
def test_unlike_devices_do_not_hide_a_difference(value: float, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="a and c differ in ndarray"):
        train(three(tmp_path), in_c_at(5, value), c="gpu")["a"].result()


@pytest.mark.parametrize(
    ("settings", "value", "warning"),
    [
        ({}, 1e-6, ""),
        ({"train": {"microbatches": 2}}, 1e-6, "despite its fixed microbatches"),
        ({"warn_only": ["drift"]}, 1.0, "because of --warn-only"),
    ],
)
def test_the_result_says_that_equal_devices_were_resynchronized(
    settings: Any, value: float, warning: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    report = mock.Mock()
    with mock.patch.multiple(LocalGroup, settings=ScriptConfig(**settings), report_inexact=report):
        results = train(three(tmp_path), in_c_at(3, value))
    assert {one.result() for one in results.values()} == {bytes(6)}
    assert "ndarray" in report.call_args.args[0]
    assert warning in caplog.text
    assert ("ndarray" in caplog.text) == bool(warning)


class Copying:
    """An object whose state is a copy of its arrays."""

    def __init__(self) -> None:
        self.arrays = [np.ones(size, np.float32) for size in (4, 4, 20)]

    def state_dict(self) -> Any:
        return [array.copy() for array in self.arrays]

    def load_state_dict(self, state: Any) -> None:
        self.arrays = state


def test_tensors_travel_in_buckets_and_outlast_their_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    buckets = []
    transfer = Drift._transfer

    def transfer_or_die(drift: Drift, comparison: Any, source: str, *rest: Any) -> Any:
        if source == drift._workers.group.name:
            buckets.append(len(rest[0]))
            if len(buckets) == 2:
                raise OSError("killed")
        return transfer(drift, comparison, source, *rest)

    def script(name: str) -> bytes:
        owner = Copying()
        for _ in NumpyRun(Model(1), owner).steps(1):
            owner.arrays = [array + 1e-7 * "abc".index(name) for array in owner.arrays]
        return np.concatenate(owner.arrays).tobytes()

    monkeypatch.setattr("nodes.frameworks.loop.checks.drift.BUCKET_BYTES", 32)
    monkeypatch.setattr(Drift, "_transfer", transfer_or_die)
    results = three(tmp_path).run(script)
    assert results["b"].result() == results["c"].result()
    assert buckets == [2, 1, 2, 1]


def test_drift_within_rounding_does_not_fail_the_admission_check(tmp_path: Path) -> None:
    def script(name: str) -> None:
        model = Model(1)
        run = NumpyRun(model, microbatches=2)
        run._script.budget.spend("admission", -1000.0)
        for _ in run.epochs(2):
            for batch in run.steps([np.ones((2, 1), np.float32)]):
                for x in batch:
                    run.backward(0.0, x[0] + 1e9 * model.weights)
            model.weights += 1e-9 * (name == "a")

    for result in three(tmp_path).run(script).values():
        result.result()
