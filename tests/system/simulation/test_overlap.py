"""SSP and ASP workers push while they compute, in virtual time, and say where the time went."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from paramserver.base.identity import Consistency
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.scheduler.run_document import RunDocument
from paramserver.worker.compute_thread import ComputeThread
from paramserver_kernels.engine.magnitude import is_finite
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.training import RunOutcome
from tests.system.simulation.test_slow_runs import SHARD, SIZE, WORKER, simulate_run

Train = Callable[..., RunDocument]


@pytest.fixture
def train(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Train:
    """Train with one worker; a minibatch takes ``compute`` seconds, a push or pull ``transfer``."""
    caplog.set_level(logging.CRITICAL)
    monkeypatch.setattr("tests.system.simulation.test_slow_runs.CHECKPOINT_INTERVAL", 1e6)

    async def finish(_: object, __: object, training: asyncio.Task[RunOutcome]) -> RunOutcome:
        return await training

    def run(
        consistency: Consistency, compute: float, transfer: float, **spec: object
    ) -> RunDocument:
        async def take_time(_: object, function: Callable[..., object], *args: object) -> object:
            result = function(*args)
            if function is not is_finite:  # the check of an update is no minibatch
                await asyncio.sleep(compute)
            return result

        monkeypatch.setattr(ComputeThread, "run", take_time)
        table = TableSpec(
            size=SIZE, consistency=consistency, optimizer=Optimizer(learning_rate=1.0)
        )
        outcome = simulate_run(
            tmp_path,
            finish,
            table,
            work=0.001,
            epochs=6,
            bandwidth=SIZE * 4 / transfer,
            machines=[SHARD, WORKER],
            **spec,
        )
        check_final_state(outcome, fault_free=True)
        assert outcome.state["repeated_examples"] == 0
        return outcome.state

    return run


def per_step(state: RunDocument) -> dict[str, float]:
    parts = {"step": state["seconds"], **state["time_breakdown"]["total"]}
    return {name: seconds / state["steps"] for name, seconds in parts.items()}


@pytest.mark.parametrize("consistency", ["ssp", "asp"])
@pytest.mark.parametrize("batch_size", [2, 8], ids=["long assignments", "assignments of one push"])
def test_transfers_are_hidden_behind_compute(
    train: Train, consistency: Consistency, batch_size: int
) -> None:
    state = train(consistency, 0.2, 0.08, batch_size=batch_size, staleness=1)
    expected = {"step": 0.2, "compute": 0.2, "network": 0.0, "waiting": 0.0}
    assert per_step(state) == pytest.approx(expected, abs=0.01)
    assert state["staleness"]["mean"] <= 1, "the weights lack only the previous push"


def test_compute_is_hidden_behind_transfers(train: Train) -> None:
    """A push, the pull that includes it and the compute on those weights take two steps."""
    state = train("asp", 0.4, 1.0)
    expected = {"step": 1.2, "compute": 0.4, "network": 0.8, "waiting": 0.0}
    assert per_step(state) == pytest.approx(expected, abs=0.05)
    assert state["staleness"]["mean"] <= 1


def test_no_overlap_if_weights_must_include_the_last_push(train: Train) -> None:
    state = train("ssp", 1.0, 0.4, staleness=0)
    expected = {"step": 1.8, "compute": 1.0, "network": 0.8, "waiting": 0.0}
    assert per_step(state) == pytest.approx(expected, abs=0.03)
    assert state["staleness"]["mean"] == 0


def test_time_of_a_bsp_worker_without_work_counts_as_waiting(tmp_path: Path) -> None:
    async def finish(_: object, __: object, training: asyncio.Task[RunOutcome]) -> RunOutcome:
        return await training

    table = TableSpec(
        size=SIZE, consistency="bsp", microbatches=1, optimizer=Optimizer(learning_rate=1.0)
    )
    machines = [SHARD, WORKER, WORKER]
    state = simulate_run(tmp_path, finish, table, epochs=20, machines=machines).state
    total = state["time_breakdown"]["total"]
    assert total["compute"] == pytest.approx(state["seconds"], rel=0.15)
    assert total["waiting"] == pytest.approx(state["seconds"], rel=0.15)
