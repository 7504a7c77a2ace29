"""All workers return by themselves once their machines are no longer starved. Time is virtual."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from nodes.frameworks.member.member import ScriptMember
from paramserver.config.spec.table import Consistency
from paramserver.errors import TryAgain
from tests.harness.simulation.arithmetic import ArithmeticBackend
from tests.harness.simulation.lab import BOTH, RUN, TABLE, Lab, simulate
from tests.harness.simulation.overload import starve
from tests.harness.simulation.runner import simulate_scenario
from tests.harness.simulation.scripts.run import ScriptRun
from tests.harness.simulation.scripts.scenario import SHARD, WORKER, ScriptScenario
from tests.harness.simulation.scripts.script import State

RETURN_TIMEOUT = 45.0


@pytest.mark.parametrize(
    ("hosts", "unaffected", "pause", "consistency"),
    [
        (4, 1, 20.0, "bsp"),
        pytest.param(4, 0, 3.0, "bsp", marks=pytest.mark.long),
        pytest.param(5, 0, 12.0, "ssp", marks=pytest.mark.long),
        pytest.param(32, 2, 12.0, "bsp", marks=pytest.mark.long),
    ],
)
def test_workers_of_a_table_run_return(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    hosts: int,
    unaffected: int,
    pause: float,
    consistency: Consistency,
) -> None:
    microbatches = hosts if consistency == "bsp" else 1
    table = TABLE.model_copy(update={"consistency": consistency, "microbatches": microbatches})
    spec = RUN.model_copy(update={"table": table, "epochs": 100_000, "batch_size": 32})

    async def scenario(lab: Lab) -> None:
        await lab.start()
        training = await lab.train(spec, tmp_path)
        await asyncio.sleep(5.0)
        await starve(lab.loop, [lab.cluster.host, *lab.members][unaffected:], pause, 150.0)
        await asyncio.sleep(RETURN_TIMEOUT)
        assert not training.done(), training.exception()
        steps = lab.run.statistics.steps
        await asyncio.sleep(5.0)
        assert len(lab.run.workers.eligible()) == hosts
        assert lab.run.statistics.steps > steps
        assert not [record for record in caplog.records if record.exc_info]

    simulate([BOTH] * hosts, scenario)


def test_worker_returns_after_its_first_download_has_stalled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [TryAgain("no data from the driver")] * 2
    original = ArithmeticBackend.build

    def build(*arguments: Any) -> object:
        if errors:
            raise errors.pop()
        return original(*arguments)

    async def scenario(lab: Lab) -> None:
        await lab.start()
        await lab.train(RUN.model_copy(update={"min_workers": 3}), tmp_path)
        await asyncio.sleep(15.0)
        assert not errors
        assert len(lab.run.workers.active) == 3

    monkeypatch.setattr(ArithmeticBackend, "build", build)
    simulate([BOTH] * 3, scenario)


@pytest.mark.parametrize(
    ("unaffected", "pause"),
    [
        (3, 4.0),
        pytest.param(1, 4.0, marks=pytest.mark.long),
        pytest.param(0, 2.0, marks=pytest.mark.long),
    ],
)
def test_workers_of_a_script_return(
    monkeypatch: pytest.MonkeyPatch, unaffected: int, pause: float
) -> None:
    sizes = []

    async def before_collective(run: ScriptRun, replica: ScriptMember, state: State) -> str:
        if state.step == 2 and not run.faults:
            run.disturb(starve(run.loop, [run.cluster.host, *run.peers][unaffected:], pause, 70.0))
        sizes.append(len(replica.members))
        if len(replica.members) < 3:
            await asyncio.sleep(1.0)  # so that the script outlasts the overload
        return f"step {state.step}"

    monkeypatch.setattr(ScriptRun, "before_collective", before_collective)
    scenario = ScriptScenario(
        (SHARD, WORKER) * 3,
        steps=80,
        work=0.2,
        min_workers=3,
        microbatches=3,
        hosts=tuple("aabbcc"),
        limits=(),
    )
    result = simulate_scenario(scenario, 0)
    assert result.failure is None, result.failure
    assert sizes[-1] == 3
    assert "failed sessions" not in result.events
