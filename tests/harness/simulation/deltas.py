"""Generates the scenarios whose workers stream deltas in SSP and ASP."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import replace
from random import Random
from string import ascii_lowercase
from typing import Any
from unittest import mock

from paramserver.checkpoint.runs.snapshots import RunSnapshots
from paramserver.config.spec.run import PretrainedLayer, TableRunSpec
from paramserver.config.spec.table import Compression, Optimizer
from paramserver.errors import RequestFailed
from paramserver.scheduler.messages import Report
from paramserver.worker.reporter import Reporter
from tests.harness.simulation.faults import LATE_FAILOVER, TERMINATE, Fault
from tests.harness.simulation.scenario import Scenario, generate_dense, with_hosts, with_lost_slices
from tests.harness.simulation.slow_network import CODECS

SGD = Optimizer(name="sgd", learning_rate=1.0)
SIZES = 0, 4096, 4096, 6144
"""The least sizes of a table. The larger ones have a slice for each fragment, or more."""
COMPRESSION_RATE = 0.8
"""Fraction of the runs that have a codec, which they use only between hosts."""
SLOW_LINK_EVERY = 6
"""In one of this many seeds, a slow link makes ASP workers change their number of fragments."""
SLOW_LINK_SIZE = 7168
LOST_PLANS_EVERY = 8
"""In one of this many seeds, workers miss `LOST_PLAN_RATE` of the replies to their reports."""
LOST_PLAN_RATE = 0.1
LATE_FAILOVER_EVERY = 30
"""In one of this many seeds, an idle worker learns of a failover only after the others have ended."""
MAX_SNAPSHOT_DELAY = 1.0
"""Seconds between a checkpoint's progress and its weights, at most."""
SPREAD_RATE = 0.5
"""Fraction of the scenarios that give each member its own host, before `with_hosts` spreads more."""


def generate_deltas(seed: int) -> Scenario:
    """Generate an SSP or ASP scenario in which unequal workers push deltas."""
    rng = Random(f"deltas {seed}")
    scenario = generate_dense(rng, seed, plain=True)
    has_slow_link = seed % SLOW_LINK_EVERY == SLOW_LINK_EVERY - 1
    while scenario.spec.table.consistency not in (("asp",) if has_slow_link else ("asp", "ssp")):
        scenario = generate_dense(rng, seed, plain=True)
    spec = _with_local_steps(rng, scenario.spec)
    stretch = rng.choice((1, 3))  # shares and exchanges make the run longer than one with gradients
    stalls = rng.random() < 0.5
    scenario = replace(
        scenario,
        spec=spec,
        faults=tuple(one._replace(at=one.at * stretch, stalls=stalls) for one in scenario.faults),
        shard_memory=None,  # it was only enough for the smaller table
        speeds=tuple(rng.choice((1, 1, 3, 20)) for _ in scenario.members),
        bandwidth=rng.choice((None, None, None, 4 * spec.table.size / 0.1)),
        has_gpus=rng.random() < 0.7,
    )
    if has_slow_link:
        scenario = _with_slow_link(rng, scenario)
    if seed % LATE_FAILOVER_EVERY == 22:
        return _with_late_failover(scenario)
    if not scenario.resizes and not scenario.neighbors:
        scenario = _with_interruption(rng, scenario)
    if rng.random() < SPREAD_RATE:
        hosts = ascii_lowercase[: len(scenario.members)]
        return replace(scenario, hosts=hosts)
    return with_hosts(rng, scenario)


def _with_local_steps(rng: Random, spec: TableRunSpec) -> TableRunSpec:
    """Let a run push deltas, perhaps with several fragments, a codec and barriers."""
    compression = Compression(codec=rng.choice((*CODECS, "int2", "int2")), density=0.5)
    table = {
        "size": max(spec.table.size, rng.choice(SIZES)),
        "compression": compression if rng.random() < COMPRESSION_RATE else None,
    }
    pretrains = spec.epochs > 1 and rng.random() < 0.2
    changes = {
        "table": spec.table.model_copy(update=table),
        "local_optimizer": SGD,
        "local_steps": rng.choice((1, 2, 4, 4, 9)),
        "auto_local_steps": spec.table.consistency == "asp" and rng.random() < 0.7,
        "validation_examples": rng.choice((0, 0, 16)),
        "pretraining": (PretrainedLayer(name="first", epochs=1),) * pretrains,
    }
    return spec.model_copy(update=changes)


def _with_slow_link(rng: Random, scenario: Scenario) -> Scenario:
    """Let the exchange of a quarter of the model take several steps, with slices for smaller parts."""
    table = scenario.spec.table.model_copy(update={"size": SLOW_LINK_SIZE})
    changes = {"table": table, "auto_local_steps": True, "epochs": 3 * scenario.spec.epochs}
    return replace(
        scenario,
        spec=scenario.spec.model_copy(update=changes),
        work=min(scenario.work, 0.01),
        bandwidth=4 * SLOW_LINK_SIZE / rng.choice((0.02, 0.05, 0.2)),
        has_gpus=True,
    )


def _with_late_failover(scenario: Scenario) -> Scenario:
    """Let the first evaluation begin while a worker's map still names a deposed primary."""
    spec = scenario.spec
    table = spec.table.model_copy(update={"size": max(SIZES)})
    changes = {"table": table, "validation_examples": 16, "min_shards": 3, "min_workers": 2}
    shard = True, False
    worker = False, True
    return Scenario(
        members=(shard, shard, shard, worker, worker),
        spec=spec.model_copy(update=changes),
        work=scenario.work,
        slow=0.0,
        lossy=0.0,
        checkpoint_interval=scenario.checkpoint_interval,
        faults=(Fault(LATE_FAILOVER, 0.0, spec.timeout / 4, "host", "peer-3"),),
        replicas=2,
        speeds=(1, 1, 1, 3, 1),
    )


def _with_interruption(rng: Random, scenario: Scenario) -> Scenario:
    """Perhaps stop the run, let a worker come and go, terminate a peer, or lose a last replica."""
    kind = rng.choice(("stop", "visit", "terminate", "restore", *["none"] * 5))
    at = rng.uniform(1.0, 2.0 + 10 * scenario.work)
    seconds = rng.uniform(0.1, 3.0)
    count = len(scenario.members)
    quiet = replace(scenario, faults=(), lossy=0.0, controlled=False)
    if kind == "stop":
        return replace(quiet, stops_after=rng.randint(1, 4))
    if kind == "visit":
        return replace(
            quiet,
            members=(*scenario.members, (False, True)),
            work=max(scenario.work, 0.1),
            joins=((rng.uniform(0.0, 1.0), f"peer-{count}"),),
            faults=(Fault(TERMINATE, at, seconds, f"peer-{count}", "host"),),
        )
    if kind == "terminate":
        fault = Fault(TERMINATE, at, seconds, f"peer-{rng.randrange(count)}", "host")
        return replace(scenario, faults=(*scenario.faults, fault))
    if kind == "restore":
        return with_lost_slices(rng, scenario)
    return scenario


@contextlib.contextmanager
def late_snapshots(seed: int) -> Iterator[None]:
    """Let a checkpoint's weights get well ahead of its progress, as they do if a shard is busy."""
    rng = Random(f"snapshots {seed}")
    take = RunSnapshots._snapshot_now

    async def take_late(snapshots: RunSnapshots, *arguments: Any) -> Any:
        await asyncio.sleep(rng.choice((0.0, MAX_SNAPSHOT_DELAY)) * rng.random())
        return await take(snapshots, *arguments)

    with mock.patch.object(RunSnapshots, "_snapshot_now", take_late):
        yield


@contextlib.contextmanager
def lost_plans(seed: int) -> Iterator[None]:
    """Perhaps lose some plans on their way to a training worker, which must cost it no examples."""
    rng = Random(f"plans {seed}")
    rate = LOST_PLAN_RATE if seed % LOST_PLANS_EVERY == 6 else 0.0
    request = Reporter._request

    async def request_lossily(reporter: Reporter, message: Any, body: bytes = b"") -> Any:
        reply = await request(reporter, message, body)
        if isinstance(message, Report) and message.deltas is not None and rng.random() < rate:
            raise RequestFailed("the simulator has dropped a plan")
        return reply

    with mock.patch.object(Reporter, "_request", request_lossily):
        yield
