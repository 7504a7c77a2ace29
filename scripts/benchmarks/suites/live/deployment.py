"""Runs ``train --follow`` and ``serve --follow`` on generated files, with one client."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import aiohttp
import numpy as np
import pyarrow as pa
from pyarrow import parquet

from paramserver.checkpoint.runs.versions import VersionReader
from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.errors import ParamserverError
from paramserver.files.cache import DIRECTORY_VARIABLE
from scripts.benchmarks.harness.commands import POLL_INTERVAL, RUN_TIMEOUT, Command, running
from scripts.benchmarks.harness.suite import Settings

FIELDS = DIM = 16
ROW_BYTES = 8 + 4 * DIM + 4
"""A key, its weights, and the one accumulator of row-wise AdaGrad."""
CHANGED = 0.001
"""The fraction of the rows that each file after the first changes."""
REQUEST_INTERVAL = 0.01
RECIPE = f"""
data.label = "clicked"
data.pipeline = [{{ type = "ids", columns = "C*" }}]
model.layers = [
  {{ type = "embedding_bag", units = {DIM}, optimizer = {{ name = "rowwise_adagrad" }} }},
  {{ type = "dense" }},
]
train.batch_size = 4096
train.epochs = 1
follow.settle = 0
"""


class Timeline(NamedTuple):
    """What happened to one file. Times are in Unix seconds.

    Attributes:
        arrived: When the file appeared in the folder.
        committed: When its version was committed.
        served: When the client first got an answer from that version.
        written: The bytes of the version's files and its manifest.
        longest_request: The seconds of the slowest request between arrival and that answer.
    """

    arrived: float
    committed: float
    served: float
    written: int
    longest_request: float


class Deployment(contextlib.AsyncExitStack):
    """A trainer with one peer and a service, for a sparse table of about ``parameters`` weights.

    Attributes:
        rows: The table's rows, all of which the first file creates.
        changed_rows: The rows that each further file changes.
        directory: Has the folders ``events``, ``output`` and ``cache``.
    """

    trainer: Command
    service: Command

    def __init__(self, settings: Settings, parameters: int, *train_options: str) -> None:
        super().__init__()
        self._settings = settings
        self._train_options = train_options
        self._ids_per_field = parameters // (FIELDS * DIM)
        self.rows = FIELDS * self._ids_per_field
        self.changed_rows = FIELDS * round(CHANGED * self._ids_per_field)
        self.directory = Path(self.enter_context(TemporaryDirectory(prefix="bench-")))
        self._output = self.directory / "output"
        self._reader = VersionReader(self._output)
        self._rng = np.random.default_rng(0)
        self._files = 0

    async def start(self) -> Timeline:
        """Start both commands, and learn the first file."""
        (self.directory / "events").mkdir()
        (self.directory / "live.toml").write_text(RECIPE)
        self.service = await self._run("serve", str(self._output), "--follow", "--listen=0")
        url = (await self.service.until_logged(r"(http://\S+)/predict"))[1]
        self._client = await self.enter_async_context(aiohttp.ClientSession(url))
        await self.start_trainer()
        return await self.learn_file()

    async def start_trainer(self) -> None:
        """Start the trainer, or resume it."""
        self.trainer = await self._run(
            *("train", f"{self.directory}/live.toml", f"--data={self.directory}/events"),
            *("--follow", f"--output={self._output}", "--resume=auto", "--peers=1"),
            *(f"--set=device.select={self._settings.device}", *self._train_options),
        )

    async def until_trainer_waits(self) -> None:
        """Wait until the trainer's status page says that it has its weights, and waits for a file."""
        url = (await self.trainer.until_logged(r"status page: (\S+)\n"))[1]
        async with asyncio.timeout(RUN_TIMEOUT), aiohttp.ClientSession(url) as page:
            while True:
                async with page.get("/status") as response:
                    if ((await response.json()).get("run") or {}).get("phase") == "wait":
                        return
                await asyncio.sleep(POLL_INTERVAL)

    async def _run(self, *arguments: str) -> Command:
        env = {**os.environ, DIRECTORY_VARIABLE: f"{self.directory}/cache"}
        command = running(["paramserver", *arguments], self._settings.cores, env)
        return await self.enter_async_context(command)

    async def learn_file(self) -> Timeline:
        """Add a file, and send requests until its version answers.

        Raises:
            ParamserverError: A request failed, the trainer exited, or the version took too long.
        """
        self._write_file()
        arrived = time.time()
        longest = 0.0
        while True:
            sent = time.time()
            version = await self._ask()
            served = time.time()
            longest = max(longest, served - sent)
            if version == self._files:
                break
            if self.trainer.process.returncode is not None or served > arrived + RUN_TIMEOUT:
                raise self.trainer.error(f"get version {self._files} served")
            await asyncio.sleep(REQUEST_INTERVAL)
        newest = self._reader.list()[0]
        checkpoint = self._reader.open(version)
        manifest = checkpoint.directory.parent / f"log/{newest.position}.json"
        written = folder_bytes(checkpoint.directory) + manifest.stat().st_size
        return Timeline(arrived, newest.version.time, served, written, longest)

    def _write_file(self) -> None:
        """Write the next file, in which no id repeats, and rename it into the folder."""
        count = (self.changed_rows if self._files else self.rows) // FIELDS
        columns = {
            f"C{field}": self._rng.choice(self._ids_per_field, count, replace=False)
            for field in range(FIELDS)
        }
        table = pa.table({**columns, "clicked": self._rng.integers(2, size=count)})
        parquet.write_table(table, unfinished := self.directory / "next.parquet")
        self._files += 1
        unfinished.rename(self.directory / f"events/{self._files:05}.parquet")

    async def _ask(self) -> int:
        """Return the version that answers a request; 0 while there is none yet."""
        row = {f"C{field}": field for field in range(FIELDS)}
        async with self._client.post("/predict", json=row) as response:
            answer = await response.json()
        if response.status == 503 and self._files == 1:
            return 0
        if response.status != 200:
            raise ParamserverError(f"a request failed with status {response.status}: {answer}")
        return int(answer["version"])


def folder_bytes(folder: Path) -> int:
    """Return the size of all files under a folder, some of which may just be deleted."""
    return sum(LocalDirectory(folder).list("").values())
