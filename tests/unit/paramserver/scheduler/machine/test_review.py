"""Reviews of a run's speed: when it adapts its shares and microbatches, and when it gives a hint."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.base.identity import PeerId
from paramserver.monitor.events.progress import EventLines
from paramserver.scheduler.dispatch.microbatches import RESTART_SECONDS
from paramserver.scheduler.machine.explanation import HINT_SECONDS
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import Speed, StepProgress, TimeBreakdown
from paramserver.training.events import EventStream
from tests.harness.runs import apply_event, metrics_of, plan_of, report, spec, start_run, tick

BATCH = 1024


def speeds_of(*alone: float | Speed) -> dict[PeerId, Speed]:
    """Return the speeds of workers; a number is the seconds for a whole minibatch."""
    speeds = [one if isinstance(one, Speed) else Speed(one / BATCH) for one in alone]
    return {PeerId(f"w{index}", 1): speed for index, speed in enumerate(speeds)}


def started(workers: int, differ_in: str | None = None, **fields: Any) -> TableRun:
    """Start a run with the default microbatches; ``differ_in`` is a field of the workers' reports."""
    fields["min_in_use"] = workers
    run = TableRun(spec(microbatches=workers, batch_size=BATCH, examples=10**6, **fields), 0.0)
    for who in (everyone := speeds_of(*[1] * workers)):
        apply_event(run, report(who, **({differ_in: who.name} if differ_in else {})), 0.0)
    start_run(run, *everyone)
    return run


def train(run: TableRun, *alone: float | Speed, step: float, seconds: float) -> None:
    """Train on.

    Args:
        run: The run.
        alone: For each worker, the seconds in which it would compute a whole minibatch, or its speed.
        step: The seconds of a step.
        seconds: For how long to train.
    """
    speeds = speeds_of(*alone)
    now = run.time
    end = run.time + seconds
    while now < end:
        number = run.step.number
        now += step
        for who, plan in [(who, plan_of(run, who)) for who in speeds]:
            done = metrics_of(plan, number)
            results = {
                "microbatches": done,
                "progress": StepProgress(number + 1, number + 1, plan.revision),
                "seconds": TimeBreakdown(speeds[who].example * sum(x.examples for x in done)),
            }
            apply_event(run, report(who, speed=speeds[who], **(results if done else {})), now)
        tick(run, now)
        run.time = now


def shown(run: TableRun) -> list[str]:
    """Return the lines that the user has seen."""
    lines = list[str]()
    EventStream(EventLines(lines.append))(describe(run, run.time))
    return lines


def hints(*alone: float, step: float, seconds: float = 100.0, **fields: Any) -> list[str]:
    """Train with fixed microbatches, and return the hints."""
    run = started(len(alone), "host", **fields)
    train(run, *alone, step=step, seconds=seconds)
    assert run.step.microbatches == len(alone), "a hint changes nothing"
    return shown(run)


def shares(run: TableRun) -> list[int]:
    """Return each worker's number of microbatches in the last step that is assigned."""
    return [run.step.assignments[-1].share(who) for who in run.workers.active]


def shares_over(run: TableRun, steps: list[list[Speed]]) -> list[list[int]]:
    """Train a step of one second with each list of speeds, and return the shares after each."""
    history = []
    for speeds in steps:
        train(run, *speeds, step=1.0, seconds=1.0)
        history.append(shares(run))
    return history


def test_equal_workers_keep_equal_shares_after_slow_first_steps() -> None:
    usual = Speed(0.1 / BATCH, 0.01)
    cold = Speed(1.3 / BATCH, 0.2)
    steps = [[usual, cold, cold]] * 3 + [[usual] * 3] * 5  # two cold steps spoil three medians
    assert shares_over(started(3, "host", elastic_microbatches=True), steps) == [[1, 1, 1]] * 8


def test_small_delay_of_a_network_bound_step_must_last_longer() -> None:
    speeds = [Speed(seconds / BATCH, 0.25, 0.9) for seconds in (0.105, 0.246, 0.465)]  # as measured
    history = shares_over(started(3), [speeds] * 9)
    assert history[:7] == [[1, 1, 1]] * 7
    assert history[-1] == [2, 1, 0]


def test_equal_workers_keep_equal_shares_if_noise_hits_them_in_turn(
    rng: np.random.Generator,
) -> None:
    steps = []
    for step in range(18):
        speeds = [Speed(rng.uniform(1, 1.3) / BATCH, rng.uniform(0.01, 0.04)) for _ in range(3)]
        speeds[step % 3] = Speed(10 / BATCH, 0.01) if step % 2 else Speed(1 / BATCH, 1.0)
        steps.append(speeds)
    assert shares_over(started(3, "host", elastic_microbatches=True), steps) == [[1, 1, 1]] * 18


@pytest.mark.parametrize(
    ("slow", "steps"),
    [
        (Speed(2.5 / BATCH, 0.01), 5),
        (Speed(5 / BATCH, 0.01), 4),
        (Speed(1 / BATCH, 1.0), 4),
        (Speed(5 / BATCH, 0.01, warm=False), 9),
    ],
    ids=["slower", "much slower", "slow link", "never warm"],
)
def test_lastingly_slow_worker_loses_its_share(slow: Speed, steps: int) -> None:
    history = shares_over(started(2), [[Speed(1 / BATCH, 0.01), slow]] * 8)
    assert history == [[1, 1]] * (steps - 1) + [[2, 0]] * (9 - steps)


def test_one_slow_step_counts_once_however_long_it_takes() -> None:
    run = started(2)
    train(run, 1, 1, step=1, seconds=4)
    train(run, 1, 5, step=1, seconds=1)
    for now in range(6, 9):
        tick(run, now)
    assert [worker.planned_speed for worker in run.workers.active.values()] == [None, None]


@pytest.mark.parametrize(
    ("before", "after", "returns"),
    [(2.5, 1.9, False), (2.5, 1.02, True), (5, 1.4, True), (5, 3, False)],
)
def test_idle_worker_returns_at_once_if_a_calibration_finds_it_about_equal(
    before: float, after: float, returns: bool
) -> None:
    run = started(2)
    train(run, 1, before, step=1, seconds=8)
    apply_event(run, report(PeerId("w1", 1), speed=Speed(after / BATCH)), run.time)
    assert shares(run) == ([1, 1] if returns else [2, 0])


@pytest.mark.parametrize("differ_in", ["host", "kind"])
@pytest.mark.parametrize(
    ("alone", "expected"),
    [
        ((1, 2), [2, 1]),
        ((1, 1, 5), [1, 1, 0]),
        ((1, 50), [1, 0]),
        ((1, 1, 2), [2, 2, 1]),
        ((*[1] * 15, 1.3), [*[1] * 15, 0]),
    ],
)
def test_elastic_run_adapts_its_microbatches_to_unequal_workers_once(
    alone: tuple[float, ...], expected: list[int], differ_in: str
) -> None:
    run = started(len(alone), differ_in, elastic_microbatches=True)
    train(run, *alone, step=0.5, seconds=30)
    assert shares(run) == expected
    (line,) = shown(run)
    assert f"speeds: a step has {sum(expected)} microbatch" in line


@pytest.mark.parametrize(
    ("alone", "differ_in"),
    [((1, 2), None), ((1, 1.3), "host"), ((0.01, 0.02), "host")],
    ids=["equal devices on one host", "noise", "short steps"],
)
def test_elastic_run_keeps_its_microbatches(
    alone: tuple[float, ...], differ_in: str | None
) -> None:
    run = started(2, differ_in, elastic_microbatches=True)
    train(run, *alone, step=0.5, seconds=30)
    assert run.step.microbatches == 2


@pytest.mark.parametrize("alone", [4, 0.002])
def test_survivors_of_each_loss_get_one_microbatch_each(alone: float) -> None:
    run = started(8, "host", elastic_microbatches=True)
    for left in range(7, 0, -1):
        run.evict(PeerId(f"w{left}", 1), "gone", run.time)
        train(run, *[alone] * left, step=alone, seconds=2 * alone)
        assert shares(run) == [1] * left
    assert any("changes the rounding" in line for line in shown(run))


@pytest.mark.parametrize(("before", "after"), [(3, 2), (2, 2)])
def test_one_host_keeps_its_microbatches_while_a_worker_may_restart(
    before: int, after: int
) -> None:
    run = started(before, elastic_microbatches=True)
    run.evict(PeerId(f"w{before - 1}", 1), "gone", 0.0)
    survivors = [1] * (before - 1)
    train(run, *survivors, step=0.5, seconds=RESTART_SECONDS - 1)
    assert run.microbatches == before
    train(run, *survivors, step=0.5, seconds=3)
    assert run.microbatches == after


@pytest.mark.parametrize(("min_examples", "expected"), [(1, [2, 2, 1]), (BATCH // 4, [1, 1, 0])])
def test_balancing_leaves_each_microbatch_enough_examples(
    min_examples: int, expected: list[int]
) -> None:
    run = started(3, "host", elastic_microbatches=True, min_examples=min_examples, min_in_use=3)
    train(run, 1, 1, 2, step=0.5, seconds=10)
    assert shares(run) == expected


def test_microbatches_ignore_a_short_disturbance_and_follow_a_lasting_change_both_ways() -> None:
    run = started(2, "host", elastic_microbatches=True)
    for slowdown, seconds, expected in [(1, 50, 2), (2, 8, 2), (1, 8, 2), (2, 20, 3), (1, 20, 2)]:
        train(run, 1, slowdown, step=0.5, seconds=seconds)
        assert run.step.microbatches == expected
    assert shares(run) == [1, 1]


@pytest.mark.parametrize(
    ("alone", "step", "count", "gain"), [((1, 2), 1.0, 3, 1.5), ((1, 1, 5), 2 / 3, 2, 1.3)]
)
def test_unequal_workers_are_told_a_number_of_microbatches_once(
    alone: tuple[float, ...], step: float, count: int, gain: float
) -> None:
    (hint,) = hints(*alone, step=step, min_in_use=len(alone))
    assert hint.endswith(
        f"--microbatches {count}, it would reach an estimated {gain} times the examples/s"
    )


def test_noise_short_microbatches_and_first_steps_say_nothing_about_microbatches() -> None:
    assert not hints(1, 1.1, step=0.6, min_in_use=2)
    assert "microbatches" not in "".join(hints(0.01, 0.02, step=0.5, min_in_use=2))
    assert not hints(1, 2, step=1, seconds=HINT_SECONDS - 1)
