"""A script's state reaches newcomers and the driver by the best route, whatever the network does."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from itertools import permutations
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.frameworks.driver.states import StateService
from nodes.frameworks.member.interface import SavedState, StateKey
from nodes.frameworks.messages import CommitState, RegisterState, ScriptSetup
from nodes.frameworks.state_files import STATE_STORE
from nodes.frameworks.worker.link import DriverLink
from nodes.frameworks.worker.states import WorkerFiles, WorkerStore
from paramserver.errors import BlobUnavailable, ParamserverError, TryAgain, WrongAttempt
from paramserver.files.messages import BlobRange, ReadBlobs, WriteBlobs, split_body
from paramserver.rpc import collect_handlers
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import Process, SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace

RANGE_BYTES = 1 << 16
CONTENT = Random(0).randbytes(40 * RANGE_BYTES + 5)
TRANSFER_SECONDS = 4.0
"""The time in which a link carries `CONTENT` once."""
TIMEOUT = 10.0
RECOVERY_TIMEOUT = 20.0
KEY = StateKey("admission", 2)
NEWCOMERS = (1, 2, 3, 4)


class Lab:
    """Five workers and a `StateService` on a host each. The object itself stands in for the driver."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.loop = SimulatedLoop(1)
        self.fabric = Fabric(self.loop, Trace())
        self.fabric.bandwidth = len(CONTENT) / TRANSFER_SECONDS
        self.cluster = Cluster(
            self.fabric,
            [(False, False)] * 5,
            timeout=TIMEOUT,
            recovery_timeout=RECOVERY_TIMEOUT,
            work=0.01,
            replicas=1,
            hosts="abcde",
        )
        self.workers = self.cluster.members
        self.spec: Any = SimpleNamespace(
            attempt=1, timeout=TIMEOUT, recovery_timeout=RECOVERY_TIMEOUT
        )
        self.plan = SimpleNamespace(resume=None)
        self.service = StateService(directory)
        self.files: list[WorkerFiles] = []
        self.stores: list[WorkerStore] = []
        self.commits: list[int] = []
        self.returns = 0

    def run(self, test: Callable[[], Awaitable[None]], shared: Iterable[int] = ()) -> None:
        """Run a test, in which the workers ``shared`` see the driver's folder."""

        async def main() -> None:
            self.cluster.host.start()
            host = await self.cluster.host.running()
            host.requests.add(collect_handlers(self.service))
            host.files.stores[STATE_STORE] = self.service
            async with self.service, asyncio.timeout(1000):
                self.begin_attempt(1)
                serving = []
                for index, worker in enumerate(self.workers):
                    worker.start()
                    link = DriverLink(await worker.running(), "run")
                    link.address = self.cluster.address
                    folder = self.service.folder if index in shared else "/elsewhere"
                    files = WorkerFiles(ScriptSetup("run", "", "0", str(folder)), worker.name)
                    self.files.append(files)
                    self.stores.append(WorkerStore(link, files, self._return_outputs, self.spec))
                    serving.append(self.on(index, self.stores[index].serve()))
                await test()
            assert not self.service.folder.exists()

        try:
            self.loop.run_until_complete(main())
            assert not self.loop.violations
        finally:
            unwind(self.loop)
            self.loop.close()

    def begin_attempt(self, attempt: int) -> None:
        self.spec = SimpleNamespace(**{**vars(self.spec), "attempt": attempt})
        driver: Any = self
        self.service.begin_attempt(driver)

    async def _return_outputs(self) -> None:
        self.returns += 1

    async def commit_state(self, file: Path, step: int, outcome: object, stall: float) -> None:
        assert self.returns > len(self.commits), "the script's files arrive before its checkpoint"
        assert await asyncio.to_thread(file.read_bytes) == CONTENT
        self.commits.append(step)

    def on[T](self, worker: int, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        return self.loop.create_task(work, context=self.workers[worker].process.context.copy())

    def save(self, worker: int = 0, step: int = 10, *, checkpoint: bool) -> SavedState:
        file = self.files[worker].new()
        file.write_bytes(CONTENT)
        return SavedState(file, step, checkpoint)

    def offer(self) -> asyncio.Task[None]:
        return self.on(0, self.stores[0].offer(KEY, self.save(checkpoint=False)))

    def commit(self, worker: int = 0, step: int = 10) -> asyncio.Task[None]:
        return self.on(worker, self.stores[worker].commit(self.save(worker, step, checkpoint=True)))

    def fetch(self, worker: int, key: StateKey | None = KEY) -> asyncio.Task[Path | None]:
        return self.on(worker, self.stores[worker].fetch(key, lambda: None))

    async def join(self, workers: Iterable[int] = NEWCOMERS, key: StateKey | None = KEY) -> float:
        """Fetch a state on several workers at once, check it, and return the seconds that it took."""

        async def load(worker: int) -> None:
            file = await self.fetch(worker, key)
            assert file is not None
            assert file.read_bytes() == CONTENT
            assert self.files[worker].fetched_step == 10
            file.unlink()

        started = self.loop.time()
        await asyncio.gather(*map(load, workers))
        return self.loop.time() - started

    def separate_workers(self, links: set[tuple[str, str]]) -> None:
        for one, other in permutations(self.workers, 2):
            links.add((one.name, other.name))

    def sent(self) -> list[float]:
        """Return the number of states that the driver and each worker have sent."""
        peers = [self.cluster.host, *self.workers]
        return [round(peer.process.traffic.bytes / len(CONTENT), 1) for peer in peers]

    def stored(self, folder: Path | None = None) -> list[Path]:
        return [path for path in (folder or self.directory).rglob("*") if path.is_file()]


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Lab:
    caplog.set_level(logging.ERROR)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("paramserver.files.messages.CHUNK_SIZE", RANGE_BYTES)
    return Lab(tmp_path)


def test_concurrent_joins_take_one_transfer_and_bypass_the_driver(lab: Lab) -> None:
    async def test() -> None:
        await lab.offer()
        assert await lab.join() < 1.25 * TRANSFER_SECONDS
        driver, *workers = lab.sent()
        assert driver == 0
        assert sorted(workers) == [0, 1, 1, 1, 1]
        assert "WriteBlobs" not in lab.fabric.traffic

    lab.run(test)


@pytest.mark.parametrize(("firewall", "delay"), [("refused", 0.0), ("silent", 2.0)])
def test_the_driver_relays_where_links_are_blocked(lab: Lab, firewall: str, delay: float) -> None:
    async def test() -> None:
        lab.separate_workers(getattr(lab.fabric, firewall))
        await lab.offer()
        assert await lab.join([1, 2]) < delay + 2.25 * TRANSFER_SECONDS
        assert await lab.join([3]) < delay + 1.25 * TRANSFER_SECONDS
        assert lab.sent() == [3, 1, 0, 0, 0, 0]
        for store in lab.stores:
            store.release(KEY)
        await asyncio.sleep(0.1)
        assert not lab.stored()

    lab.run(test)


def test_the_state_of_an_unreachable_source_is_relayed_once(lab: Lab) -> None:
    async def test() -> None:
        lab.fabric.refused.update((worker.name, "peer-0") for worker in lab.workers)
        await lab.offer()
        assert await lab.join() < 1.3 * TRANSFER_SECONDS
        assert lab.sent()[:2] == [1, 1]

    lab.run(test)


def test_a_shared_folder_needs_no_transfer(lab: Lab) -> None:
    async def test() -> None:
        state = lab.save(checkpoint=True)
        await lab.on(0, lab.stores[0].offer(KEY, state))
        await lab.on(0, lab.stores[0].commit(state))
        await lab.join([1, 2])
        assert len({path.stat().st_ino for path in lab.stored()}) == 1
        assert not any(lab.sent())
        lab.separate_workers(lab.fabric.refused)
        await lab.join([3])
        assert lab.sent() == [1, 0, 0, 0, 0, 0]

    lab.run(test, shared=[0, 1, 2])


@pytest.mark.parametrize("silently", [False, True])
def test_the_chain_closes_around_a_dead_newcomer(lab: Lab, silently: bool) -> None:
    async def test() -> None:
        await lab.offer()
        doomed = lab.fetch(1)
        await asyncio.sleep(0.1)
        lab.loop.call_later(TRANSFER_SECONDS / 2, lambda: lab.workers[1].crash(silently=silently))
        assert await lab.join([2, 3]) < 1.3 * TRANSFER_SECONDS + silently * TIMEOUT
        assert lab.sent()[0] == 0
        assert lab.sent()[1] < 1.3, "the ranges that had arrived are kept"
        doomed.cancel()

    lab.run(test)


def test_the_wait_for_a_dead_source_is_bounded(lab: Lab) -> None:
    async def test() -> None:
        await lab.offer()
        lab.loop.call_later(TRANSFER_SECONDS / 2, lambda: lab.workers[0].crash(silently=True))
        with pytest.raises(TryAgain, match="from peer-0 or the driver made no progress for 20 s"):
            await lab.fetch(1)
        assert not lab.stored(lab.files[1].new().parent)

    lab.run(test)


def test_a_checkpoint_gives_way_to_a_join(lab: Lab) -> None:
    async def test() -> None:
        commit = lab.commit()
        await asyncio.sleep(0.2)
        await lab.offer()
        assert await lab.join([1]) < 1.25 * TRANSFER_SECONDS
        await asyncio.wait_for(commit, TRANSFER_SECONDS)
        assert lab.commits == [10]

    lab.run(test)


def test_slow_progress_is_no_failure(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """A single range takes longer than every timeout, on each of three hops."""
    monkeypatch.setattr("paramserver.files.messages.CHUNK_SIZE", len(CONTENT))
    lab.fabric.bandwidth = len(CONTENT) / (2 * RECOVERY_TIMEOUT)

    async def test() -> None:
        lab.fabric.refused.update((worker.name, "peer-0") for worker in lab.workers)
        await lab.offer()
        assert await lab.join([1, 2]) > 6 * RECOVERY_TIMEOUT

    lab.run(test)


def test_lost_replies_and_damaged_ranges_are_repeated(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked: list[bytes] = []
    lost: set[type] = set()

    def damage_every_other_time(ranges: list[BlobRange], body: memoryview, checksum: int) -> object:
        if ranges[0].offset == 20 * RANGE_BYTES:
            checked.append(bytes(body)[:: 1 if len(checked) % 2 else -1])
            body = memoryview(checked[-1])
        return split_body(ranges, body, checksum)

    def lose_once(client: Process, server: Process, request: object, _: object) -> None:
        if type(request) in {RegisterState, WriteBlobs, CommitState, ReadBlobs} - lost:
            lost.add(type(request))
            lab.fabric.cut(client.name, server.name)

    async def test() -> None:
        await lab.commit(step=10)
        await lab.commit(step=20)
        assert lab.commits == [10, 20]
        assert len(lab.stored()) == 1, "only the newest state is kept"
        await lab.offer()
        await lab.join([1])
        assert (len(checked), len(lost), lab.sent()[0]) == (6, 4, 0)

    for end in ("client", "server"):
        monkeypatch.setattr(f"paramserver.files.{end}.split_body", damage_every_other_time)
    lab.fabric.on_reply = lose_once
    lab.run(test)


def test_a_stale_state_is_neither_served_nor_committed(lab: Lab) -> None:
    async def test() -> None:
        await lab.offer()
        for generation in (1, 3):
            with pytest.raises(BlobUnavailable, match=f"admission {generation}"):
                await lab.fetch(1, StateKey("admission", generation))
        lab.begin_attempt(2)
        assert not lab.stored(lab.service.folder)
        for request in (lab.fetch(1), lab.offer(), lab.commit()):
            with pytest.raises(WrongAttempt):
                await request

    lab.run(test)


def test_an_attempt_starts_from_its_checkpoint(lab: Lab) -> None:
    async def test() -> None:
        assert await lab.fetch(0, None) is None
        checkpoint = SimpleNamespace(step=10, fetch=lambda _, path: path.write_bytes(CONTENT))
        lab.plan.resume = SimpleNamespace(checkpoint=checkpoint)
        await lab.join([0, 1], None)
        assert lab.sent()[0] == 1

    lab.run(test, shared=[0])


@pytest.mark.parametrize("has_successor", [False, True])
def test_an_interrupted_upload_is_deleted(lab: Lab, has_successor: bool) -> None:
    async def test() -> None:
        commit = lab.commit()
        await asyncio.sleep(TRANSFER_SECONDS / 2)
        lab.workers[0].crash(silently=True)
        commit.cancel()
        (upload,) = lab.stored(lab.service.folder)
        assert upload.stat().st_size
        if has_successor:
            await lab.commit(1, step=11)
        else:
            await asyncio.sleep(RECOVERY_TIMEOUT + TIMEOUT + 2)
        assert not upload.exists()

    lab.run(test)


def test_a_failed_commit_for_a_dead_worker_prints_no_traceback(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def commit_state(*_: object) -> None:
        lab.workers[0].crash(silently=False)
        await asyncio.sleep(TIMEOUT)
        raise TryAgain("attempt 1 has ended")

    async def test() -> None:
        with monkeypatch.context() as patch, contextlib.suppress(ParamserverError):
            patch.setattr(lab, "commit_state", commit_state)
            await lab.commit()
        await lab.commit(1)
        gc.collect()
        assert "never retrieved" not in caplog.text

    lab.run(test, shared=[0, 1])
