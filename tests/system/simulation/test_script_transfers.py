"""A script's run copes with state transfers that are slow, interrupted or behind a checkpoint."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest import mock

import pytest

from nodes.frameworks.member.interface import SavedState
from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.state_files import StateFile
from nodes.frameworks.worker.states import WorkerStore
from paramserver.base import PATIENCE
from paramserver.files.messages import BlobRange, Chunks
from tests.harness.simulation.runner import simulate_scenario
from tests.harness.simulation.scripts.run import ScriptRun
from tests.harness.simulation.scripts.scenario import SHARD, WORKER, ScriptScenario
from tests.harness.simulation.scripts.script import State

RECOVERY_TIMEOUT = 3.0
STEPS = 24
SCENARIO = ScriptScenario(
    (SHARD, WORKER, WORKER, WORKER),
    STEPS,
    work=0.3,
    min_workers=2,
    recovery_timeout=RECOVERY_TIMEOUT,
    in_place=False,
    uses_main=False,
    joins=((2.5, "peer-3"),),
    limits=(("paramserver.files.messages.CHUNK_SIZE", 1),),
)


class Observer:
    """Simulates `SCENARIO`, and keeps what the last worker to begin a collective has seen."""

    def __init__(self) -> None:
        self.run: ScriptRun
        self.members = 0
        self.step = 0

    def train(self, in_last_step: Callable[[], None] = lambda: None) -> None:
        async def before_collective(run: ScriptRun, member: ScriptMember, state: State) -> str:
            self.run = run
            self.members = len(member.members)
            self.step = state.step
            if state.step == STEPS - 1:
                in_last_step()
            return f"step {state.step}"

        with mock.patch.object(ScriptRun, "before_collective", before_collective):
            assert simulate_scenario(SCENARIO, 0).failure is None
        assert self.members == 3

    @property
    def is_joining(self) -> bool:
        """True in the late worker's process, while the others wait for it."""
        return self.members == 3 and self.run.loop.running().name == "peer-3"


def test_a_join_does_not_wait_for_a_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    observer = Observer()
    commit = WorkerStore.commit
    members: list[int] = []
    steps: list[int] = []

    async def commit_late(store: WorkerStore, state: SavedState) -> None:
        members.append(observer.members)
        for _ in range(100):
            if observer.step < STEPS - 1:
                await asyncio.sleep(0.2)
        members.append(observer.members)
        steps.append(observer.step)
        await commit(store, state)

    monkeypatch.setattr(WorkerStore, "commit", commit_late)
    observer.train()
    assert members[:2] == [2, 3]
    assert steps[0] == STEPS - 1, "the run has trained on during the first upload"


def test_a_slow_newcomer_stays_and_all_copies_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    observer = Observer()
    write = StateFile.write
    respond = StateFile.respond
    copies: set[StateFile] = set()
    times: list[float] = []
    leftovers: list[StateFile] = []

    async def write_slowly(file: StateFile, chunks: Chunks) -> None:
        if observer.is_joining:
            copies.add(file)
            times.append(observer.run.loop.time())
            await asyncio.sleep(2.0)
        await write(file, chunks)

    async def record_copy(file: StateFile, ranges: list[BlobRange], wait: float) -> object:
        copies.add(file)
        return await respond(file, ranges, wait)

    monkeypatch.setattr(StateFile, "write", write_slowly)
    monkeypatch.setattr(StateFile, "respond", record_copy)
    observer.train(lambda: leftovers.extend(file for file in copies if file.path.exists()))
    assert times[-1] - times[0] > PATIENCE * RECOVERY_TIMEOUT
    assert not leftovers


def test_the_death_of_the_source_costs_one_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    observer = Observer()
    respond = StateFile.respond
    write = StateFile.write
    deaths: list[float] = []
    arrivals: list[float] = []

    async def die_midway(file: StateFile, ranges: list[BlobRange], wait: float) -> object:
        if observer.members == 3 and ranges[0].offset == 30 and not deaths:
            deaths.append(observer.run.loop.time())
            observer.run.crash(observer.run.loop.running().name, seconds=0.1)
        return await respond(file, ranges, wait)

    async def record_arrival(file: StateFile, chunks: Chunks) -> None:
        await write(file, chunks)
        if deaths and file.is_complete and observer.run.loop.running().name == "peer-3":
            arrivals.append(observer.run.loop.time())

    monkeypatch.setattr(StateFile, "respond", die_midway)
    monkeypatch.setattr(StateFile, "write", record_arrival)
    observer.train()
    assert arrivals[0] - deaths[0] < RECOVERY_TIMEOUT
    assert observer.run.state is not None
    assert observer.run.state["attempt"] == 1
