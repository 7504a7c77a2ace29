"""Runs whose shards write and load their checkpoints, in simulated clusters."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from paramserver.base.waiting import cancel_and_wait
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.messages import RelayFile
from paramserver.checkpoint.runs.saved import MODEL_FILE, Checkpoint
from paramserver.errors import BadCheckpoint
from paramserver.training.driver.table_saver import TableSaver
from paramserver.training.result import Result
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.durability import MemoryDirectory, virtual_wall_clock
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import simulate, unwind
from tests.harness.simulation.scenario import generate_scenario
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.training import ArithmeticTask, RunOutcome, SimulatedRun

INTERVAL = 0.2
KEPT = 2


class World:
    """Up to three shards with one replica per slice, two workers, and a run in their storage."""

    def __init__(self, loop: SimulatedLoop, consistency: str, output: Path) -> None:
        self.loop = loop
        self.output = output
        specs = (generate_scenario(seed).spec for seed in range(1000))
        specs = (one for one in specs if not one.table.rows)
        spec = next(
            one
            for one in specs
            if one.table.consistency == consistency and one.table.slices > 2 and not one.uses_solver
        )
        epochs = 6 if consistency == "bsp" else 10
        self.spec = spec.model_copy(update={"epochs": epochs, "min_workers": 1, "min_shards": 1})
        self.cluster = Cluster(
            Fabric(loop, Trace()),
            [(True, False)] * 3 + [(False, True)] * 2,
            timeout=spec.timeout,
            recovery_timeout=spec.recovery_timeout,
            work=0.3,
            replicas=1,
        )
        self.storage = self.cluster.storage = MemoryDirectory()
        self.log = CheckpointLog(self.storage.sub("run/checkpoints"))
        self.sent: list[type] = []
        self.cluster.fabric.request_hooks.append(lambda message: self.sent.append(type(message)))

    async def start(self, shards: int) -> asyncio.Task[RunOutcome]:
        """Start a cluster, and a driver that resumes from the directory."""
        host = self.cluster.host
        members = self.cluster.members
        host.start()
        await asyncio.sleep(1)
        for member in (*members[:shards], *members[3:]):
            member.start()
        await asyncio.sleep(3)
        peer = await host.running()
        self.run = SimulatedRun(peer, self.spec, self.output, INTERVAL, self.log.directory)
        return self.loop.create_task(self.run.run(), context=host.process.context.copy())

    async def crash(self, training: asyncio.Task[RunOutcome]) -> None:
        for member in (*self.cluster.members, self.cluster.host):
            if member.starts and not member.down:
                member.crash(silently=False)
        with contextlib.suppress(Exception):
            await cancel_and_wait(training)

    @property
    def checkpoints(self) -> list[str]:
        """The folders of the committed checkpoints, the newest first."""
        return [self.log.read(position).folder for position in self.log.listing().checkpoints]

    @property
    def newest(self) -> Checkpoint:
        return Checkpoint.of(self.log, self.log.read(self.log.listing().checkpoints[0]))

    @property
    def folders(self) -> set[str]:
        return {key.partition("/")[0] for key in self.log.directory.list("")} - {"log"}

    async def wait_for_checkpoints(self, count: int) -> None:
        seen = set(self.checkpoints)
        count += len(seen)
        while len(seen := seen | set(self.checkpoints)) < count:
            assert not (self.output / MODEL_FILE).exists(), "the run is too short"
            await asyncio.sleep(0.01)


def play(
    script: Callable[[World], Awaitable[None]], output: Path, consistency: str = "bsp"
) -> None:
    loop = SimulatedLoop(1)
    random.seed(1)
    try:
        with virtual_wall_clock(loop):
            world = World(loop, consistency, output)
            loop.run_until_complete(asyncio.wait_for(script(world), 300))
            assert not loop.violations
    finally:
        unwind(loop)
        loop.close()


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 100), marks=pytest.mark.long)])
def test_runs_survive_random_faults(seeds: range) -> None:
    results = (simulate(seed, storage=True) for seed in seeds)
    assert not "\n".join(
        f"scripts/simulate --storage --seed {result.seed}: {result.failure}"
        for result in results
        if result.failure is not None
    )


@pytest.mark.parametrize(
    ("consistency", "before", "after"),
    [
        ("bsp", 3, 2),
        ("ssp", 1, 3),
        ("asp", 2, 1),
    ],
)
def test_a_restarted_cluster_of_another_size_loads_its_own_slices(
    consistency: str, before: int, after: int, tmp_path: Path
) -> None:
    async def script(world: World) -> None:
        training = await world.start(before)
        await world.wait_for_checkpoints(KEPT + 2)
        await world.crash(training)
        assert len(world.folders) <= KEPT + 1
        saved = world.newest
        training = await world.start(after)
        await world.wait_for_checkpoints(1)
        assert world.newest.step >= saved.step > 0
        assert RelayFile not in world.sent, "slices passed through the driver"
        outcome = await training
        assert outcome.spec.resumed
        check_final_state(outcome, fault_free=False)
        assert world.folders == set(world.checkpoints)
        assert len(world.checkpoints) == KEPT

    play(script, tmp_path, consistency)


def test_a_run_restarts_from_the_storage_when_a_last_replica_is_lost(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        training = await world.start(3)
        await world.wait_for_checkpoints(1)
        world.cluster.members[1].crash(silently=False)
        outcome = await training
        assert outcome.spec.resumed
        check_final_state(outcome, fault_free=False)
        assert world.folders == set(world.checkpoints)

    play(script, tmp_path)


@pytest.mark.parametrize("fault", ["diverged", "full disk"])
def test_a_failing_checkpoint_leaves_nothing_and_spares_the_last_good_one(
    fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(world: World) -> None:
        training = await world.start(2)
        await world.wait_for_checkpoints(KEPT)
        good = world.checkpoints[:KEPT]
        monkeypatch.setattr(ArithmeticTask, "has_diverged", lambda *_: fault == "diverged")
        world.storage.full = fault == "full disk"
        while caplog.text.count("checkpoint skipped") < 2:
            await asyncio.sleep(0.01)
        assert world.checkpoints == good
        assert world.folders == set(good)
        await world.crash(training)
        world.storage.full = False
        check_final_state(await (await world.start(1)), fault_free=False)

    play(script, tmp_path)


def test_a_run_that_ends_with_an_exploded_loss_keeps_its_stored_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def script(world: World) -> None:
        training = await world.start(2)
        await world.wait_for_checkpoints(1)
        good = world.checkpoints[0]
        monkeypatch.setattr(ArithmeticTask, "has_diverged", lambda *_: True)
        await training
        assert good in world.checkpoints
        assert world.folders == set(world.checkpoints)

    play(script, tmp_path)


def test_the_fallback_model_has_the_weights_that_were_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked = []
    monkeypatch.setattr(ArithmeticTask, "has_diverged", lambda _, one: checked.append(one))

    async def script(world: World) -> None:
        await world.start(2)
        await world.wait_for_checkpoints(2)
        expected = checked[-1]
        driver = world.run._driver
        host = world.cluster.host
        assert driver is not None
        saver = TableSaver(driver.plan, world.run.spec, await host.running(), tmp_path, None)
        saving = saver.save_fallback(Result("run", "simulation"))
        kept = await world.loop.create_task(saving, context=host.process.context.copy())
        assert kept == "the model of the last checkpoint"
        assert not np.array_equal(expected, checked[0])
        assert np.array_equal(load_file(tmp_path / MODEL_FILE)["weights"], expected)

    play(script, tmp_path)


def test_a_run_whose_only_checkpoint_is_damaged_does_not_resume(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        training = await world.start(2)
        await world.wait_for_checkpoints(1)
        await world.crash(training)
        key = next(key for key in world.storage.files if key.endswith("0001-0000.safetensors"))
        world.storage.files[key] = world.storage.files[key][:-4] + b"junk"
        with pytest.raises(BadCheckpoint, match=f"{key} is damaged"):
            await (await world.start(2))
        assert key in world.storage.files

    play(script, tmp_path)


def test_shards_without_the_storage_load_a_checkpoint_through_the_driver(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        training = await world.start(2)
        await world.wait_for_checkpoints(1)
        await world.crash(training)
        world.cluster.storage = None
        outcome = await (await world.start(2))
        assert outcome.spec.resumed
        assert RelayFile in world.sent
        check_final_state(outcome, fault_free=False)

    play(script, tmp_path)


def test_a_shard_with_another_folder_writes_through_the_driver(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        first, second = world.cluster.members[:2]
        world.spec = world.spec.model_copy(update={"min_shards": 2})
        training = await world.start(1)
        await first.running()
        world.cluster.storage = MemoryDirectory()
        second.start()
        await world.wait_for_checkpoints(1)
        assert RelayFile in world.sent
        for name in world.newest.manifest.files:
            world.newest.read(name)
        await world.crash(training)

    play(script, tmp_path)
