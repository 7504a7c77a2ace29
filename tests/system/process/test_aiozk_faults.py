"""The store's session tolerates the faults that plain aiozk does not."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from subprocess import run

import pytest

from tests.harness.faults.clients import SessionClient
from tests.harness.faults.scenarios import SCENARIOS, ScenarioContext, run_scenario
from tests.harness.process import ROOT, environment


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda one: one.__name__)
async def test_session_tolerates_the_fault(
    scenario: Callable[[ScenarioContext], Awaitable[None]], zookeeper: str, tmp_path: Path
) -> None:
    assert await run_scenario(scenario, zookeeper, SessionClient, tmp_path) is None


@pytest.mark.long
@pytest.mark.usefixtures("zookeeper")
def test_script_reports_results_for_both_clients(tmp_path: Path) -> None:
    path = f"{ROOT}:{ROOT / 'scripts'}"
    done = run(
        [sys.executable, "-m", "tests.harness.faults", "failed-transaction"],
        cwd=tmp_path,
        env=environment(PYTHONPATH=path),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    title, plain, ours = done.stdout.splitlines()
    assert title.startswith("failed-transaction: A transaction fails")
    assert plain.split(None, 2) == ["aiozk", "0.32.0", "the transaction failed silently"]
    assert ours.split(None, 1) == ["paramserver", "passed"]
