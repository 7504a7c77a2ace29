"""Workers whose state differs are refused if they are alike, and made equal if they are not."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.errors import NotAdmitted
from nodes.frameworks.loop.drift import is_due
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


def in_c_at(step: int) -> Change:
    return lambda name, run, extra: (name, run.step) == ("c", step) and extra.fill(1)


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
        if name == "a":
            extra[:] = -0.0, np.nan, run.step

    monkeypatch.setattr("nodes.frameworks.loop.workers.PIECE_BYTES", 50)
    results = train(three(tmp_path), change, a="gpu")
    expected = np.array([-0.0, np.nan, 5], np.float16).tobytes()
    assert {one.result() for one in results.values()} == {expected}
    assert caplog.text.count("round differently") == 3


def test_a_new_worker_may_have_the_values_of_another_kind(tmp_path: Path) -> None:
    results = train(three(tmp_path), in_c_at(0), a="gpu")
    assert {one.result() for one in results.values()} == {bytes(6)}


def test_checks_keep_to_their_share_of_the_time(tmp_path: Path) -> None:
    def change(name: str, run: NumpyRun, extra: Any) -> None:
        run._script.budget.spend("drift", 1000.0 * (name == "b"))
        in_c_at(1)(name, run, extra)

    with pytest.raises(UserError, match="after 6 steps"):
        train(three(tmp_path), change)["a"].result()
