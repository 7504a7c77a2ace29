"""What both kinds of run share in loading and writing checkpoints, and in writing the final model."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paramserver.base import (
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    PauseAwareClock,
)
from paramserver.checkpoint import (
    Checkpoint,
    Checkpointer,
    RunLog,
    open_log,
)
from paramserver.config import RunSpec
from paramserver.errors import (
    BadCheckpoint,
    LockLost,
    Moved,
    NotReady,
    ParamserverError,
    RequestFailed,
    StorageFailed,
    TryAgain,
)
from paramserver.scheduler.messages import CheckpointDone, Directive
from paramserver.training.context import PeerContext, ask_scheduler, run_router
from paramserver.training.driver.plan import BasePlan
from paramserver.training.result import Result
from paramserver.training.result_file import RESULT_FILE

log = logging.getLogger(__name__)


MAX_TRIES = 3
"""How often a checkpoint is tried while the run trains. Each failover of a primary aborts a try."""
MAX_FINAL_TRANSFERS = 10
"""How often the driver starts to transfer the final weights, even if it has no time left to wait."""
_TRANSIENT = (RequestFailed, NotReady, Moved)


class RunSaver(ABC):
    """The only writer of model files and checkpoints during one attempt of a run.

    `TableSaver` and `ScriptSaver` know where the weights are. Call `close` when the attempt has ended.

    Args:
        plan: The run's task, checkpoint settings and starting point.
        spec: The attempt's specification.
        peer: The driver's peer.
        output: The run's directory.

    Attributes:
        has_loaded: False while training waits for `unblock` to load starting weights or a checkpoint.
    """

    def __init__(
        self, plan: BasePlan[RunSpec], spec: RunSpec, peer: PeerContext, output: Path
    ) -> None:
        assert plan.log is not None
        self.has_loaded = plan.resume is None
        self._plan = plan
        self._spec = spec
        self._peer = peer
        self._output = output
        self._log = plan.log
        self._resume = plan.resume
        self._loop = asyncio.get_running_loop()
        self._blocking = partial(self._loop.run_in_executor, None)
        self._router = run_router(peer, spec)
        scheduler = partial(peer.runs.address, spec.name)
        self._checkpointer = Checkpointer(spec, self._router, scheduler, output)
        self.close = self._checkpointer.close
        self._interval = plan.checkpoint_interval
        self._saved_at = self._loop.time()
        self._transfers = 0  # the snapshots that were pinned

    async def unblock(self, directive: Directive) -> None:
        """Do what training is waiting for: load the checkpoint if the run is initializing.

        The run's directory keeps the previous attempt's result until this has succeeded.

        Raises:
            BadCheckpoint: The checkpoint is damaged.
        """
        if self._resume is not None and directive.initializing:
            await self._checkpointer.restore(self._resume.checkpoint)
        self.has_loaded = True
        if self._resume is not None:
            await self._restore_directory(self._resume.checkpoint)
            self._resume = None
            self._saved_at = self._loop.time()

    async def _restore_directory(self, checkpoint: Checkpoint) -> None:
        """Make the files in the run's directory match the checkpoint that was loaded."""
        (self._output / RESULT_FILE).unlink(missing_ok=True)

    # Checkpoints

    @property
    def _is_due(self) -> bool:
        """True if it is time for a periodic checkpoint, or to retry one that could not be stored."""
        interval = self._interval
        if self._log.write_error is not None:
            interval = min(interval, self._spec.timeout)
        return self._loop.time() - self._saved_at >= interval

    @abstractmethod
    def maybe_checkpoint(self, number: int, *, requested: bool, group: asyncio.TaskGroup) -> None:
        """Start checkpoint ``number`` in ``group`` if it is due or requested."""

    @abstractmethod
    async def _save(self, run_log: RunLog, *, final: bool) -> Checkpoint:
        """Try once to write a checkpoint, which is ``final`` if the run has ended."""

    async def _save_and_report(self, number: int) -> None:
        """Write a checkpoint while training continues, and report the outcome to the scheduler."""
        directory, error = await self.checkpoint()
        self._saved_at = self._loop.time()
        path = str(directory.absolute()) if directory is not None else None
        done = CheckpointDone(self._spec.name, number, path, error)
        try:
            await ask_scheduler(self._peer, self._spec, done)
        except ParamserverError as failure:
            log.debug("could not report the checkpoint to the scheduler: %s", failure)

    async def checkpoint(self) -> tuple[Path | None, str | None]:
        """Write a checkpoint, unless the weights have diverged.

        Returns:
            The checkpoint's directory and None, or None and the reason for the failure.

        Raises:
            LockLost: Another driver has taken over the run's checkpoints.
        """
        tries = 0
        while True:
            tries = tries + 1
            revision = self._peer.view.map.revision
            transfers = self._transfers
            try:
                checkpoint = await self._save(self._log, final=False)
                self._log.write_error = None
                return checkpoint.directory, None
            except LockLost:
                raise
            except ParamserverError as error:
                if isinstance(error, StorageFailed):
                    self._log.write_error = str(error)
                was_interrupted = isinstance(error, _TRANSIENT) and self._transfers > transfers
                is_futile = isinstance(error, StorageFailed) and not self._checkpointer.relays_next
                if tries == MAX_TRIES or not was_interrupted or is_futile:
                    log.warning("checkpoint skipped: %s", error)
                    return None, str(error)
            await self._peer.maps.wait_for_newer(revision, self._spec.timeout)

    # Models

    @abstractmethod
    async def _export(self, result: Result, checkpoint: Checkpoint | None, *, final: bool) -> None:
        """Write the run's model from a checkpoint, or else from the state in which the run ended."""

    async def save_final(self, result: Result, timeout: Callable[[], float]) -> None:
        """Write the run's last checkpoint, and export its weights as the run's model.

        A nearly full disk may have room for only the checkpoint or the model, so the model is written
        even if the checkpoint fails.

        Args:
            result: Receives the paths of the checkpoint and the model, and the number of steps that
                they include.
            timeout: Returns how many seconds to keep retrying unreachable peers. Later calls may return
                less.

        Raises:
            TryAgain: The peers stayed unreachable.
            StorageFailed: The checkpoint or the model cannot be written.
        """
        try:
            checkpoint = await self._save_last(timeout)
        except StorageFailed:
            await self._export_final(result, None, timeout)
            raise
        result.checkpoint = str(checkpoint.directory)
        record_counts(result, checkpoint.run)
        # It is faster to ask the shards than to download the checkpoint from an object store.
        await self._export_final(result, None if self._plan.url else checkpoint, timeout)

    async def _save_last(self, timeout: Callable[[], float]) -> Checkpoint:
        try:
            return await self._retry(partial(self._save, self._log, final=True), timeout)
        except StorageFailed as error:
            if self._plan.url is None:
                raise
            log.warning("%s: the last checkpoint goes to %s for now", error, self._output)
        local = RunLog(await self._blocking(open_log, self._output))
        return await self._retry(partial(self._save, local, final=True), timeout)

    async def _export_final(
        self, result: Result, checkpoint: Checkpoint | None, timeout: Callable[[], float]
    ) -> None:
        """Write the run's model, from ``checkpoint`` if that can be read, and else from the shards."""
        if checkpoint is not None:
            try:
                return await self._export(result, checkpoint, final=True)
            except (BadCheckpoint, StorageFailed) as error:
                log.warning("%s: exporting the model from the shards instead", error)
        return await self._retry(partial(self._export, result, None, final=True), timeout)

    async def _retry[T](self, save: Callable[[], Awaitable[T]], timeout: Callable[[], float]) -> T:
        """Await ``save`` until it succeeds, through failovers and outages of the cluster's storage.

        Raises:
            TryAgain: The peers stayed unreachable for ``timeout()`` seconds.
            StorageFailed: A directory cannot be written.
        """
        started = self._loop.time()
        first = self._transfers
        warned = False
        clock = PauseAwareClock(started, 2 * self._spec.timeout)
        while True:
            before = self._transfers
            revision = self._peer.view.map.revision
            try:
                return await save()
            except _TRANSIENT as error:
                is_late = clock.read(self._loop.time()) - started >= timeout()
                if isinstance(error, StorageFailed):
                    if is_late or self._log.checkpoints.directory.identity is None:
                        raise
                elif is_late and not before < self._transfers < first + MAX_FINAL_TRANSFERS:
                    raise TryAgain(f"the run's final weights are unreachable: {error}") from error
                if not warned:
                    log.warning("waiting to save the run's final weights: %s", error)
                warned = True
                pause = POLL_INTERVAL if self._transfers > before else MIN_RETRY_DELAY
                await self._peer.maps.wait_for_newer(revision, pause)

    async def save_fallback(self, result: Result) -> str | None:
        """Give a run that has diverged the model of its last checkpoint.

        Returns:
            A description of the model that was chosen; None if there is none.
        """
        try:
            if (resume := await self._blocking(self._plan.latest_resume)) is None:
                return None
            await self._export(result, resume.checkpoint, final=False)
        except ParamserverError as error:
            log.warning("could not export the model of the last checkpoint: %s", error)
            return None
        return "the model of the last checkpoint"


def record_counts(result: Result, run: Mapping[str, Any]) -> None:
    """Copy the counts of the scheduler's saved state ``run`` into ``result``.

    The shards may have committed steps that the last worker did not live to report.
    """
    result.steps = run["steps"]
    result.examples = run["examples"]
    result.epochs = run["epochs_done"]
