"""Asynchronous workers share the batch, train during their exchanges, and lose no example."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.recipe.config import Recipe
from paramserver.base.arrays import Floats
from paramserver.checkpoint.runs.saved import load_latest
from paramserver.scheduler.dispatch.local_steps import most_steps
from paramserver.shard.messages import Push
from paramserver.training.driver.driver import Driver
from paramserver.training.result import Result
from paramserver.training.task import Compute, LocalSteps, StepResult
from paramserver.worker.watch import TEST_STEP
from tests.harness.cluster import Cluster, cluster, plan_of, recipe_of, train, until
from tests.harness.computes import StartTogether, Wrapped
from tests.system.cluster.test_replicated_deltas import counted
from tests.system.cluster.test_resume import resume_run

EXAMPLES = 1438
BATCH_SIZE = 64
SECONDS = 60.0
ONE_SLICE = [{"units": 8, "activation": "relu"}, {}]


class Recorder:
    """Records the local steps of one worker, and can hold it between two of them.

    Attributes:
        batches: The epoch and the positions of each step's minibatch.
        reads: The number of steps that preceded each read of the worker's weights.
        is_held: True once the worker has taken ``hold_after`` steps, and waits for `released`.
    """

    def __init__(self, hold_after: int | None = None) -> None:
        self._hold_after = hold_after
        self.batches: list[tuple[int, range]] = []
        self.reads: list[int] = []
        self.is_held = False
        self.released = threading.Event()

    def wrap(self, compute: Any) -> Any:
        """Make a `Compute` report to this object."""
        train_locally = compute.train_locally
        read_weights = compute.read_weights

        def recording(steps: LocalSteps) -> Any:
            for span in () if steps.optimizer_steps == [TEST_STEP] else steps.batches:
                if len(self.batches) == self._hold_after:
                    self.is_held = True
                    assert self.released.wait(SECONDS)
                self.batches.append((steps.epoch, range(span.start, span.stop)))
            return train_locally(steps)

        def reading(start: int, out: Floats) -> None:
            self.reads.append(len(self.batches))
            read_weights(start, out)

        compute.train_locally = recording
        compute.read_weights = reading
        return compute

    def examples(self, steps: slice = slice(None)) -> Counter[tuple[int, int]]:
        """Return how often these ``steps`` have trained each pair of an epoch and a position."""
        return Counter((epoch, at) for epoch, span in self.batches[steps] for at in span)


@contextlib.asynccontextmanager
async def training(
    running: Cluster, recipe: Recipe, output: Path
) -> AsyncIterator[tuple[Driver, asyncio.Task[tuple[Result, Floats]]]]:
    """Train on all workers of a cluster in the background, and stop the run on exit."""
    plan = plan_of(recipe)
    workers = len(running.roles)
    spec = plan.spec(workers=workers, min_workers=1, min_shards=1)
    drivers: list[Driver] = []
    task = asyncio.create_task(running.train(plan, spec, output, lambda _: None, drivers.append))
    await until(lambda: bool(drivers))
    try:
        yield drivers[0], task
    finally:
        if not task.done():
            drivers[0].stop("the test is over")
        await task


async def test_the_share_follows_the_workers_that_leave_and_join(tmp_path: Path) -> None:
    """A worker that shuts down gracefully pushes all that it has trained, so nothing is repeated."""
    settings = {
        "epochs": 100_000,
        "batch_size": BATCH_SIZE,
        "optimizer": "sgd",
        "learning_rate": 0.01,
    }
    recipe = recipe_of(consistency="asp", train=settings, cluster__timeout=30.0)
    first = Recorder()

    async def share_becomes(share: int) -> None:
        # One minibatch would prove nothing, because the last one of an epoch may have any size.
        await until(lambda: [len(span) for _, span in first.batches[-5:]] == [share] * 5, SECONDS)

    async with (
        cluster(shards=1, workers=3, timeout=30.0, wrap={"worker-1": first.wrap}) as running,
        training(running, recipe, tmp_path) as (driver, task),
    ):
        await share_becomes(22)
        await running.roles["worker-3"].leave(SECONDS)
        await share_becomes(32)
        await running.roles["worker-2"].leave(SECONDS)
        await share_becomes(BATCH_SIZE)
        run = running.host.view.map.default_run
        assert run is not None
        async with running.another_worker("late", after_start_of=run.name):
            await share_becomes(32)
            driver.stop("the test is over")
            result, _ = await task
    assert result.repeated_examples == 0


@pytest.mark.parametrize("local_steps", ["auto", 7])
async def test_a_worker_trains_during_an_exchange_and_waits_only_at_the_limit(
    tmp_path: Path, local_steps: Any
) -> None:
    """The shard holds each of three pushes until the worker has taken the most steps of a cycle."""
    epochs = 15
    limit = most_steps(epochs * EXAMPLES / BATCH_SIZE) if local_steps == "auto" else local_steps
    recipe = recipe_of(
        consistency="asp",
        model__layers=ONE_SLICE,
        train__epochs=epochs,
        train__local_steps=local_steps,
        cluster__timeout=SECONDS,
    )
    worker = Recorder()
    pushed_after: list[int] = []
    async with cluster(
        shards=1, workers=1, timeout=SECONDS, wrap={"worker-1": worker.wrap}
    ) as running:
        handlers = running.peers[0].requests.handlers
        answer = handlers[Push]

        async def hold(request: Any) -> Any:
            reply = answer(request)
            if len(pushed_after) < 4:
                pushed_after.append(worker.reads[-1])
                await until(lambda: len(worker.batches) >= pushed_after[-1] + limit)
            return await reply if inspect.isawaitable(reply) else reply

        handlers[Push] = hold
        async with training(running, recipe, tmp_path) as (_, task):
            result, _ = await task
    assert (result.status, result.repeated_examples) == ("done", 0)
    assert np.diff(pushed_after).tolist() == [limit] * 3


async def test_the_examples_of_a_dead_workers_last_cycle_are_trained_again(tmp_path: Path) -> None:
    """It dies in its third cycle, of which it has pushed one fragment of two."""
    epochs = 8
    recipe = recipe_of(
        consistency="asp", train__epochs=epochs, train__local_steps=10, cluster__timeout=30.0
    )
    survivor = Recorder(hold_after=40)
    victim = Recorder(hold_after=29)
    wrap = {"worker-1": survivor.wrap, "worker-2": victim.wrap}
    async with (
        cluster(shards=1, workers=2, timeout=30.0, wrap=wrap) as running,
        training(running, recipe, tmp_path) as (_, task),
    ):
        try:
            await until(lambda: victim.is_held, SECONDS)
            incomplete = victim.examples(slice(-5, None))
            trained = victim.examples()
            await running.lives[running.peers[2]].aclose()
        finally:
            victim.released.set()
            survivor.released.set()
        result, _ = await task
    assert (result.status, result.examples) == ("done", epochs * EXAMPLES)
    assert incomplete.keys() <= survivor.examples().keys()
    assert len(trained + survivor.examples()) == epochs * EXAMPLES


async def test_a_run_that_is_stopped_and_resumed_loses_and_repeats_nothing(tmp_path: Path) -> None:
    """A lone worker with plain SGD has no state of its own, so it must still learn what BSP does."""
    keys = {"train__epochs": 8, "train__optimizer": "sgd", "cluster__timeout": 30.0}
    recipe = recipe_of(consistency="asp", train__local_steps=10, **keys)
    worker = Recorder(hold_after=17)
    async with (
        cluster(shards=1, workers=1, timeout=30.0, wrap={"worker-1": worker.wrap}) as running,
        training(running, recipe, tmp_path / "first") as (driver, task),
    ):
        try:
            await until(lambda: worker.is_held, SECONDS)
            driver.stop("a test")
            await until(lambda: "a test" in str(running.peers[0].runs.document()))
        finally:
            worker.released.set()
        stopped, _ = await task
    assert stopped.examples == worker.examples().total() < 8 * EXAMPLES
    checkpoint = load_latest(tmp_path / "first")
    result, weights = await resume_run(recipe, checkpoint, tmp_path / "again", shards=1, workers=1)
    assert (result.status, result.examples, result.repeated_examples) == ("done", 8 * EXAMPLES, 0)
    _, expected = await train(recipe_of(**keys), tmp_path / "bsp", both=1)
    np.testing.assert_allclose(weights, expected, atol=1e-3)


class ConstantStatistics(Wrapped):
    """A `Compute` whose local steps leave these running statistics, from the element ``start`` on."""

    def __init__(self, inner: Compute, start: int, statistics: Floats) -> None:
        super().__init__(inner, lambda: None, lambda: None)
        self._start = start
        self._statistics = statistics

    def train_locally(self, steps: LocalSteps) -> StepResult:
        result = super().train_locally(steps)
        self.write_weights(self._start, self._statistics)
        return result


async def test_compressed_deltas_average_statistics_and_keep_frozen_weights_exact(
    tmp_path: Path,
) -> None:
    """SSP's bound makes the two workers take turns, so the statistics of neither can prevail."""
    layers = [{"units": 16, "frozen": True}, {"units": 32}, {"type": "batch_norm"}, {}]
    recipe = recipe_of(consistency="ssp", staleness=1, model__layers=layers, cluster__timeout=30.0)
    plan = plan_of(recipe)
    model = plan.task.model
    trainable = model.size - model.state
    frozen = slice(trainable, model.size - 2 * 32)  # the running statistics come last
    start = StartTogether(2)

    def leaving(value: float) -> Callable[[Compute], Compute]:
        statistics = np.full(model.size - frozen.stop, value, np.float32)
        return lambda inner: ConstantStatistics(start.wrap(inner), frozen.stop, statistics)

    wrap = {"peer-0": leaving(1.0), "peer-1": leaving(3.0)}
    async with cluster(both=2, hosts=2, replicas=2, timeout=30.0, wrap=wrap) as running:
        spec = plan.spec(workers=2, min_workers=2, min_shards=2)
        result, weights = await running.train(plan, spec, tmp_path, start.observe)
        assert counted(running.peers, "replayed_updates")
        assert not counted(running.peers, "mismatched_updates")
    assert (result.status, result.examples) == ("done", 2 * EXAMPLES)
    assert result.staleness["max_lead"] <= 1
    assert ((weights[frozen.stop :] > 1) & (weights[frozen.stop :] < 3)).all()
    initial = model.initial_weights(recipe.seed)
    assert weights[frozen].tobytes() == initial[frozen].tobytes()
    assert (weights[:trainable] != initial[:trainable]).any()


async def test_a_layer_that_is_frozen_after_its_pretraining_stays_exact(tmp_path: Path) -> None:
    """What the compression has left out during the pretraining must not reach the layer later."""
    layers = [{"units": 12, "activation": "sigmoid", "frozen": True}, {}]
    pretrain = {"method": "autoencoder", "epochs": 1}
    recipe = recipe_of(
        consistency="asp", model__layers=layers, pretrain=pretrain, cluster__timeout=30.0
    )
    plan = plan_of(recipe)
    frozen = 64 * 12 + 12
    pretrained: list[bytes] = []

    def watch(compute: Any) -> Any:
        train_locally = compute.train_locally

        def watching(steps: LocalSteps) -> Any:
            if steps.epoch > 0 and not pretrained:
                (table,) = running.peers[0].store.tables.values()
                current = table.slices[0].current
                assert current is not None
                pretrained.append(current.array[:frozen].tobytes())
            return train_locally(steps)

        compute.train_locally = watching
        return compute

    wrap = {"worker-1": watch}
    async with cluster(shards=1, workers=1, hosts=2, timeout=30.0, wrap=wrap) as running:
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        result, weights = await running.train(plan, spec, tmp_path, lambda _: None)
    assert result.status == "done"
    assert pretrained == [weights[:frozen].tobytes()]
    assert pretrained != [plan.task.model.initial_weights(recipe.seed)[:frozen].tobytes()]
