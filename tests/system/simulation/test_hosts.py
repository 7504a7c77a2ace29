"""BSP between hosts, where transfers overlap with the computation, and backups replay the steps."""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from paramserver.base.arrays import Floats, aligned
from paramserver.base.wording import suppress_echo
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import Compression, Optimizer, TableSpec
from paramserver.shard import memory
from paramserver.shard.messages import PushSums, StageSums
from paramserver.shard.replication.messages import PullBackup, ReplicateSlices
from paramserver.shard.slice import Slice
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import SimulatedRun

SLICES = 12
SLICE_BYTES = 1 << 16
TIMEOUT = 30.0
TABLE_BYTES = SLICES * SLICE_BYTES
ADAM = Optimizer(name="adam", learning_rate=0.1)
CLIPPED = Optimizer(name="adam", learning_rate=0.1, weight_decay=0.01, clip_norm=0.5)
FAILOVER = 4.0
"""Seconds within which the cluster must replace a peer that has fallen silent."""


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


@dataclass
class Trained:
    """A run's final weights, the time of each step's first push, and the bytes that each peer sent."""

    weights: bytes = b""
    times: list[float] = field(default_factory=list)
    sent: list[int] = field(default_factory=list)


def train(
    hosts: str,
    optimizer: Optimizer = ADAM,
    *,
    steps: int = 8,
    compression: Compression | None = None,
    separate: bool = False,
    on_request: Callable[[Cluster, object, int], None] = lambda *_: None,
) -> Trained:
    """Train with a shard and a worker on each of ``hosts``, which are one peer unless ``separate``.

    ``on_request`` is called in the process that receives a request, with the number of steps begun.
    """
    count = len(hosts)
    loop = SimulatedLoop(0)
    trained = Trained()
    table = TableSpec(
        size=TABLE_BYTES // 4,
        consistency="bsp",
        microbatches=count,
        optimizer=optimizer,
        compression=compression,
        min_slice_bytes=SLICE_BYTES,
    )
    spec = TableRunSpec(
        name="run",
        min_in_use=1024,
        table=table,
        batch_size=12,
        examples=12 * steps,
        epochs=1,
        min_workers=count,
        min_shards=count,
        timeout=TIMEOUT,
    )
    cluster = Cluster(
        Fabric(loop, Trace()),
        [(True, False)] * count + [(False, True)] * count if separate else [(True, True)] * count,
        timeout=TIMEOUT,
        recovery_timeout=spec.recovery_timeout,
        work=0.01,
        replicas=2,
        hosts=hosts * 2,
    )

    def observe(request: object) -> None:
        if isinstance(request, PushSums) and request.step == len(trained.times):
            trained.times.append(loop.time())
        on_request(cluster, request, len(trained.times))

    async def run(directory: Path) -> None:
        cluster.host.start()
        driver = SimulatedRun(await cluster.host.running(), spec, directory, interval=1000.0)
        for member in cluster.members:
            member.start()
        outcome = await loop.create_task(driver.run(), context=cluster.host.process.context.copy())
        assert (outcome.state["status"], outcome.spec.attempt) == ("done", 1)
        trained.weights = outcome.weights.tobytes()
        trained.sent = [member.process.traffic.bytes for member in cluster.members]

    cluster.fabric.request_hooks.append(observe)
    random.seed(0)
    with tempfile.TemporaryDirectory() as directory, suppress_echo():
        try:
            loop.run_until_complete(asyncio.wait_for(run(Path(directory)), 10 * TIMEOUT))
        finally:
            unwind(loop)
            loop.close()
    return trained


def bytes_per_step(hosts: str, compression: Compression | None = None) -> list[float]:
    """Return what each host sends in a step. Steps overlap, so this compares runs of two lengths."""
    short, long = (train(hosts, steps=steps, compression=compression).sent for steps in (2, 4))
    return [*np.subtract(long, short) / 2]


@cache
def weights_on_one_host(optimizer: Optimizer) -> bytes:
    return train("aa", optimizer).weights


@pytest.mark.parametrize("hosts", ["ab", "abc", "abcd"])
def test_each_host_sends_as_much_as_in_ring_all_reduce(hosts: str) -> None:
    ring = 2 * TABLE_BYTES * (len(hosts) - 1) / len(hosts)
    assert bytes_per_step(hosts) == pytest.approx([ring] * len(hosts), rel=0.03)


@pytest.mark.parametrize(
    ("hosts", "compression"), [("aaa", None), ("abc", None), ("ab", Compression(codec="int8"))]
)
def test_steady_steps_reuse_their_arrays_and_copy_no_optimizer_state(
    hosts: str, compression: Compression | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reference counting alone must return the arrays to their pools in time."""
    begun = [0]
    allocated = list[int]()
    copied = list[int]()
    writable_state = Slice.writable_state

    def allocate(size: int) -> Floats:
        allocated.append(begun[-1])
        return aligned(size)

    def on_update(slice_: Slice) -> tuple[Floats, ...]:
        before = slice_.state
        if writable_state(slice_) is not before:
            copied.append(slice_.step)
        return slice_.state

    monkeypatch.setattr(memory, "MIN_POOLED_SIZE", 1)
    monkeypatch.setattr(memory, "uninitialized", allocate)
    monkeypatch.setattr(Slice, "writable_state", on_update)
    gc.disable()
    try:
        train(hosts, steps=16, compression=compression, on_request=lambda *a: begun.append(a[2]))
    finally:
        gc.enable()
    # A pool still grows on the rare step that has more arrays in use than any before it.
    assert sum(step > 4 for step in allocated) < 16 - 4, Counter(allocated)
    assert not copied


def test_compressed_pushes_cross_the_link_once_in_each_direction() -> None:
    """Each of two hosts sends half of its push to the other's primaries, and half to its backups."""
    sent = bytes_per_step("ab", Compression(codec="int8"))
    assert sent == pytest.approx([TABLE_BYTES / 4] * 2, rel=0.1)


@pytest.mark.parametrize(
    ("request_type", "optimizer"),
    [
        (StageSums, CLIPPED),
        (PullBackup, CLIPPED),
        (PushSums, ADAM),
        (ReplicateSlices, ADAM),
    ],
)
def test_a_shard_that_falls_silent_costs_neither_a_timeout_nor_a_bit_of_the_result(
    request_type: type, optimizer: Optimizer
) -> None:
    def crash(cluster: Cluster, request: object, steps: int) -> None:
        shard = cluster.members[1]
        is_due = steps > 3 and isinstance(request, request_type) and not shard.down
        if is_due and cluster.fabric.loop.running() is shard.process:
            shard.crash(silently=True)

    trained = train("ab", optimizer, separate=True, on_request=crash)
    assert 1.0 < np.diff(trained.times).max() < FAILOVER
    assert trained.weights == weights_on_one_host(optimizer)
