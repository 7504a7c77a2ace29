"""The scheduler service on virtual time: long polls, commits and its own stalls."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.base.timing import LONG_POLL_FRACTION
from paramserver.base.waiting import cancel_and_wait
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.cluster.map_view import MapView
from paramserver.config.spec.run import Phase, TableRunSpec
from paramserver.errors import Evicted, NotReady
from paramserver.rpc.inprocess import LoopbackChannel
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Request
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity
from paramserver.scheduler.messages import (
    Ack,
    AwaitDirective,
    AwaitSnapshot,
    AwaitStep,
    Leave,
    Report,
    RequestCheckpoint,
    SnapshotAt,
    StepLoss,
    StepPlan,
    StepProgress,
    WatchRun,
)
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from paramserver.scheduler.serving.long_poll import LongPolls
from paramserver.scheduler.serving.service import SchedulerService
from tests.harness.runs import A, B, plan_of, report, results_for, spec, start_run, waits_at
from tests.harness.virtual_time import VirtualLoop, elapse, takes, virtual_loop
from tests.harness.wire import in_virtual_time

ME = Identity("cluster", "scheduler", 1)
TIMEOUT = 10.0


def scheduler(run: TableRunSpec, successor: PeerId | None = None) -> SchedulerService:
    pool = ConnectionPool(TcpNetwork(ME, b"secret"))
    view = MapView()
    clock = virtual_loop().time
    replicated = ReplicatedRun(
        run, Position(1, ReplicaRole.PRIMARY, successor), clock(), lambda: None
    )
    return SchedulerService(replicated, pool, view, clock=clock)


async def stall_the_scheduler(caplog: pytest.LogCaptureFixture) -> None:
    loop = virtual_loop()
    service = scheduler(spec(timeout=TIMEOUT))
    run = service.run
    start_run(run, A, B)
    for who in (A, B):
        service.handle(report(who))
    watching = asyncio.create_task(service.monitor_workers())
    await elapse(6.0)
    loop.suspend(60.0)
    await elapse(0.5)
    assert set(run.workers.active) == {A, B}, "its own stall is not the workers' fault"
    service.handle(report(A, progress=StepProgress(1, 1, None)))
    service.handle(report(B, progress=StepProgress(1, 1, None)))
    assert run.statistics.longest_pause > 60.0, "the stall counts as a pause"
    await elapse(8.5)
    assert not run.workers.active, "real heartbeat timeouts still evict"
    watching.cancel()
    assert "stalled for" in caplog.text
    caplog.clear()
    run.phase = Phase.FINISHED
    loop.suspend(60.0)
    service._now()
    assert not caplog.text, "a finished run logs no stall"


def test_scheduler_stall_evicts_no_worker(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(stall_the_scheduler(caplog))


def channel_to(service: SchedulerService) -> LoopbackChannel:
    def answer(request: Request[Any]) -> Any:
        return service.handlers[type(request.message)](request)

    return LoopbackChannel(ME, answer, ReceiveBudget())


async def lose_a_worker_after_the_run(caplog: pytest.LogCaptureFixture) -> None:
    service = scheduler(spec(timeout=TIMEOUT))
    channel = channel_to(service)
    start_run(service.run, A, B)
    watching = asyncio.create_task(service.monitor_workers())
    await channel.request(report(A), timeout=TIMEOUT, attempt=1)
    await cancel_and_wait(watching)
    await elapse(60.0)
    await channel.close()
    assert A in service.run.workers.active
    assert not caplog.text, "a stopped service logs no stall"


def test_disconnect_after_the_service_stopped_is_ignored(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(lose_a_worker_after_the_run(caplog))


async def long_poll_for_work() -> None:
    service = scheduler(spec(timeout=TIMEOUT, examples=32, validation_examples=2000))
    channel = channel_to(service)

    def ask(who: PeerId, **done: Any) -> asyncio.Task[Any]:
        asked: Report = report(who, wants_work=True, **done)
        return asyncio.create_task(channel.request(asked, timeout=TIMEOUT, attempt=1))

    start_run(service.run, A, B)
    first = await ask(A)
    second = await ask(B)
    assert isinstance(first, StepPlan)
    assert isinstance(second, StepPlan)
    waiting = ask(A, **waits_at(first, 1, committed=2))
    await elapse(TIMEOUT / 5)
    assert not waiting.done(), "the others have yet to report the epoch"
    await elapse(TIMEOUT / 5)
    assert await waiting == Ack(), "the long poll timed out"
    assert not service.run.idle

    before = ask(A)
    waiting = ask(A)
    assert await before == Ack(), "a newer request replaces it"
    last = ask(B, **waits_at(second, 1, committed=2))
    assert (await last).step == (await waiting).step == 2, "both validate"

    waiting = ask(A, **results_for(await waiting))
    await elapse(0.1)
    await channel.request(Leave("run", *A), timeout=TIMEOUT, attempt=1)
    with pytest.raises(Evicted, match="graceful shutdown"):
        await waiting


def test_long_poll_returns_work_timeout_or_eviction() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(long_poll_for_work())


async def report_to_a_scheduler_without_its_successor() -> None:
    service = scheduler(spec(timeout=TIMEOUT), successor=B)
    pool = channel_to(service)
    for wants_work in (True, False):
        with pytest.raises(NotReady, match="backups of run run"):
            await pool.request(report(A, wants_work=wants_work), timeout=TIMEOUT, attempt=1)


def test_uncommitted_report_must_be_retried() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(report_to_a_scheduler_without_its_successor())


async def watch_during_replication() -> None:
    service = scheduler(spec(timeout=TIMEOUT), successor=B)
    replicated = service._replicated
    service.handle(report(A))
    watch = asyncio.create_task(channel_to(service).request(WatchRun("run", -1), timeout=TIMEOUT))
    await elapse(0.1)
    acknowledged = replicated.replica.next_batch(0.0)
    service.handle(report(B))
    replicated.replica.on_ack(acknowledged)
    service.apply_committed()
    assert (await watch).state["events"][-1]["message"] == "a joined"


def test_status_has_only_committed_events() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(watch_during_replication())


async def close_a_step_during_replication(query: Any, still_open: object) -> None:
    service = scheduler(spec(timeout=TIMEOUT), successor=B)
    run = service.run
    replica = service._replicated.replica
    start_run(run, A)
    step = run.request_snapshot(0)
    service.handle(report(A))
    acknowledged = replica.next_batch(0.0)
    asked = asyncio.create_task(channel_to(service).request(query, timeout=TIMEOUT))
    await elapse(LONG_POLL_FRACTION * TIMEOUT + 0.1)
    service.handle(report(A, **waits_at(plan_of(run, A), step - 1, committed=step)))
    assert run.step.number == step == 2
    replica.on_ack(acknowledged)
    service.apply_committed()
    assert await asked == still_open


@pytest.mark.parametrize(
    ("query", "still_open"),
    [
        (AwaitStep("run", 1), StepLoss(None, 0.0, stopping=False)),
        (AwaitSnapshot("run", 2), SnapshotAt(step=2, state=None)),
    ],
    ids=["loss", "snapshot"],
)
def test_driver_learns_of_no_step_that_a_failover_could_reopen(
    query: Any, still_open: object
) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(close_a_step_during_replication(query, still_open))


async def test_long_poll_ignores_results_of_earlier_commands() -> None:
    waiting = LongPolls[str]()
    asked = asyncio.create_task(
        waiting.poll(A, lambda told: None, lambda: None, timeout=5.0, command=7)
    )
    await asyncio.sleep(0)
    waiting.deliver(A, "may pull for the step before", 6)
    waiting.deliver(A, "may pull", 7)
    assert await asked == "may pull"


@in_virtual_time
async def test_driver_hears_of_progress_rarely_and_of_news_at_once() -> None:
    service = scheduler(spec(timeout=TIMEOUT, examples=10**6))
    run = service.run
    channel = channel_to(service)
    loop = virtual_loop()
    start_run(run, A)
    watching = asyncio.create_task(service.monitor_workers())

    def step() -> Report:
        return report(A, **waits_at(plan_of(run, A), run.step.number, run.step.number + 1))

    async def expect(event: Any, *, at: float, directive_at: float) -> None:
        loop.call_later(at, service.handle, event)
        with takes(at_least=directive_at - 0.01, less_than=directive_at + 0.01):
            await channel.request(AwaitDirective("run", run.revision), timeout=TIMEOUT)

    await channel.request(AwaitDirective("run", -1), timeout=TIMEOUT)
    await expect(step(), at=0.01, directive_at=0.1)
    await elapse(2.0)
    await expect(step(), at=0.1, directive_at=0.5)
    await expect(step(), at=0.3, directive_at=0.3)
    await expect(RequestCheckpoint("run"), at=0.1, directive_at=0.1)
    await expect(step(), at=0.1, directive_at=0.5)  # while the checkpoint is being written
    await expect(report(B), at=0.1, directive_at=0.1)
    await cancel_and_wait(watching)
    await channel.close()
