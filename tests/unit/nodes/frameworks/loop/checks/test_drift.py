"""Workers whose state differs are made equal if rounding explains that, and refused otherwise."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest import mock

import ml_dtypes
import numpy as np
import pytest

from nodes.errors import FaultyWorker, NotAdmitted
from nodes.frameworks.group import LocalGroup
from nodes.frameworks.loop.checks.distance import distance_from
from nodes.frameworks.loop.checks.drift import Drift, is_due
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.state import NUMPY
from paramserver.errors import UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.script_threads import Threads

Change = Callable[[str, NumpyRun, Any], object]
UNCHANGED = np.ones(3, np.float16).tobytes()


def train(threads: Threads, change: Change, **kinds: str) -> dict[str, Future[Any]]:
    """Take 6 steps, after each of which ``change`` gets a registered array. Return its bytes."""

    def script(name: str) -> bytes:
        run = NumpyRun(Model(1), extra := np.ones(3, np.float16))
        run._script.kind = kinds.get(name, "cpu")
        for batch in run.steps([np.ones((2, 1), np.float32)] * 6):
            for x in batch:
                run.backward(0.0, x[0])
            change(name, run, extra)
        return extra.tobytes()

    return threads.run(script)


def three(directory: Path) -> Threads:
    return Threads(directory, b=("prepare", 1), c=("prepare", 1))


def in_c_at(step: int, value: float = 2.0) -> Change:
    return lambda name, run, extra: (name, run.step) == ("c", step) and extra.fill(value)


def test_checks_become_rarer() -> None:
    assert list(filter(is_due, range(1, 201))) == [1, 2, 4, 8, 16, 32, 64, 100, 200]


@pytest.mark.parametrize("faulty", ["a", "c"])
@pytest.mark.parametrize("kinds", ["xxx", "xyy", "xyz"])
@pytest.mark.parametrize("value", [2.0, np.nan])
def test_a_majority_turns_a_faulty_worker_away(
    faulty: str, kinds: str, value: float, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def change(name: str, run: NumpyRun, extra: Any) -> None:
        bool(run.is_main)
        if run.step == 5:  # each kind of device rounds in its own way
            extra[0] += 0.01 * "xyz".index(run._script.kind)
            extra[1] = value if name == faulty else 1

    results = train(three(tmp_path), change, **dict(zip("abc", kinds, strict=True)))
    assert isinstance(results.pop(faulty).exception(), FaultyWorker)
    (final,) = {one.result() for one in results.values()}
    assert np.frombuffer(final, np.float16)[1] == 1
    assert f"{faulty} differs from the other workers in ndarray" in caplog.text
    assert "steps 4 to 5 may have been wrong" in caplog.text


@pytest.mark.parametrize("kind", ["cpu", "gpu"])
def test_without_a_majority_workers_that_joined_together_fail(kind: str, tmp_path: Path) -> None:
    for result in train(Threads(tmp_path, c=("prepare", 1)), in_c_at(5), a=kind).values():
        assert "a and c differ in ndarray after 6 steps" in str(result.exception())
        assert not isinstance(result.exception(), NotAdmitted)


def test_no_majority_undoes_the_code_of_the_main_worker(tmp_path: Path) -> None:
    def load_best(name: str, run: NumpyRun, extra: Any) -> None:
        if run.step == 5 and run.is_main:
            extra += 1

    for result in train(three(tmp_path), load_best).values():
        assert type(result.exception()) is UserError


@pytest.mark.parametrize("is_flip", [False, True])
def test_newcomers_outvote_an_older_worker_only_for_one_element(
    is_flip: bool, tmp_path: Path
) -> None:
    def change(name: str, run: NumpyRun, extra: Any) -> None:
        if (name, run.step) == ("a", 3):
            extra[: 1 if is_flip else None] = 2

    results = train(Threads(tmp_path, b=("step", 2), c=("step", 2)), change)
    turned_away = [name for name, one in results.items() if one.exception()]
    assert turned_away == (["a"] if is_flip else ["b", "c"])


@pytest.mark.parametrize(("step", "warns"), [(2, False), (5, True)])
def test_a_late_worker_that_differs_leaves_and_the_run_goes_on(
    step: int, warns: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    results = train(Threads(tmp_path, c=("step", 2)), in_c_at(step))
    assert isinstance(results["c"].exception(), NotAdmitted)
    assert results["a"].result() == UNCHANGED
    assert ("may have been wrong" in caplog.text) == warns


def test_different_kinds_get_the_same_bits(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change(name: str, run: NumpyRun, extra: Any) -> None:
        extra[:] = -0.0, np.nan, run.step
        if name == "a":
            extra[:] = 0.0, np.nan, run.step * 1.001

    monkeypatch.setattr("nodes.frameworks.loop.workers.PIECE_BYTES", 50)
    results = train(three(tmp_path), change, a="gpu")
    expected = np.array([-0.0, np.nan, 5], np.float16).tobytes()
    assert {one.result() for one in results.values()} == {expected}
    assert caplog.text.count("round differently") == 3


def test_checks_keep_to_their_share_of_the_time(tmp_path: Path) -> None:
    def change(name: str, run: NumpyRun, extra: Any) -> None:
        run._script.drift._budget.spend(1000.0 * (name == "c"))
        in_c_at(1)(name, run, extra)

    with pytest.raises(UserError, match="after 6 steps"):
        train(Threads(tmp_path, c=("prepare", 1)), change)["a"].result()


@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16, np.int8, np.complex64])
def test_unrelated_tensors_are_far_apart(dtype: Any, rng: np.random.Generator) -> None:
    own, other = (20 * rng.standard_normal((2, 1000))).astype(dtype)
    assert distance_from(own, NUMPY.to_bytes(other), NUMPY).relative == pytest.approx(1.4, abs=0.15)
    assert distance_from(own, NUMPY.to_bytes(own), NUMPY).relative == 0


@pytest.mark.parametrize(
    ("settings", "value", "warning"),
    [({}, 1.001, "differed by 0.098 %"), ({"warn_only": ["drift"]}, 2.0, "because of --warn-only")],
)
def test_the_result_says_that_equal_devices_were_resynchronized(
    settings: Any, value: float, warning: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def change(name: str, run: NumpyRun, extra: Any) -> None:
        if (name, run.step) == ("a", 3):  # the oldest worker, which the others outvote
            extra.fill(value)

    report = mock.Mock()
    with mock.patch.multiple(LocalGroup, settings=ScriptConfig(**settings), report_inexact=report):
        results = train(three(tmp_path), change)
    assert {one.result() for one in results.values()} == {UNCHANGED}
    assert "ndarray" in report.call_args.args[0]
    assert warning in caplog.text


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

    def transfer_or_die(drift: Drift, source: str, *rest: Any) -> Any:
        if source == drift._workers.group.name:
            buckets.append(len(rest[0]))
            if len(buckets) == 2:
                raise OSError("killed")
        return transfer(drift, source, *rest)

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
