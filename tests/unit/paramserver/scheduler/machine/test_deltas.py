"""The lengths of deltas, in runs whose workers take given times on a virtual clock."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import EarlyStoppingSpec
from paramserver.config.spec.table import Optimizer
from paramserver.scheduler.machine.events import Event
from paramserver.scheduler.machine.instructions import Assign
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.assignment import reassign
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import BestModelSaved, TimeBreakdown, TrainRange, Work
from tests.harness.runs import A, B, apply_event, report, request_work, results_for, spec, start_run

BATCH = 16
VALIDATED = {"epoch": 50, "epochs": 40, "validation_examples": 30}


def new_run(epoch: int = 100_000, consistency: str = "asp", **settings: Any) -> TableRun:
    """Return a run with ``epoch`` minibatches in an epoch, by default with automatic local steps."""
    defaults = {"local_steps": 10, "auto_local_steps": True, "epochs": 1, "test_examples": 0}
    settings = {**defaults, "local_optimizer": Optimizer(), "examples": epoch * BATCH, **settings}
    return TableRun(spec(consistency, microbatches=1, progress_timeout=1e9, **settings), 0.0)


@dataclass
class Workers:
    """Trains a run to its end. A step of worker i takes ``steps[i]`` seconds, and a validation none."""

    run: TableRun
    steps: Sequence[float]
    exchange: Callable[[float], float] = lambda now: 1.0
    slowdown: Callable[[int, float], float] = lambda index, now: 1.0
    lengths: dict[int, list[int]] = field(default_factory=dict)
    now: float = 0.0
    _due: list[tuple[float, int, float, Work]] = field(default_factory=list)

    def train(self) -> Workers:
        peers = [PeerId(str(index), 1) for index in range(len(self.steps))]
        start_run(self.run, *peers)
        for peer in peers:
            self.lengths[int(peer.name)] = []
            self._apply(report(peer, wants_work=True, host=peer.name))
            self.run.workers.active[peer].host = peer.name
        while not self.run.finished:
            self.now, index, compute, work = heapq.heappop(self._due)
            fields = {"seconds": TimeBreakdown(compute), **results_for(work)}
            self._apply(report(peers[index], wants_work=True, **fields))
            if (best := self.run.evaluations.pending_best) is not None:
                self._apply(BestModelSaved("run", best))
        assert self.run.statistics.examples == self.run.statistics.total_examples
        return self

    def _apply(self, event: Event) -> None:
        for one in apply_event(self.run, event, self.now):
            if isinstance(one, Assign):
                index = int(one.worker.name)
                compute = seconds = 0.0
                if isinstance(one.work, TrainRange):
                    count = (one.work.stop - one.work.start) // BATCH
                    self.lengths[index].append(count)
                    compute = count * self.steps[index] * self.slowdown(index, self.now)
                    seconds = compute + self.exchange(self.now)
                heapq.heappush(self._due, (self.now + seconds, index, compute, one.work))

    def messages(self, kind: str) -> list[str]:
        return [one["message"] for one in self.run.journal.notices if one["kind"] == kind]


@pytest.mark.parametrize(("exchange", "settled"), [(30.0, 120), (0.1, 10)])
def test_the_local_steps_settle_where_workers_wait_for_a_fifth(
    exchange: float, settled: int
) -> None:
    workers = Workers(new_run(), [1] * 4, lambda now: exchange).train()
    assert describe(workers.run, workers.now)["local_steps"] == settled
    assert workers.lengths[0][10] == settled
    (message,) = workers.messages("local_steps")
    assert message.startswith(f"settled at {settled} local steps")
    assert not workers.messages("hint")


def test_the_local_steps_follow_a_link_that_gets_faster() -> None:
    workers = Workers(new_run(), [1] * 4, lambda now: 100 if now < 10_000 else 5).train()
    assert [message.split()[2] for message in workers.messages("local_steps")] == ["400", "20"]


@pytest.mark.parametrize(
    ("settings", "most"),
    [
        ({"epoch": 4800}, 50),
        ({"epoch": 30, "epochs": 1000}, 30),
        (VALIDATED | {"epoch": 80, "epochs": 100}, 20),
    ],
    ids=["24 deltas each", "an epoch", "a validated epoch"],
)
def test_a_run_that_is_too_short_for_its_link_says_so_once(
    settings: dict[str, Any], most: int
) -> None:
    workers = Workers(new_run(**settings), [1] * 4, lambda now: 100).train()
    assert workers.run.tuner.steps == most
    (hint,) = workers.messages("hint")
    assert "train.compression=int8, or one host" in hint


def test_a_time_limit_bounds_the_local_steps() -> None:
    run = new_run(epoch=40_000, early_stopping=EarlyStoppingSpec(max_seconds=2400))
    with pytest.raises(AssertionError):  # it stops before the last example
        Workers(run, [1] * 4, lambda now: 100).train()
    assert run.tuner.steps == 100


@pytest.mark.parametrize(("consistency", "remedy"), [("asp", "auto"), ("ssp", "40")])
def test_a_number_that_the_user_has_set_never_changes(consistency: str, remedy: str) -> None:
    run = new_run(1000, consistency, auto_local_steps=False)
    workers = Workers(run, [1, 1.1, 0.9, 1], lambda now: 100).train()
    assert {count for counts in workers.lengths.values() for count in counts} == {10}
    assert not workers.messages("local_steps")
    assert f"--local-steps {remedy}" in workers.messages("hint")[0]


def test_a_checkpoint_keeps_the_settled_number() -> None:
    workers = Workers(new_run(), [1] * 4, lambda now: 30).train()
    resumed = new_run(epochs=2, resumed=True)
    resumed.restore(workers.run.progress(workers.now), workers.run.statistics.steps, 0.0)
    assert resumed.tuner.steps == 120


@pytest.mark.parametrize("is_auto", [True, False])
@pytest.mark.parametrize("settings", [VALIDATED, {"epoch": 3000}], ids=["validations", "the end"])
@pytest.mark.parametrize("slow", [3, 20])
def test_a_slow_worker_holds_up_no_barrier(
    settings: dict[str, Any], slow: int, *, is_auto: bool
) -> None:
    without, with_it = (
        Workers(new_run(**settings, auto_local_steps=is_auto), steps).train().now
        for steps in ([1, 1, 1], [1, 1, 1, slow])
    )
    assert with_it < 1.08 * without


@pytest.mark.parametrize("seed", range(20))
def test_somebody_trains_however_the_workers_times_vary(seed: int) -> None:
    """A worker that was withheld must be offered a delta again when the fastest becomes slow."""
    rng = Random(seed)
    run = new_run(**VALIDATED | {"epochs": 10})
    Workers(
        run, [1, 4], lambda now: rng.choice((1, 1, 40)), lambda *_: rng.choice((1, 1, 20))
    ).train()


def test_equal_workers_share_a_short_epoch_in_one_round() -> None:
    workers = Workers(new_run(**VALIDATED), [1] * 4).train()
    assert sorted(counts[-1] for counts in workers.lengths.values()) == [11, 13, 13, 13]


def test_a_worker_that_was_slow_for_a_moment_gets_its_share_again() -> None:
    def slowdown(index: int, now: float) -> float:
        return 30 if index == 0 and now < 50 else 1

    workers = Workers(new_run(**VALIDATED | {"epochs": 60}), [1] * 4, slowdown=slowdown).train()
    assert sum(workers.lengths[0]) > 300


def test_a_long_delta_is_not_mistaken_for_a_hang_and_is_divided_when_it_is_requeued() -> None:
    run = new_run(timeout=1.0, auto_local_steps=False)
    start_run(run, A, B)
    work = request_work(run, A, 0.0)
    apply_event(run, report(A, seconds=TimeBreakdown(10.0), **results_for(work)), 11.0)
    run.tuner.steps = 1000
    long = request_work(run, A, 11.0)
    assert isinstance(long, TrainRange)
    assert (long.local_steps, long.workers) == (1000, 2)
    assert reassign(run, 1500.0) == {}
    assert set(reassign(run, 10_000.0)) == {A}
    run.confirm_eviction(A, 1)
    assert run.statistics.repeated_examples == 1000 * BATCH
    first = request_work(run, B, 10_000.0)
    assert isinstance(first, TrainRange)
    assert (first.start, first.stop) == (long.start, long.start + 10 * BATCH)


def test_the_status_has_the_rate_that_a_worker_has_used() -> None:
    run = new_run()
    start_run(run, A)
    apply_event(run, report(A, learning_rate=0.25, **results_for(request_work(run, A, 0.0))), 1.0)
    assert describe(run, 1.0)["learning_rate"] == 0.25


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"workers": 3}, None),
        ({"workers": 4}, "--epochs 6;"),
        ({"workers": 8}, "--epochs 12;"),
        ({"workers": 8, "tuned_for_workers": 8}, None),
        ({"workers": 8, "tuned_for_workers": 4}, "--epochs 6;"),
        ({"workers": 8, "epoch": 30, "validation_examples": 1}, None),
        (
            {"workers": 4, "local_optimizer": Optimizer(learning_rate=((0, 0.5), (900, 0.1)))},
            "--epochs 6 --set 'train.learning_rate=[[0,0.5],[1800,0.1]]'",
        ),
    ],
)
def test_a_run_with_too_few_epochs_for_its_workers_warns_at_its_start(
    settings: dict[str, Any], advice: str | None
) -> None:
    hints = Workers(new_run(epochs=3, **settings), []).messages("hint")
    assert [advice in hint for hint in hints if advice] == [True] * len(hints)
    assert len(hints) == (advice is not None)
