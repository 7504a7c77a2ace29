"""A script's state reaches the driver and the joining workers, as a link or in pieces."""

from __future__ import annotations

import asyncio
import gc
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from nodes.frameworks.driver.states import StateService
from nodes.frameworks.messages import PIECE_BYTES, PutState, ScriptSetup
from nodes.frameworks.worker.link import DriverStore, WorkerFiles
from paramserver.base import cancel_and_wait
from paramserver.errors import BadMessage, Rejected, TryAgain
from paramserver.rpc import collect_handlers
from paramserver.training import SavedState


class Cluster:
    """Stands in for the driver of attempt 1, and for a link that delivers every request twice."""

    def __init__(self, service: StateService) -> None:
        self.spec, self.plan = SimpleNamespace(attempt=1, timeout=60), SimpleNamespace(resume=None)
        self.commits: list[tuple[bytes, int]] = []
        self.returns = 0
        self.damages, self._handlers = False, collect_handlers(service)

    async def return_outputs(self) -> None:
        self.returns += 1

    async def commit_state(self, file: Path, step: int, outcome: object) -> None:
        assert self.returns > len(self.commits), "the script's files arrive before its checkpoint"
        self.commits.append((await asyncio.to_thread(file.read_bytes), step))

    async def request(self, message: Any, body: bytes = b"", into: memoryview | None = None) -> Any:
        body = body[::-1] if self.damages and isinstance(message, PutState) else body
        request: Any = SimpleNamespace(message=message, body=memoryview(body))
        for _ in range(2):
            response = await self._handlers[type(message)](request)
        if into is not None:
            into[:] = bytes(response.body[0])[:: -1 if self.damages else 1]
        return response.message


@pytest.mark.parametrize("shared", [True, False])
async def test_a_state_is_committed_once_and_served_to_its_joiners(
    shared: bool, tmp_path: Path, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    content = rng.bytes(PIECE_BYTES + 100)
    async with StateService(tmp_path) as service:
        cluster: Any = Cluster(service)
        service.begin_attempt(cluster)
        setup = ScriptSetup("r", "", "0", str(service.folder) if shared else "/elsewhere")
        main, joiner = (
            DriverStore(cluster, WorkerFiles(setup, n), cluster.return_outputs, cluster.spec)
            for n in "ab"
        )

        async def publish(step: int, generation: int) -> None:
            (file := main.files.new()).write_bytes(content)
            await main.publish(SavedState(file, step, generation, checkpoint=True))

        assert await joiner.fetch(None) is None
        for generation in (2, 3):
            await publish(10 * generation, generation)
        assert cluster.commits == [(content, 20), (content, 30)]
        assert len(list(service.folder.iterdir())) == 2, "only the newest states are kept"
        with pytest.raises(Rejected, match="generation 2"):
            await joiner.fetch(2)
        fetched = await joiner.fetch(3)
        assert fetched is not None
        assert (fetched.read_bytes(), joiner.files.fetched_step) == (content, 30)
        assert (fetched.stat().st_nlink > 1) == shared
        if not shared:
            cluster.damages = True
            for transfer in (joiner.fetch(3), publish(40, 4)):
                with pytest.raises(BadMessage, match="damaged"):
                    await transfer
    assert not service.folder.exists()


async def test_a_failed_commit_for_a_dead_worker_prints_no_traceback(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    committing, died = asyncio.Event(), asyncio.Event()

    async def commit_state(*_: object) -> None:
        committing.set()
        await died.wait()
        raise TryAgain("attempt 1 has ended")

    async with StateService(tmp_path) as service:
        cluster: Any = Cluster(service)
        cluster.commit_state = commit_state
        service.begin_attempt(cluster)
        files = WorkerFiles(ScriptSetup("r", "", "0", str(service.folder)), "a")
        store = DriverStore(cluster, files, cluster.return_outputs, cluster.spec)
        (file := files.new()).write_bytes(b"state")
        worker = asyncio.create_task(store.publish(SavedState(file, 10, None, checkpoint=True)))
        await committing.wait()
        await cancel_and_wait(worker)
        died.set()
        await asyncio.wait(service._tasks)
    del service, cluster, store, worker
    gc.collect()
    assert "never retrieved" not in caplog.text


async def test_only_the_state_folders_of_killed_drivers_are_deleted(tmp_path: Path) -> None:
    StateService(tmp_path).folder.mkdir()
    (mine := tmp_path / ".states-of-mine").mkdir()
    async with StateService(tmp_path):
        pass
    assert os.listdir(tmp_path) == [mine.name]
