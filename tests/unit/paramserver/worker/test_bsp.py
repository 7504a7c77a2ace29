"""A worker's BSP loop against the scheduler, in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from paramserver.base.spans import Span
from paramserver.scheduler.messages import StopRun
from tests.harness.paced_run import PacedRun
from tests.harness.runs import spec


def test_last_step_of_an_epoch_has_fewer_local_steps() -> None:
    paced = PacedRun.play(spec(local_steps=5, microbatches=2, test_examples=0), [0.001])
    assert paced.devices[0].batches == [[8] * 5, [8] * 5, [5, 5], [5, 5]] * 2


def test_each_step_takes_one_push_of_the_fewest_subtrees() -> None:
    paced = PacedRun.play(spec(microbatches=6, examples=96, test_examples=0), [0.01, 0.01])
    assert len(paced.shards.ends) == 12
    for step in range(12):
        subtrees = [push.subtrees for push in paced.shards.pushes if push.step == step]
        assert len(subtrees) == 2
        assert [Span(0, 2), Span(2, 3)] in subtrees
        assert [Span(3, 4), Span(4, 6)] in subtrees
    assert paced.run.statistics.last_epoch.examples == 96


def test_reply_is_early_unless_no_further_step_is_assigned() -> None:
    pushes = PacedRun.play(spec(examples=1600, test_examples=0), [0.001]).shards.pushes
    assert not pushes[-1].early
    assert all(push.early for push in pushes[100:-1]), "the scheduler stays ahead"


@pytest.mark.parametrize(
    ("step_seconds", "stop_at", "limit"), [(0.004, 2.0, 0.7), (1.0, 20.5, 3.0)]
)
def test_stop_waits_for_few_steps(step_seconds: float, stop_at: float, limit: float) -> None:
    async def stop(paced: PacedRun) -> None:
        await asyncio.sleep(stop_at)
        paced.service.handle(StopRun("run", "Ctrl-C"))

    paced = PacedRun.play(spec(examples=32000, microbatches=1), [step_seconds / 16], stop)
    assert paced.run.status == "stopped"
    assert paced.run.step.number == len(paced.shards.ends)
    assert stop_at < paced.shards.ends[-1] < stop_at + limit


def test_workers_recompute_a_step_that_a_failover_has_undone() -> None:
    async def fail_over(paced: PacedRun) -> None:
        paced.shards.undo = 10

    paced = PacedRun.play(spec(test_examples=0), [0.01, 0.01], fail_over)
    steps = Counter(push.step for push in paced.shards.pushes)
    assert {step: count for step, count in steps.items() if count != 2} == {10: 4, 11: 4}
    assert paced.run.statistics.last_epoch.examples == 100, "its metrics count once"


def test_newcomer_waits_while_the_others_recompute_an_undone_step() -> None:
    def pushes(undo: int | None) -> Counter[int]:
        async def join(paced: PacedRun) -> None:
            paced.shards.undo = undo
            await asyncio.sleep(2.0)
            paced.add_worker(0.01)

        paced = PacedRun.play(spec(microbatches=2, examples=480, test_examples=0), [0.01], join)
        return Counter(push.step for push in paced.shards.pushes)

    joined = min(step for step, count in pushes(None).items() if count == 2)
    steps = pushes(undo=joined - 1)
    assert (steps[joined - 1], steps[joined]) == (2, 4), "each push is repeated once"


def test_speed_stays_current_if_a_step_covers_more_than_an_epoch() -> None:
    async def slow_down(paced: PacedRun) -> None:
        await asyncio.sleep(1.5)
        paced.devices[0].seconds = 0.02

    run_spec = spec(local_steps=10, epochs=6, test_examples=0)
    (worker,) = PacedRun.play(run_spec, [0.01], slow_down).run.workers.active.values()
    assert worker.speed is not None
    assert worker.speed.example == pytest.approx(0.02)


def test_worker_that_joins_shortens_the_step() -> None:
    async def join(paced: PacedRun) -> None:
        await asyncio.sleep(2.0)
        paced.add_worker(0.01)

    run_spec = spec(microbatches=1, elastic_microbatches=True, examples=480, test_examples=0)
    paced = PacedRun.play(run_spec, [0.01], join)
    ends = paced.shards.ends
    assert (ends[1] - ends[0], ends[-1] - ends[-2]) == pytest.approx((0.16, 0.08))
    assert paced.run.statistics.last_epoch.examples == 480
