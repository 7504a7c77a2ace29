"""A search on a multi-node Ray cluster."""

from __future__ import annotations

import contextlib
from pathlib import Path

import psutil
import pytest

from tests.harness.managers.contract import CLEANUP_TIMEOUT, START_TIMEOUT, driver
from tests.harness.managers.ray import open_ray
from tests.harness.managers.sandbox import wait_for
from tests.harness.process import Running
from tests.harness.searches import check_finished, ended, training

pytestmark = [pytest.mark.integration, pytest.mark.serial, pytest.mark.timeout(900)]

GRID = (
    *("digits", "--epochs", "6", "--device", "numpy", "--output", "out"),
    *("--over", "train.learning_rate=0.1,0.03,0.01"),
    *("--over", "model.layers.0.units=16,32"),
    *("--over", "model.layers.0.activation=relu,tanh"),
)
SEARCH = ("paramserver", "search", "--json", "--on", "ray", "--peers", "1", "--parallel", "2")


@pytest.mark.long  # test_ray.py has a small search, and system/process/test_search.py a resume
def test_grid_with_a_killed_node_and_a_killed_search_has_each_point_once(tmp_path: Path) -> None:
    out = tmp_path / "out"
    with open_ray() as ray:

        def remaining() -> list[str]:
            return [*ray.sandbox.peers(), *ray.leftovers()]

        inside = {"cwd": tmp_path, "prefix": ray.sandbox.prefix, **ray.environment}
        with Running(*SEARCH, *GRID, **inside) as running:
            while "restarting it" not in running.stderr:  # a trial may end just before the kill
                running.wait_until(lambda: bool(training(out)), START_TIMEOUT)
                before = len(ended(out))
                with contextlib.suppress(KeyError, StopIteration, psutil.Error):
                    ray.kill_node(ray.sandbox.peers()["peer-0"])
                running.wait_until(
                    lambda n=before + 2: "restarting it" in running.stderr or len(ended(out)) >= n,
                    START_TIMEOUT,
                )
            running.wait_until(lambda: len(ended(out)) >= 4 and bool(training(out)), START_TIMEOUT)
            driver(running).kill()
            running.process.wait(CLEANUP_TIMEOUT)
        wait_for(lambda: not remaining(), remaining, CLEANUP_TIMEOUT)
        assert len(ended(out)) < 12

        with Running(*SEARCH, "--resume", "out", **inside) as running:
            code, result = running.finish(2 * START_TIMEOUT)
        assert code == 0, running.stderr
        wait_for(lambda: not remaining(), remaining, CLEANUP_TIMEOUT)
    assert [row["status"] for row in result["trials"]] == ["done"] * 12
    check_finished(out, result, 12)
