"""A run whose rows use every kind of state, on an in-process cluster of real peers."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.base.identity import Consistency, new_identity
from paramserver.base.waiting import cancel_and_wait
from paramserver.checkpoint.storage.identity import init_storage, open_storage
from paramserver.checkpoint.tensors import write_safetensors
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.config.spec.rows import Ids, RowsSpec, SparseOptimizer
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.peer.peer import Peer
from paramserver.shard.slice import Slice
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.restarts import drive
from paramserver.training.result import Result
from paramserver.training.task import Backend, RowGradient, RowReader, StepResult, Task
from paramserver.worker.role import WorkerRole
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.cluster import SECRET

EXAMPLES = 320
BATCH = 32
STEPS_PER_EPOCH = 10
ROWS = {
    "users": RowsSpec(dim=3, optimizer=SparseOptimizer(name="adam")),
    "items.id": RowsSpec(
        dim=2, optimizer=SparseOptimizer(name="rowwise_adagrad"), admit_after=2, expire_after=6
    ),
    "wide": RowsSpec(dim=1, optimizer=SparseOptimizer(name="sgd"), init_scale=0),
}


def sha256(path: Path | str) -> str:
    """Return the SHA-256 of a file."""
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()


def ids_at(split: str, epoch: int, start: int, stop: int) -> dict[str, Ids]:
    """Return the ids of some examples. Each epoch brings new users, and half of the items recur."""
    positions = np.arange(start, stop) + (epoch * EXAMPLES if split == "train" else 0)
    items = positions * positions % 251
    return {"users": positions * 7 // 9 - 40, "items.id": items << 40, "wide": positions % 50}


@dataclass
class RowTask:
    """A `Task` that moves the dense weights and all rows towards a function of their ids."""

    epochs: int = 3
    consistency: Consistency = "bsp"
    rows: Mapping[str, RowsSpec] = field(default_factory=lambda: ROWS)
    row_slices: int = 6

    def plan(self, **changes: Any) -> Plan[Task]:
        """Return the plan of a run that checkpoints only at its end, unless ``changes`` say so."""
        values: dict[str, Any] = {"checkpoint_interval": 3600.0, "keep_checkpoints": 100}
        return Plan(cast(Task, self), "rows", **values | changes)

    def spec(self, name: str, workers: int, microbatches: int | None) -> TableRunSpec:
        table = TableSpec(
            size=3,
            optimizer=Optimizer(name="momentum", learning_rate=0.1),
            consistency=self.consistency,
            microbatches=2 if self.consistency == "bsp" else 1,
            rows=dict(self.rows),
            row_slices=self.row_slices,
        )
        return TableRunSpec(
            name=name,
            min_in_use=1024,
            seed=1,
            table=table,
            batch_size=BATCH,
            epochs=self.epochs,
            examples=EXAMPLES,
            validation_examples=BATCH,
            timeout=10.0,
        )

    def blobs(self) -> dict[str, Path]:
        return {}

    def save(self, path: Path, weights: Floats, metadata: Mapping[str, str]) -> None:
        write_safetensors(path, {"dense": weights}, metadata)

    def has_diverged(self, weights: Floats) -> bool:
        return False

    def solver(self, *_: object) -> None:
        return None


class _Compute:
    """The `SparseCompute` of a `RowTask`."""

    def __init__(self, spec: TableRunSpec, on_step: Callable[[int], None]) -> None:
        self._tables = spec.table.rows
        self._on_step = on_step
        self._weights = np.zeros(3, np.float32)

    def release_buffers(self) -> None:
        pass

    def initial_weights(self, seed: int) -> Floats:
        return np.ones(3, np.float32)

    def use_rows(self, reader: RowReader) -> None:
        self._reader = reader

    def row_ids(self, split: str, epoch: int, start: int, stop: int, *_: object) -> dict[str, Ids]:
        self._ids = {name: ids_at(split, epoch, start, stop)[name] for name in self._tables}
        self._distinct = {name: np.unique(ids) for name, ids in self._ids.items()}
        return self._distinct

    def _errors(self, weights: Floats | None) -> dict[str, RowGradient]:
        self._weights = self._weights if weights is None else weights.copy()
        errors = {}
        for name, ids in self._ids.items():
            rows = self._reader.read(name, self._distinct[name])
            rows = rows[self._distinct[name].searchsorted(ids)]
            targets = (1 + ids % 3).astype(np.float32)[:, np.newaxis]
            errors[name] = RowGradient(ids, rows + self._weights[0] / 8 - targets)
        return errors

    def gradient(
        self, weights: Floats | None, epoch: int, start: int, stop: int, out: Floats, *_: object
    ) -> StepResult:
        self._on_step(epoch * STEPS_PER_EPOCH + start // BATCH)
        errors = self._errors(weights)
        out[:] = self._weights * (stop - start) + sum(e.values.sum() for e in errors.values()) / 64
        return StepResult(stop - start, {"loss": _loss(errors.values())}, rows=errors)

    def evaluate(self, weights: Floats | None, start: int, stop: int, *_: object) -> StepResult:
        return StepResult(stop - start, {"loss": _loss(self._errors(weights).values())})


def _loss(errors: Any) -> float:
    return sum(float(np.square(error.values).sum()) for error in errors)


@dataclass
class _Backend:
    on_step: Callable[[int], None]
    device = kind = "numpy"

    def open(self) -> None:
        pass

    def build(self, spec: TableRunSpec, *_: object) -> tuple[_Compute, str]:
        return _Compute(spec, self.on_step), ""


@dataclass
class RowCluster:
    """Running peers; ``host`` has the coordinator, and drives the runs."""

    host: Peer
    shards: Sequence[Peer]
    workers: int
    _tasks: dict[Peer, asyncio.Task[None]]

    async def train(self, plan: Plan[Task], output: Path, restarts: int = 0) -> Result:
        """Drive a run to its end. It starts on all shards, and restarts on those that are left."""
        await asyncio.to_thread(output.mkdir, exist_ok=True)
        result = Result(run=plan.run, recipe="test")
        count = self.workers

        def on_driver(driver: Driver) -> None:
            driver.require_peers(workers=count, shards=len(self.shards) - result.restarts)

        spec = plan.spec(workers=count, min_workers=count, min_shards=1)
        driver = Driver(plan, spec, self.host, output, lambda _: None)
        return await drive(driver, result, on_driver, restarts=restarts)

    async def stop(self, peer: Peer) -> None:
        """Stop a peer as if it had crashed, and the leader had noticed."""
        await self.host.coordinator.removals.remove(*peer.me)
        await cancel_and_wait(self._tasks[peer])

    def slices(self) -> list[Slice]:
        """Return the slices of all primaries. Thread-safe."""
        tables = [table for shard in self.shards for table in [*shard.store.tables.values()]]
        return [slice_ for table in tables for slice_ in [*table.slices.values()]]


@contextlib.asynccontextmanager
async def row_cluster(
    shards: int, workers: int, on_step: Callable[[int], None] = lambda _: None, **settings: Any
) -> AsyncIterator[RowCluster]:
    """Run a cluster; ``on_step`` is called before each gradient, and ``settings`` are its keys."""
    config = PeerConfig(cluster=ClusterConfig(**{"timeout": 10.0, "replicas": 1, **settings}))
    if config.cluster.storage is not None:
        init_storage(config.cluster.storage)
    host = Peer(config, new_identity("host"), SECRET)
    tasks: dict[Peer, asyncio.Task[None]] = {}

    async def serve(peer: Peer, started: asyncio.Event) -> None:
        async with peer.running():
            started.set()
            await asyncio.Future()

    async with host.running(), asyncio.TaskGroup() as group:
        for index in range(shards + workers):
            is_shard = index < shards
            started = asyncio.Event()
            peer = Peer(
                config,
                new_identity(f"shard-{index}" if is_shard else f"worker-{index}"),
                SECRET,
                shard=is_shard,
                role=None if is_shard else WorkerRole(cast(Backend, _Backend(on_step))),
                join=host.address,
                candidate=False,
                storage=open_storage(config.cluster) if is_shard else None,
                open_optimizer_device=partial(open_optimizer_device, "numpy"),
            )
            tasks[peer] = group.create_task(serve(peer, started))
            await started.wait()
        running = RowCluster(host, [*tasks][:shards], workers, tasks)
        yield running
        for task in reversed(tasks.values()):
            await cancel_and_wait(task)
