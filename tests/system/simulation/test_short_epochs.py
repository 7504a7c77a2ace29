"""Epochs that are much shorter than a report interval lose no event, checkpoint or best model."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.checkpoint import BEST_FILE, Checkpoint, Checkpointer
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.scheduler import RunDocument
from paramserver.scheduler.messages import RequestCheckpoint, SetLearningRate, StopRun, WatchRun
from paramserver.training.driver.best_model import PINNED_PREFIX, read_validation
from paramserver.training.task import StepResult
from paramserver.worker.compute_thread import ComputeThread
from tests.harness.simulation.arithmetic import Arithmetic
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.training import RunOutcome, SimulatedRun
from tests.system.simulation.test_slow_runs import simulate_run

TABLE = TableSpec(size=64, consistency="bsp", optimizer=Optimizer(name="sgd", learning_rate=1.0))


async def events_of(_: Cluster, run: SimulatedRun, training: asyncio.Task[RunOutcome]) -> list[Any]:
    await training
    return [*run.events.values()]


def test_driver_receives_the_end_of_every_epoch(tmp_path: Path) -> None:
    events = simulate_run(tmp_path, events_of, TABLE, work=1e-5, epochs=400, batch_size=64)
    assert [event["epoch"] for event in events if event["kind"] == "epoch"] == [*range(1, 401)]


def test_checkpoints_have_their_best_model_while_every_epoch_improves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    losses = iter(range(1000, 0, -1))
    save = Checkpointer.save
    saved = list[tuple[object, object]]()

    async def observed(*arguments: Any, **options: Any) -> Checkpoint:
        checkpoint = await save(*arguments, **options)
        included = read_validation(checkpoint.directory / BEST_FILE)
        saved.append((checkpoint.run["early_stopping"]["best"], included))
        return checkpoint

    monkeypatch.setattr(Checkpointer, "save", observed)
    monkeypatch.setattr(Arithmetic, "evaluate", lambda *_: StepResult(16, {"loss": next(losses)}))
    monkeypatch.setattr("tests.system.simulation.test_slow_runs.CHECKPOINT_INTERVAL", 0.01)
    settings: dict[str, Any] = {"epochs": 60, "batch_size": 64, "validation_examples": 16}
    events = simulate_run(tmp_path, events_of, TABLE, work=1e-4, **settings)
    assert len(saved) >= 4
    assert all(named == included for named, included in saved)
    assert not any(event["error"] for event in events if event["kind"] == "checkpoint")
    assert not [*tmp_path.glob(f"{PINNED_PREFIX}*")]
    ends = [event["elapsed"] for event in events if event["kind"] == "epoch"]
    assert ends[-1] - ends[0] < 60 * 0.05, "an epoch does not wait for the driver's next poll"


def test_checkpoint_new_rate_and_stop_take_effect_within_a_second(tmp_path: Path) -> None:
    async def operate(cluster: Cluster, run: SimulatedRun, _: asyncio.Task[RunOutcome]) -> None:
        peer = await cluster.host.running()

        async def state_after(request: Any) -> RunDocument:
            sending = peer.pool.request(peer.runs.address("r"), request, timeout=1.0)
            await asyncio.create_task(sending, context=cluster.host.process.context.copy())
            await asyncio.sleep(1.0)
            assert run.state is not None
            return run.state

        await asyncio.sleep(3.0)
        assert (await state_after(RequestCheckpoint("r")))["checkpoint"]["number"] == 1
        assert (await state_after(SetLearningRate("r", 0.5)))["learning_rate"] == 0.5
        assert (await state_after(StopRun("r", "SIGTERM")))["status"] == "stopped"

    table = TABLE.model_copy(update={"optimizer": Optimizer(name="adam", learning_rate=0.1)})
    simulate_run(tmp_path, operate, table, work=0.02)


def test_stop_does_not_wait_for_the_next_directive(tmp_path: Path) -> None:
    async def stop(cluster: Cluster, run: SimulatedRun, _: asyncio.Task[RunOutcome]) -> None:
        await asyncio.sleep(3.0)
        earlier = run.state
        while run.state is earlier:
            await asyncio.sleep(0.01)
        assert run._driver is not None
        cluster.host.process.context.run(run._driver.stop, "SIGTERM")
        await asyncio.sleep(0.1)
        peer = await cluster.host.running()
        asking = peer.pool.request(peer.runs.address("r"), WatchRun("r", -1), timeout=1.0)
        status = await asyncio.create_task(asking, context=cluster.host.process.context.copy())
        assert status.state["stopped_because"] == "SIGTERM"

    simulate_run(tmp_path, stop, TABLE, work=0.02)


def test_lone_worker_validates_in_one_task_with_the_metrics_of_several_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # In order and in float64, only the first of these is lost to rounding.
    losses = np.array([1, 2**60, -(2**60), 2**24, 1, 2], np.float32)
    check = Arithmetic.evaluate
    evaluate = ComputeThread._evaluate
    tasks = list[int]()

    def of_range(task: Arithmetic, weights: Any, start: int, stop: int, split: Any) -> StepResult:
        check(task, weights, start, stop, split)
        return StepResult(stop - start, {"loss": losses[start // 1000]})

    def counted(thread: ComputeThread, weights: Any, span: Any, split: Any) -> StepResult:
        tasks.append(len(span))
        return evaluate(thread, weights, span, split)

    monkeypatch.setattr(Arithmetic, "evaluate", of_range)
    monkeypatch.setattr(ComputeThread, "_evaluate", counted)
    settings: dict[str, Any] = {"epochs": 9, "batch_size": 64, "validation_examples": 5500}
    results = []
    for peers, largest in ((1, 5500), (2, 1000)):
        tasks.clear()
        (output := tmp_path / str(peers)).mkdir()
        machines = [(True, True)] * peers
        events = simulate_run(output, events_of, TABLE, work=1e-4, machines=machines, **settings)
        results += [event["metrics"]["loss"] for event in events if event["kind"] == "validation"]
        assert max(tasks[-6:]) == largest  # the second worker may miss the first validation
    assert results == [(2**24 + 3) / 5500] * 18
