"""A driver's `ProjectService` and the working copies of its hosts, in one process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from nodes.frameworks.driver.project import DriverProject
from nodes.frameworks.project.client import ProjectClient
from nodes.frameworks.project.copy import WorkingCopy
from nodes.frameworks.project.messages import PROJECT_STORE, MainWorkerTerm, ReturnFiles
from nodes.frameworks.project.outputs import Baseline, Outputs
from nodes.frameworks.project.service import ProjectService
from nodes.frameworks.project.snapshot import ProjectSnapshot
from nodes.frameworks.settings import ProjectConfig, ScriptConfig
from nodes.frameworks.worker.link import DriverConnection
from paramserver.config import ClusterConfig
from paramserver.errors import Fenced
from paramserver.files import Cache, FileServer


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read(directory: Path) -> dict[str, str]:
    """Return the text of each file, except for the script and the run's directory."""
    paths = {str(path.relative_to(directory)): path for path in directory.rglob("*")}
    return {
        name: path.read_text()
        for name, path in paths.items()
        if path.is_file() and name != "train.py" and not name.startswith("out/")
    }


class Run:
    """A driver, which gets every request twice, and the earlier lists of files again."""

    def __init__(self, project: Path, *arguments: str, **settings: Any) -> None:
        config = ScriptConfig(project=ProjectConfig(in_place=False, **settings))
        driver = DriverProject(config, ["train.py", *arguments], Path("out"), Path("out"))
        self.project = project
        self.snapshot = driver.snapshot
        self.token = os.urandom(8).hex()
        folder = project.parent / self.token
        self.service = ProjectService(
            self.snapshot, driver.destination, folder, lambda: 1, 60, print
        )
        files = FileServer()
        files.stores[PROJECT_STORE] = self.service
        self._handlers = self.service.handlers | files.handlers
        pool: Any = self
        self.client = ProjectClient(DriverConnection(pool, ClusterConfig(), "driver:1", "run"))
        self.requests = Counter[type]()
        self.bytes = Counter[type]()
        self._late: list[Any] = []

    async def request(self, address: str, message: Any, body: Any, into: Any, **_: object) -> Any:
        self.requests[type(message)] += 1
        self.bytes[type(message)] += sum(map(len, into or body))
        handler: Any = self._handlers[type(message)]
        request = SimpleNamespace(message=message, body=memoryview(b"".join(body)))
        response, _ = await asyncio.gather(handler(request), handler(request))
        if isinstance(message, ReturnFiles):
            for late in self._late:
                with contextlib.suppress(Fenced):
                    await handler(late)
            self._late.append(request)
        if into is not None:
            into[0][:] = response.body[0]
        return response.message

    async def copy_to(self, host: str, limit: int = 1 << 30) -> WorkingCopy:
        loop = asyncio.get_running_loop()
        cache = Cache(self.project.parent / host, limit)
        copy = WorkingCopy(cache, self.token)

        def download(*arguments: Any) -> None:
            asyncio.run_coroutine_threadsafe(self.client.download(*arguments), loop).result()

        def create() -> None:
            entry = cache.hold(copy.name)
            copy.create(ProjectSnapshot(self.snapshot.manifest, cache), download, print, 60)
            entry.release()

        await asyncio.to_thread(create)
        return copy

    async def main_worker(self, host: str, generation: int = 1) -> tuple[Outputs, Path]:
        copy = await self.copy_to(host)
        outputs = Outputs(
            copy, self.client, Baseline(term=MainWorkerTerm(host, 1, generation), stamps={})
        )
        await outputs.take_over(self.snapshot.manifest, time.time_ns(), 60)
        return outputs, Path(copy.locate(str(self.project)))


async def sweep(outputs: Outputs) -> None:
    outputs.capture()
    await outputs.upload()
