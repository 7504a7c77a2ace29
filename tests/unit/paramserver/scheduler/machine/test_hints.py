"""The hints about a run's speed: when they appear, and when they must not."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.config.spec.table import TableSpec
from paramserver.monitor.events.progress import EventLines
from paramserver.scheduler.machine.hints import MIN_SECONDS, MIN_STEPS
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.run import Run
from paramserver.scheduler.messages import Speed, StepProgress, TimeBreakdown
from paramserver.training.events import EventStream
from tests.harness.runs import apply_event, metrics_of, plan_of, report, spec, start_run, tick

BATCH = 1024


def hints(
    *alone: float, step: float, seconds: float = 100.0, pause: float = 0.0, **fields: Any
) -> list[str]:
    """Train with the default microbatches, and return the hints that the user sees.

    Args:
        alone: For each worker, the seconds in which it would compute a whole minibatch.
        step: The seconds of a step.
        seconds: For how long to train.
        pause: The extra seconds of the third step.
        fields: Changes to the run's spec.
    """
    speeds = {PeerId(name, 1): Speed(t / BATCH) for name, t in zip("abc", alone, strict=False)}
    sizes = {"microbatches": len(alone), "batch_size": BATCH, "examples": 10**6}
    run, now = Run(spec(**sizes, **fields), 0.0), 0.0
    start_run(run, *speeds)
    while now < seconds:
        number = run.step.number
        now += step + pause * (number == 2)
        for who, plan in [(who, plan_of(run, who)) for who in speeds]:
            done = metrics_of(plan, number)
            results = {
                "microbatches": done,
                "progress": StepProgress(number + 1, number + 1, plan.revision),
                "seconds": TimeBreakdown(speeds[who].example * sum(x.examples for x in done)),
            }
            apply_event(run, report(who, speed=speeds[who], **(results if done else {})), now)
        tick(run, now)
    assert run.step.microbatches == len(alone), "a hint changes nothing"
    lines = list[str]()
    EventStream(EventLines(lines.append))(describe(run, now))
    return lines


@pytest.mark.parametrize(
    ("alone", "count", "gain"), [((1, 2), 3, 33), ((1, 1, 5), 11, 32), ((1, 1, 50), 2, 25)]
)
def test_unequal_workers_are_told_a_number_of_microbatches_once(
    alone: tuple[float, ...], count: int, gain: int
) -> None:
    assert hints(*alone, step=0.7) == [
        f"the workers' speeds differ: train.microbatches = {count} would shorten a step by up to "
        f"{gain} %"
    ]


def test_noise_short_microbatches_and_first_steps_say_nothing_about_microbatches() -> None:
    assert not hints(1, 1.1, step=0.6, seconds=20)
    assert not hints(0.01, 0.02, step=0.5, seconds=20)
    assert not hints(1, 2, step=1, seconds=MIN_STEPS - 1)


def test_run_that_is_slower_than_one_host_says_so_once_with_both_figures() -> None:
    assert hints(1.05, 0.998, step=1.434) == [
        "the host of b would finish this run sooner alone: about 1,024 examples/s, against 714 "
        "with 2 workers"
    ]


@pytest.mark.parametrize(
    "run",
    [
        {"step": 0.55},
        {"step": 1.1},
        {"step": 3.0, "seconds": MIN_SECONDS - 5},
        {"step": 0.55, "pause": 80.0, "seconds": 200},
        {"step": 1.5, "table": TableSpec(size=10**8, consistency="bsp", microbatches=2)},
    ],
    ids=["healthy", "about equal", "short", "paused once", "costly update"],
)
def test_run_is_not_compared_with_one_host_without_clear_evidence(run: dict[str, Any]) -> None:
    assert not hints(1, 1, **run)
