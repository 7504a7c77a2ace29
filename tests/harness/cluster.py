"""An in-process cluster: real peers and sockets on one event loop."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.learning.options import GradientClip
from nodes.builtin.models.file import MODEL_FILE, read_model
from nodes.builtin.recipe.config import Recipe
from paramserver.base.arrays import Floats, aligned
from paramserver.base.identity import new_identity
from paramserver.base.spans import Span
from paramserver.config.sections import ClusterConfig, PeerConfig, ZooKeeperConfig
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, optimizer_spec
from paramserver.peer.peer import Peer
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan, new_run_name
from paramserver.training.result import Result
from paramserver.training.task import Compute, MicrobatchInfo
from paramserver.worker.role import WorkerRole
from paramserver_kernels.factory import open_engine, open_optimizer_device
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec, Update, state_count
from tests.harness.computes import worker_role
from tests.harness.local_steps import local_steps

SECRET = b"a secret of 32 bytes for the tests"


def recipe_of(**changes: Any) -> Recipe:
    """Return a small recipe for digits; ``changes`` override keys, written as ``section__key``."""
    values: dict[str, Any] = {
        "name": "small",
        "seed": 1,
        "model": {"layers": [{"units": 16, "activation": "relu"}, {"units": 10}]},
        "data": {"source": "digits"},
        "train": {"epochs": 2, "batch_size": 64, "learning_rate": 0.1, "optimizer": "momentum"},
        "cluster": {"timeout": 4.0},
    }
    for key, value in changes.items():
        section, _, rest = key.partition("__")
        if rest:
            values[section] = {**values.get(section, {}), rest: value}
        else:
            values[section] = value
    values["cluster"] = {"min_slice_bytes": MIN_SLICE_BYTES, **values["cluster"]}
    return Recipe.model_validate(values)


def plan_of(recipe: Recipe) -> Plan[RecipeTask]:
    """Return the training plan of a recipe, loading its data and building its model."""
    return RecipeTask(recipe, load_dataset(recipe.data)).plan(new_run_name("test"))


def create_run_directory(output: Path) -> None:
    """Create a run directory, as a session does before it starts the driver."""
    output.mkdir(parents=True, exist_ok=True)


def final_weights(output: Path) -> Floats:
    """Return the weights of the model in a run directory, or an empty array if there is none."""
    model = output / MODEL_FILE
    return read_model(model).weights if model.exists() else aligned(0)


async def until(condition: Callable[[], bool], seconds: float = 30.0) -> None:
    """Poll until ``condition()`` is true; raise `TimeoutError` after ``seconds``."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.01)


@dataclass(slots=True)
class Cluster:
    """The peers of a test cluster; ``host`` runs the coordinator and holds no slices."""

    host: Peer
    peers: list[Peer] = field(default_factory=list)
    roles: dict[str, WorkerRole] = field(default_factory=dict)
    lives: dict[Peer, contextlib.AsyncExitStack] = field(default_factory=dict)
    """Closing a peer's stack stops it, without draining it."""

    async def train(
        self,
        plan: Plan,
        spec: TableRunSpec,
        output: Path,
        progress: Callable[[dict[str, Any]], None],
        on_driver: Callable[[Driver], None] | None = None,
    ) -> tuple[Result, Floats]:
        """Run a plan to its end; return the result and the final weights."""
        result = Result(run=plan.run, recipe="test")
        create_run_directory(output)
        driver = Driver(plan, spec, self.host, output, progress)
        if on_driver is not None:
            on_driver(driver)
        await driver.run(result)
        return result, final_weights(output)

    @contextlib.asynccontextmanager
    async def another_driver(self) -> AsyncIterator[Cluster]:
        """Start another peer, and yield a view of the cluster in which that peer drives runs."""
        config = self.host.config
        join = self.host.address
        peer = Peer(config, new_identity(None, "driver"), SECRET, join=join, candidate=False)
        async with peer.running():
            yield replace(self, host=peer)

    @contextlib.asynccontextmanager
    async def another_worker(self, name: str, *, after_start_of: str) -> AsyncIterator[None]:
        """Start another worker once the run ``after_start_of`` is active; stop it on exit."""

        async def join() -> None:
            view = self.host.view
            await view.changes.until(lambda: view.map.default_run is not None, 30.0)
            assert view.map.default_run is not None
            assert view.map.default_run.name == after_start_of
            role = worker_role()
            peer = Peer(
                self.host.config, new_identity(name), SECRET, role=role, join=self.host.address
            )
            async with peer.running():
                await ended.wait()

        ended = asyncio.Event()
        task = asyncio.ensure_future(join())
        try:
            yield
        finally:
            ended.set()
            await task


@contextlib.asynccontextmanager
async def cluster(
    *,
    both: int = 0,
    shards: int = 0,
    workers: int = 0,
    device: str = "numpy",
    timeout: float = 4.0,
    wrap: Mapping[str, Callable[[Compute], Compute]] | None = None,
    zookeeper: str | None = None,
    before: Callable[[Peer], Awaitable[None]] | None = None,
    replicas: int = 1,
    hosts: int = 1,
) -> AsyncIterator[Cluster]:
    """Run a cluster for the duration of the context.

    Args:
        both: Number of peers that are both shard and worker.
        shards: Number of shard-only peers.
        workers: Number of worker-only peers.
        device: The device selector of all peers.
        timeout: ``cluster.timeout`` in seconds.
        wrap: Wrappers for the `Compute` of individual workers, by peer name.
        zookeeper: The ZooKeeper address, or None for the host's embedded coordinator.
        before: Awaited with the host before any other peer starts.
        replicas: Target number of replicas per slice.
        hosts: The number of loopback addresses that the peers take in turn; each counts as a host.
    """
    store = ZooKeeperConfig(address=zookeeper)
    config = PeerConfig(cluster=ClusterConfig(timeout=timeout, zookeeper=store, replicas=replicas))
    host = Peer(config, new_identity("host"), SECRET, candidate=False)
    engine = partial(open_optimizer_device, device)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(host.running())
        if before is not None:
            await before(host)
        running = Cluster(host)
        kinds = [("peer", True, True)] * both
        kinds += [("shard", True, False)] * shards + [("worker", False, True)] * workers
        for index, (prefix, shard, worker) in enumerate(kinds):
            name = f"{prefix}-{index}"
            role = worker_role(device, wrap=(wrap or {}).get(name)) if worker else None
            if role is not None:
                running.roles[name] = role
            own = config.cluster.model_copy(update={"host": f"127.0.0.{1 + index % hosts}"})
            peer = Peer(
                config if hosts == 1 else PeerConfig(cluster=own),
                new_identity(name),
                SECRET,
                shard=shard,
                role=role,
                join=host.address if zookeeper is None else None,
                open_optimizer_device=engine,
            )
            running.lives[peer] = await stack.enter_async_context(contextlib.AsyncExitStack())
            await running.lives[peer].enter_async_context(peer.running())
            running.peers.append(peer)
        yield running


async def train(
    recipe: Recipe,
    output: Path,
    *,
    both: int = 0,
    shards: int = 0,
    workers: int = 0,
    hosts: int = 1,
    device: str = "numpy",
    wrap: Mapping[str, Callable[[Compute], Compute]] | None = None,
    progress: Callable[[dict[str, Any]], None] = lambda _: None,
) -> tuple[Result, Floats]:
    """Train a recipe on a new cluster; return the result and the final weights."""
    plan = plan_of(recipe)
    count = both + workers
    spec = plan.spec(workers=count, min_workers=count, min_shards=both + shards)
    async with cluster(
        both=both,
        shards=shards,
        workers=workers,
        hosts=hosts,
        device=device,
        timeout=recipe.cluster.timeout,
        wrap=wrap,
    ) as running:
        return await running.train(plan, spec, output, progress)


def tree_sum(leaves: Sequence[Any]) -> Any:
    """Add neighbors pairwise until one sum is left: the order of a BSP step's reduction tree."""
    while len(leaves) > 1:
        pairs = [leaves[i] + leaves[i + 1] for i in range(0, len(leaves) - 1, 2)]
        leaves = [*pairs, *leaves[2 * len(pairs) :]]
    return leaves[0]


def clip_step(optimizer: Optimizer, sums: Sequence[Floats], examples: int) -> float:
    """Clip a step's summed gradients by value in place; return the factor that clips their norm."""
    if optimizer.clip_value is not None:
        bound = np.float32(optimizer.clip_value * examples)
        for values in sums:
            values[:] = values.clip(-bound, bound)
    if optimizer.clip_norm is None:
        return 1.0
    norm = float(np.linalg.norm(np.concatenate(sums).astype(np.float64))) / examples
    return min(optimizer.clip_norm / (norm + 1e-6), 1.0)


def train_reference(
    recipe: Recipe, microbatches: int, device: str = "auto", steps: int | None = None
) -> Floats:
    """Train without a cluster, summing the same microbatches in the same order as BSP.

    Returns:
        The weights after ``steps`` steps, or after the last step if ``steps`` is None.
    """
    plan = plan_of(recipe)
    dataset: Dataset = plan.task.dataset
    spec = plan.spec(workers=1, min_workers=1, min_shards=1)
    engine = open_engine(device)
    train = recipe.train
    local = None if spec.local_optimizer is None else optimizer_spec(spec.local_optimizer)
    clip = GradientClip(train.clip_value, train.clip_norm)
    compute = ModelCompute(
        engine,
        plan.task.model,
        dataset,
        seed=recipe.seed,
        max_batch=train.batch_size,
        clip=None if spec.table.optimizer.clips else clip,
        local=local,
        pretraining=plan.task.pretraining,
    )
    optimizer = spec.table.optimizer
    runner = OptimizerRunner(engine, optimizer_spec(optimizer))
    weights = aligned(plan.task.model.size)
    weights[:] = compute.initial_weights(recipe.seed)
    trainable = plan.task.model.size - plan.task.model.state
    subtract = OptimizerRunner(engine, OptimizerSpec("sgd"))
    state = tuple(aligned(trainable) for _ in range(state_count(optimizer.name)))
    pushed = aligned(plan.task.model.size)
    summed = aligned(plan.task.model.size)
    examples = dataset.examples
    stride = train.batch_size * train.local_steps
    schedule = [
        (epoch, Span(start, min(start + stride, examples)))
        for epoch in range(spec.epochs)
        for start in range(0, examples, stride)
    ]
    for step, (epoch, span) in enumerate(schedule[:steps]):
        leaves: list[Any] = []
        for microbatch, piece in enumerate(span.split(microbatches)):
            if spec.local_optimizer is None:
                share = MicrobatchInfo(step, microbatch, microbatches, len(span))
                compute.gradient(weights, epoch, piece.start, piece.stop, pushed, share)
            else:
                pieces = piece.split(train.local_steps)
                rate, momentum, _ = spec.local_optimizer.hyperparameters_at(step)
                compute.write_weights(0, weights)
                if len(piece):
                    compute.train_locally(local_steps(epoch, pieces, rate, momentum))
                compute.read_weights(0, pushed)
                pushed[:] = (weights - pushed) * np.float32(len(piece))
            leaves.append(pushed.copy())
        total = tree_sum(leaves)
        summed[:] = total
        rate, momentum, number = optimizer.hyperparameters_at(step)
        if number == 1:
            for one in state:
                one[:] = 0
        scale = 1.0 / len(span)
        phase = optimizer.phase_at(step)
        ranges = (phase and phase.trainable) or [(0, trainable)]
        clipped = scale * clip_step(optimizer, [summed[a:b] for a, b in ranges], len(span))
        for start, stop in ranges:
            params = weights[start:stop]
            gradient = summed[start:stop]
            own_state = tuple(one[start:stop] for one in state)
            runner.apply(
                [
                    Update(
                        params,
                        params,
                        own_state,
                        gradient,
                        clipped,
                        rate,
                        number,
                        momentum=momentum,
                    )
                ]
            )
        if trainable < len(weights):
            params = weights[trainable:]
            gradient = summed[trainable:]
            subtract.apply([Update(params, params, (), gradient, scale, 1.0, 1)])
    engine.close()
    return weights
