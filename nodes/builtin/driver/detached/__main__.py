"""The driver process that a shard starts to train a run that was submitted to the cluster.

Its command-line arguments are ``JOB --lifeline FD``.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from nodes.builtin.data import Dataset
from nodes.builtin.data.blocks.manifest import Manifest
from nodes.builtin.driver.detached.submitting import (
    DATA_PREFIX,
    FINGERPRINT_INPUT,
    MANIFEST_INPUT,
    ROWS_INPUT,
    STATE_INPUT,
    WEIGHTS_INPUT,
)
from nodes.builtin.driver.detached.successor import SuccessorSession
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import Recipe
from nodes.run import RECIPE_FILE, Cache
from paramserver.base import POLL_INTERVAL, echo, new_identity, run_loop
from paramserver.checkpoint import open_storage
from paramserver.cli import start_logging
from paramserver.config import RECIPE_TASK, ClusterSecret, parse_strict
from paramserver.errors import BlobUnavailable, InvalidDocument, ParamserverError, UserError
from paramserver.monitor import ProgressLines, RunPage
from paramserver.peer import DriverJob, Peer, die_with_launcher, read_bootstrap_info
from paramserver.training import (
    CHECKPOINT_PREFIX,
    EVENTS_FILE,
    LOG_FILE,
    Plan,
    Result,
    RunWriter,
    StoredDriver,
    StoredRun,
    Submission,
    adopt_checkpoint,
    missing_peers,
    parse,
)
from paramserver_kernels.operating_system import volunteer_for_oom_killer


class HostedRun:
    """Acts as the driver of a run that is kept in the cluster's storage.

    ``peer`` is already connected to the cluster, and ``writer`` provides the run's directory.
    """

    def __init__(self, peer: Peer, writer: RunWriter) -> None:
        self._peer, self._writer = peer, writer
        self._result = Result(writer.state.run, "")
        self._session = SuccessorSession(self._result, writer.directory, self._connect)
        self._running = False

    async def run(self) -> None:
        """Train the run until it ends or another driver must take over; see `StoredDriver.run`."""
        session = self._session
        driver = StoredDriver(self._peer, self._writer, self._result, self._stop, session.waits_for)
        with session:
            await driver.run(self._train)

    def _stop(self, reason: str) -> bool:
        """Stop the session if that is safe now, and return whether it was stopped.

        If the cluster still holds the run, the session must first connect to its scheduler. Otherwise
        it could not save the steps that were trained since the last checkpoint.
        """
        placed = self._result.run in self._peer.view.map.runs
        if able := self._running and (self._session.started or not placed):
            self._session.stop(reason)
        return able

    async def _train(self) -> None:
        try:
            await asyncio.to_thread(self._prepare)
        except (InvalidDocument, BlobUnavailable, MemoryError) as error:
            raise UserError(f"the submission cannot be trained: {error}") from None
        self._running = True
        try:
            await self._session.run(ProgressLines())
        finally:
            # The run was submitted by the clock of another machine, which may be ahead.
            since = time.time() - self._writer.state.submitted
            self._result.total_seconds = max(since, self._result.seconds)

    def _prepare(self) -> None:
        writer = self._writer
        submission = parse(Submission, writer.read(writer.state.submission), "its document")
        recipe, files = parse_strict(Recipe, submission.recipe), submission.files

        def read(name: str) -> bytes:
            if name not in files:
                raise BlobUnavailable(f"it has no file {name:.100}")
            return b"".join(map(writer.read, files[name]))

        # Only these names are written: the directory also links to the shard's file of the output.
        checkpoint = [name for name in files if name.startswith(CHECKPOINT_PREFIX)]
        start = [*checkpoint, ROWS_INPUT, STATE_INPUT]
        initial = [RECIPE_FILE, EVENTS_FILE, *(() if writer.log.positions() else start)]
        absent = (name for name in initial if not (writer.directory / name).exists())
        fresh = {name: files[name] for name in absent if name in files}
        writer.download(fresh)
        adopt_checkpoint(writer.directory, writer.log)
        fingerprint = read(FINGERPRINT_INPUT).decode(errors="replace")
        read(DATA_PREFIX + fingerprint)  # so that it cannot name other data in this machine's cache
        dataset = Dataset.open(fingerprint, lambda digest: read(DATA_PREFIX + digest), recipe.name)
        dataset = replace(dataset, schema=Manifest.from_bytes(read(MANIFEST_INPUT)).data_schema)
        weights = None
        if WEIGHTS_INPUT in files:
            content = read(WEIGHTS_INPUT)
            weights = np.frombuffer(content, np.float32, len(content) // 4).copy()
        rows = writer.directory / ROWS_INPUT if ROWS_INPUT in fresh else None
        self._session.take_over(
            recipe,
            dataset,
            writer.state.tenure,
            weights=weights,
            rows=rows,
            state=writer.directory / STATE_INPUT if STATE_INPUT in fresh else None,
            log=writer.log,
        )

    @contextlib.asynccontextmanager
    async def _connect(self, plan: Plan[RecipeTask], page: RunPage) -> AsyncIterator[Peer]:
        """Wait until the cluster has the workers and shards that the run needs, and yield the peer."""
        peer, least = self._peer, plan.task.recipe.cluster.min_workers
        members = peer.coordinator.members
        peer.show_run(page.document)
        page.waits_for = lambda: missing_peers(
            members.current.values(), plan.run, RECIPE_TASK, least, 1
        )
        await peer.maps.wait_for_newer(0, peer.config.cluster.timeout)
        while not await peer.coordinator.changes.until(
            lambda: page.waits_for() is None or plan.run in peer.view.map.runs, POLL_INTERVAL
        ):
            pass
        yield peer


async def _drive(job: DriverJob, secret: ClusterSecret, join: str | None, directory: Path) -> None:
    storage = open_storage(job.config.cluster)
    assert storage is not None
    writer = RunWriter(StoredRun(storage, job.state.run), job.state, directory)
    (directory / LOG_FILE.format(job.state.tenure)).symlink_to(job.log)
    echo(f"run {job.state.run}: driving it on {job.state.host}")
    peer = Peer(job.config, new_identity(job.name), secret, join=join, candidate=False)
    async with peer.running():
        await HostedRun(peer, writer).run()


def main(job_file: str, lifeline: int) -> int:
    """Act as the driver of the run that ``job_file`` describes, and return the exit code.

    The file holds a `DriverJob`. The process exits if the shard that launched it dies.
    """
    die_with_launcher(lifeline)
    volunteer_for_oom_killer()  # instead of the shard
    start_logging(verbose=False)
    job = DriverJob.model_validate_json(Path(job_file).read_bytes())
    info = read_bootstrap_info(lifeline)
    with Cache.default().scratch() as directory:

        async def drive() -> None:
            try:
                await _drive(job, info.secret, info.join or None, directory)
            except ParamserverError as error:
                echo(str(error))
                os._exit(error.exit_code)  # without waiting for a thread that the storage blocks

        run_loop(drive())
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], int(sys.argv[-1])))
