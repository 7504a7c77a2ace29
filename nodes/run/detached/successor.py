"""The session of a process that drives a stored run, from its start or after another driver."""

from __future__ import annotations

import asyncio
import time
from abc import abstractmethod
from dataclasses import replace
from typing import TYPE_CHECKING

from nodes.run.detached.inputs import LOCATION_INPUT, StoredInputs
from nodes.run.detached.output import DriverOutput
from nodes.run.driver.session import Session
from nodes.run.settings import CheckpointConfig
from paramserver.base import mute_announcements, replace_in_echo
from paramserver.config import RunSpec
from paramserver.errors import BlobUnavailable, InvalidDocument, ParamserverError, UserError
from paramserver.remote import RunState, RunWriter, StoredDriver
from paramserver.training import BasePlan, Result, RunDirectory

if TYPE_CHECKING:
    from nodes.run.driver.launched import LaunchedPeers
    from paramserver.peer import Peer


class Successor[P: BasePlan[RunSpec]](Session[P]):
    """The base class of the sessions that take a run from the storage, instead of preparing it.

    The settings come from another machine, so none of their paths is opened, and their trackers are
    left to the command that watches the run.

    Args:
        writer: The run in the storage, and its directory.
        peer: The driver's running peer in a standing cluster; None if the run starts its own.

    Attributes:
        stored: Copies the run's files and status to the storage.
    """

    def __init__(self, writer: RunWriter, peer: Peer | None = None) -> None:
        super().__init__(Result(writer.state.run, ""), output=writer.directory)
        self.lock = RunDirectory(writer.directory, resuming=True)
        self._writer = writer
        self._peer = peer
        self._output = DriverOutput(writer.directory)
        self.stored = StoredDriver(peer, writer, self.result, self._try_to_stop, self._waits_for)

    async def drive(self) -> None:
        """Train the run until it ends or another driver must take over; see `StoredDriver.run`."""
        with self:
            await self.stored.run(self._take_over_and_run)

    @abstractmethod
    def _take_over(self, inputs: StoredInputs) -> None:
        """Get ready to train from the newest checkpoint, or else from the start. This blocks."""

    async def _take_over_and_run(self) -> None:
        directory = str(self.directory)
        location = directory
        try:
            inputs = await asyncio.to_thread(StoredInputs, self._writer)
            if LOCATION_INPUT in inputs.files:
                content = await asyncio.to_thread(inputs.read, LOCATION_INPUT)
                location = content.decode(errors="replace")
            await asyncio.to_thread(self._take_over, inputs)
        except (InvalidDocument, BlobUnavailable, MemoryError) as error:
            raise UserError(f"the submission cannot be trained: {error}") from None
        checkpoints = f"{self._writer.log.checkpoints.location}/"
        # The user finds this directory's files, such as a peer's log, on their own machine.
        try:
            with replace_in_echo(directory, location), replace_in_echo(checkpoints, "checkpoint "):
                await self.run(self._output)
        except ParamserverError as error:
            error.text = error.text.replace(directory, location)
            if self._remedy:  # the user's machine takes no part of its resume command from here
                error.text += f"; add {' '.join(self._remedy)} when resuming"
            raise
        finally:
            # The run was submitted by the clock of another machine, which may be ahead.
            since = time.time() - self._writer.state.submitted
            self.result.total_seconds = max(since, self.result.seconds)

    def _commit(self, plan: P, config: CheckpointConfig) -> P:
        return super()._commit(replace(plan, log=self._writer.log), config)

    async def _launched_spec(self, peers: LaunchedPeers, plan: P) -> RunSpec:
        spec = peers.spec(plan, self._writer.state.microbatches)
        await asyncio.to_thread(self._writer.sync, {"microbatches": spec.microbatches})
        return spec

    def _waits_for(self) -> str | None:
        return self._page.describe_wait() if self._page is not None else RunState.DRIVER_START

    def _try_to_stop(self, reason: str) -> bool:
        """Stop the session if that is safe now, and return whether it was stopped.

        If a standing cluster still holds the run, the session must first connect to its scheduler.
        Otherwise it could not save the steps that were trained since the last checkpoint.
        """
        is_placed = self._peer is not None and self.result.run in self._peer.view.map.runs
        has_started = self._driver is not None and self._driver.started
        if self._task is None or (is_placed and not has_started):
            return False
        with mute_announcements():  # the user's command says how to stop immediately
            self.stop(reason)
        return True
