"""The comparison of the workers' answers to the known-answer test."""

from __future__ import annotations

import contextlib
import math

import pytest

from paramserver.base.identity import PeerId
from paramserver.errors import Banned
from paramserver.scheduler.machine.events import Tick
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import Heartbeat, KnownAnswer
from tests.harness.runs import apply_event, report, spec


def run_with(*norms: float, workers: int) -> TableRun:
    """Return a run that expects ``workers``, and that one has joined for each of ``norms``."""
    run = TableRun(spec(workers=workers, min_workers=workers), 0.0)
    for index, norm in enumerate(norms):
        join(run, PeerId(f"w{index}", 1), norm)
    return run


def join(run: TableRun, peer: PeerId, norm: float) -> None:
    with contextlib.suppress(Banned):
        apply_event(run, report(peer, wants_work=True, known_answer=KnownAnswer.of(norm)), 0.0)


def tick_after_timeout(run: TableRun) -> None:
    for peer in run.workers.active:
        apply_event(run, Heartbeat("run", *peer), run.spec.timeout)
    apply_event(run, Tick(), run.spec.timeout)


def banned(run: TableRun) -> set[str]:
    return {peer.name for peer in run.workers.banned}


@pytest.mark.parametrize(
    ("norms", "workers", "starts"),
    [([1], 1, True), ([1], 2, False), ([1, 1], 4, True), ([1, 1e3], 3, False)],
)
def test_work_begins_when_two_agree_or_no_other_is_expected(
    norms: list[float], workers: int, starts: bool
) -> None:
    run = run_with(*norms, workers=workers)
    assert (run.initializer is not None, run.finished) == (starts, False)


def test_the_wait_for_a_second_answer_is_bounded() -> None:
    run = run_with(1, workers=2)
    tick_after_timeout(run)
    assert run.initializer is not None


@pytest.mark.parametrize(
    ("norms", "losers"),
    [
        ([1e3, 1, 1], {"w0"}),
        ([1, 1, 1e3], {"w2"}),
        ([1e3, 1e6, 1, 1], {"w0", "w1"}),
        ([math.nan, 1], {"w0"}),
        ([math.nan, math.nan], set()),
    ],
)
def test_the_outvoted_are_banned(norms: list[float], losers: set[str]) -> None:
    run = run_with(*norms, workers=len(norms))
    assert (banned(run), run.finished) == (losers, False)
    assert run.initializer in run.workers.active


@pytest.mark.parametrize(
    ("norms", "workers"), [([1, 1e3], 2), ([1, 1e3], 3), ([1, 1, 1e3, 1e3], 4)]
)
def test_a_tie_fails_the_run(norms: list[float], workers: int) -> None:
    run = run_with(*norms, workers=workers)
    tick_after_timeout(run)
    assert (run.cause, banned(run)) == ("FaultyDevice", set())
    assert all(f"w{index} got" in str(run.error) for index in range(len(norms)))


def test_a_worker_that_returns_with_another_answer_causes_no_tie() -> None:
    run = run_with(1, 1, workers=2)
    join(run, PeerId("w1", 2), 1e3)
    assert (banned(run), run.finished) == ({"w1"}, False)
