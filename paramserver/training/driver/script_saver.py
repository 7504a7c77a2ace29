"""Commits the state that a script's main worker has saved as a checkpoint, and exports its model."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paramserver.checkpoint import MODEL_FILE, STATE_FILE, Checkpoint, ModelExport, RunLog
from paramserver.config import Phase
from paramserver.errors import NotReady, ParamserverError, StorageFailed
from paramserver.scheduler import RunDocument
from paramserver.scheduler.messages import AwaitDirective, RequestCheckpoint
from paramserver.training.context import ask_scheduler
from paramserver.training.driver.plan import ScriptPlan
from paramserver.training.driver.saver import RunSaver
from paramserver.training.result import Result

STALL_FRACTION = 0.015
"""The part of the time for which checkpoints may stall a script by default.

That leaves room below 2 % for their uploads, which take some CPU time from the training.
"""


class ScriptSaver(RunSaver):
    """The `RunSaver` of a script, whose state is in its workers and not on the shards.

    The driver cannot take a checkpoint by itself. When one is due, it asks the scheduler, whose next
    plan makes the main worker save its state. That state arrives in `commit`, and becomes the opaque
    file `STATE_FILE` of an ordinary checkpoint.

    The newest state stays on the driver's disk, also if its commit has failed. When the run ends, that
    state therefore gets the same retries as any final checkpoint, and the model is exported from it.

    The workers exit as soon as the scheduler knows that the script has ended. If a slice of a sparse
    table is lost just then, the leader aborts the run, and no worker is left for another attempt. So
    the driver takes all that it needs to finish alone before it acknowledges the last state.

    Attributes:
        ending: The run's final status, once the script's last state is committed.
    """

    _plan: ScriptPlan
    ending: RunDocument | None = None
    _state: tuple[Path, int] | None = None  # the newest file, and its step
    _committed: Checkpoint | None = None  # the checkpoint of that state
    _number = 0  # of the next checkpoint

    def maybe_checkpoint(self, number: int, *, requested: bool, group: asyncio.TaskGroup) -> None:
        """Ask the scheduler for checkpoint ``number`` if it is due and nobody has asked yet."""
        self._number = number
        if not requested and self._is_due:
            self._saved_at = self._loop.time()
            group.create_task(self._request_checkpoint())

    def record_stall(self, seconds: float) -> None:
        """Fit a default interval to a checkpoint that has stalled the script for this long."""
        if self._plan.adapts_interval:
            self._interval = max(self._plan.checkpoint_interval, seconds / STALL_FRACTION)

    async def _request_checkpoint(self) -> None:
        with contextlib.suppress(ParamserverError):  # the next interval asks again
            request = RequestCheckpoint(self._spec.name)
            await ask_scheduler(self._peer, self._spec, request)

    async def fetch_ending(self, status: str, timeout: Callable[[], float]) -> RunDocument:
        """Fetch the run's status document, and return it marked as finished with ``status``.

        With it, the driver can finish the run even if it is aborted after the script has ended.
        """

        async def fetch() -> RunDocument:
            request = AwaitDirective(self._spec.name, -1)
            reply = await ask_scheduler(self._peer, self._spec, request)
            return {**reply.state, "phase": Phase.FINISHED.value, "status": status, "error": None}

        return await self._retry(fetch, timeout)

    async def commit(self, file: Path, step: int, ending: RunDocument | None) -> None:
        """Commit a state as the next checkpoint; see `ScriptDriver.commit_state`."""
        self._state = (file, step)
        self._committed = None
        await self._save_and_report(self._number)
        self.ending = ending if self._committed is not None else None

    async def checkpoint(self) -> tuple[Path | None, str | None]:
        """Commit the newest state, unless that has been done; see `RunSaver.checkpoint`."""
        return await super().checkpoint() if self._state is not None else (None, None)

    async def _save(self, run_log: RunLog, *, final: bool) -> Checkpoint:
        assert self._state is not None
        file, step = self._state
        # The script offers this state only once, so even a failure to pin its rows earns another try.
        self._transfers += 1

        async def opaque_files(_: Mapping[str, Any]) -> list[Path]:
            return [file]

        async def upload(_: Checkpoint) -> None:
            if run_log is self._log and self._plan.upload is not None:
                await self._blocking(self._plan.upload)

        self._committed = self._committed or await self._checkpointer.save(
            run_log, opaque_files, upload, keep=self._plan.keep_checkpoints, script_step=step
        )
        return self._committed

    async def save_final(self, result: Result, timeout: Callable[[], float]) -> None:
        """Commit the newest state if necessary, and export its model; see `RunSaver.save_final`."""
        if self._state is not None:
            await super().save_final(result, timeout)

    async def _export(self, result: Result, checkpoint: Checkpoint | None, *, final: bool) -> None:
        with contextlib.ExitStack() as stack:
            rows = None
            if self._spec.table is not None:
                rows = stack.enter_context(self._checkpointer.new_export())
                await self._collect_rows(checkpoint, rows)
            await self._blocking(self._write_model, None if final else checkpoint, rows)
        result.model_file = str(self._output / MODEL_FILE)

    async def _collect_rows(self, checkpoint: Checkpoint | None, rows: ModelExport) -> None:
        """Read the rows of ``checkpoint``, or else download those that belong to the newest state."""
        checkpointer = self._checkpointer
        if checkpoint is not None:
            await rows.read_from(checkpoint, rows=True)
        elif self._state is not None:
            async with checkpointer.snapshots.session(export=True) as pin:
                await checkpointer.export_snapshot(await pin(self._state[1]), rows)

    def _write_model(self, checkpoint: Checkpoint | None, rows: ModelExport | None) -> None:
        """Write the model of ``checkpoint``, or else of the newest state, with the same step's rows."""
        try:
            with tempfile.TemporaryDirectory(prefix=".checkpoint-", dir=self._output) as folder:
                file = Path(folder, STATE_FILE)
                if checkpoint is not None:
                    checkpoint.fetch(STATE_FILE, file)
                elif self._state is not None:
                    file = self._state[0]
                write = partial(self._plan.task.export_model, file)
                if rows is None:
                    write(self._output / MODEL_FILE)
                else:
                    rows.save(self._output / MODEL_FILE, write)
        except (OSError, NotReady) as error:
            raise StorageFailed(f"cannot write the model in {self._output}: {error}") from error
