"""A graceful shutdown leaves a checkpoint, also if it coincides with a failover."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import NotReady
from paramserver.peer.requests import RequestRouter
from paramserver.rpc.requests import HandlerResult, Request
from paramserver.scheduler.messages import StopRun
from paramserver.shard.messages import PushSums
from tests.harness.simulation.arithmetic import counts
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.training import RunOutcome, SimulatedRun
from tests.system.simulation.test_slow_runs import SHARD, SIZE, WORKER, simulate_run

TABLE = TableSpec(
    size=SIZE,
    consistency="bsp",
    optimizer=Optimizer(learning_rate=1.0),
    min_slice_bytes=MIN_SLICE_BYTES,
)


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def terminate(cluster: Cluster, member: Member) -> asyncio.Task[None]:
    """Shut a member down as SIGTERM does."""

    async def run() -> None:
        await (await member.running()).drain()
        await member.leave()

    return cluster.fabric.loop.create_task(run(), context=member.process.context.copy())


async def after_early_push(cluster: Cluster, action: Callable[[], object]) -> None:
    """Call ``action`` just before a primary handles a push that asks for an early reply."""
    called = asyncio.Event()

    def on_request(request: object) -> None:
        is_due = isinstance(request, PushSums) and request.early and request.step >= 3
        if is_due and not called.is_set():
            called.set()
            action()

    cluster.fabric.request_hooks.append(on_request)
    await asyncio.wait_for(called.wait(), 10.0)


def assert_stopped_and_saved(outcome: RunOutcome) -> None:
    applied = counts(outcome.spec, outcome.weights)
    assert outcome.state["status"] == "stopped"
    assert (applied == applied[0]).all()
    assert applied[0].sum() >= 3 * outcome.spec.batch_size


def test_last_worker_stays_until_its_early_reply_is_committed(tmp_path: Path) -> None:
    """Nobody else could repeat the step that the failover undoes on some of the slices."""

    async def observe(
        cluster: Cluster, driver: SimulatedRun, training: asyncio.Task[RunOutcome]
    ) -> RunOutcome:
        worker, primary, backup = cluster.members
        leaving = []

        def stall_and_leave() -> None:
            cluster.fabric.silent.add((primary.name, backup.name))
            leaving.append(terminate(cluster, worker))

        await after_early_push(cluster, stall_and_leave)
        await asyncio.sleep(0.5)
        primary.crash(silently=False)
        await leaving[0]
        assert driver._driver is not None
        driver._driver.stop("the worker has left")
        return await training

    machines = [WORKER, SHARD, SHARD]
    assert_stopped_and_saved(simulate_run(tmp_path, observe, TABLE, work=0.01, machines=machines))


def test_last_replica_stops_the_run_although_its_scheduler_is_moving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dispatch = RequestRouter.dispatch
    rejections = [NotReady("the scheduler is starting")] * 2

    def reject_at_first(requests: RequestRouter, request: Request[object]) -> HandlerResult:
        if isinstance(request.message, StopRun) and rejections:
            raise rejections.pop()
        return dispatch(requests, request)

    async def observe(
        cluster: Cluster, _: SimulatedRun, training: asyncio.Task[RunOutcome]
    ) -> RunOutcome:
        await after_early_push(cluster, lambda: None)
        await terminate(cluster, cluster.members[1])
        return await training

    monkeypatch.setattr(RequestRouter, "dispatch", reject_at_first)
    machines = [WORKER, SHARD]
    assert_stopped_and_saved(simulate_run(tmp_path, observe, TABLE, work=0.01, machines=machines))
