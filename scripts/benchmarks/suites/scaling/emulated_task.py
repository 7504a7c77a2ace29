"""A `Task` whose devices are emulated: they wait instead of computing, so that many fit on one core.

Everything else is real: the processes, the sockets, the shards' optimizer and the replication.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import numpy as np
from safetensors.numpy import save_file

from paramserver.base.arrays import Floats
from paramserver.base.identity import new_identity
from paramserver.checkpoint.runs.saved import Checkpoint
from paramserver.config.sections import PeerConfig
from paramserver.config.spec.run import MAX_EXAMPLES, TableRunSpec
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.peer.peer import Peer
from paramserver.training.context import PeerContext
from paramserver.training.task import (
    FULL_BATCH,
    BlobFetcher,
    Compute,
    MicrobatchInfo,
    ReportActivity,
    StepResult,
)
from paramserver.worker.role import WorkerRole
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.suites.cluster import shard_role

WEIGHTS = 250_000
"""Number of float32 weights: 1 MB."""
UNIT_EXAMPLES = 240
UNIT_SECONDS = 0.2
"""The time that a device of speed 1 takes for `UNIT_EXAMPLES`."""
FINGERPRINT = "emulated"


@dataclass(frozen=True)
class EmulatedTask:
    """A BSP run that never ends by itself; implements `paramserver.training.task.Task`.

    Attributes:
        batch_size: Examples per step.
        microbatches: A fixed number of microbatches, or None for the default.
        weights: Number of float32 weights.
    """

    batch_size: int
    microbatches: int | None
    weights: int = WEIGHTS

    def spec(self, name: str, workers: int, microbatches: int | None) -> TableRunSpec:
        """Describe the run."""
        table = TableSpec(
            size=self.weights,
            optimizer=Optimizer(name="sgd", learning_rate=((0, 1e-3),)),
            consistency="bsp",
            microbatches=microbatches or self.microbatches or workers,
        )
        return TableRunSpec(
            name=name,
            min_in_use=1024,
            table=table,
            epochs=1,
            examples=MAX_EXAMPLES,
            batch_size=self.batch_size,
            elastic_microbatches=self.microbatches is None,
            data_fingerprint=FINGERPRINT,
        )

    def blobs(self) -> Mapping[str, Path]:
        """Return no blobs: the workers need no data."""
        return {}

    def save(self, path: Path, weights: Floats, metadata: Mapping[str, str]) -> None:
        """Write the weights."""
        temporary = path.with_suffix(".tmp")
        save_file({"weights": weights}, temporary, dict(metadata) or None)
        temporary.replace(path)

    def has_diverged(self, weights: Floats) -> bool:
        """Return False."""
        return False

    def test_report(self, payloads: Sequence[bytes]) -> dict[str, Any]:
        """Return no metrics: there is no test data."""
        return {}

    def solver(self, spec: TableRunSpec, peer: PeerContext, checkpoint: Checkpoint | None) -> None:
        """Return None: the shards update the weights."""


class EmulatedDevice:
    """A `Backend` and its `Compute`, with only the methods that plain BSP calls.

    Attributes:
        step_starts: When the device first worked on each step, by the system's monotonic clock.
    """

    def __init__(self, speed: float) -> None:
        self.device = self.kind = f"emulated, speed {speed:g}"
        self._seconds_per_example = UNIT_SECONDS / UNIT_EXAMPLES / speed
        self._size = 0
        self.step_starts: dict[int, float] = {}

    def open(self) -> None:
        """Do nothing."""

    def build(
        self, spec: TableRunSpec, report: ReportActivity, blobs: BlobFetcher
    ) -> tuple[Compute, str]:
        """Return this device."""
        self._size = spec.table.size
        return cast(Compute, self), FINGERPRINT

    def release_buffers(self) -> None:
        """Do nothing."""

    def initial_weights(self, seed: int) -> Floats:
        """Return zeros."""
        return np.zeros(self._size, np.float32)

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Write a constant gradient, and return after a time in proportion to the examples."""
        now = time.monotonic()
        examples = stop - start
        if not info.discarded:  # a calibration names a step that has not started
            self.step_starts.setdefault(info.step, now)
        out[:] = examples
        time.sleep(max(now + examples * self._seconds_per_example - time.monotonic(), 0.0))
        return StepResult(examples, {"loss": float(examples)})


class EmulatedWorker:
    """The `Workload` of a worker process, which is reused for many runs to save its startup time."""

    def __init__(self, name: str, address: str) -> None:
        self._name = name
        self._address = address
        self._stack = AsyncExitStack()
        self._device: EmulatedDevice

    async def prepare(self, speed: float) -> Prepared:
        """Join the cluster as a new worker of the given speed."""
        self._device = EmulatedDevice(speed)
        role = WorkerRole(self._device)
        peer = Peer(PeerConfig(), new_identity(self._name), b"", join=self._address, role=role)
        await self._stack.enter_async_context(peer.running())
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Leave the cluster, and return `EmulatedDevice.step_starts`."""
        await self._stack.aclose()
        return {str(step): start for step, start in dict(self._device.step_starts).items()}


async def worker_role(channel: ParentChannel) -> None:
    """Run a worker process."""
    settings = channel.settings
    await channel.serve_requests("", EmulatedWorker(settings["worker"], settings["address"]))


ROLES = {"worker": worker_role, "shard": shard_role}
