"""The interface through which commands reach a detached run, on a cluster or on SSH hosts."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from nodes.run.options import join_options
from paramserver.cli import ClusterTarget
from paramserver.remote import ClusterRuns, StoredRuns, SubmitterCopy
from paramserver.remote.detached.messages import FilePart


class ProjectWriter(Protocol):
    """Writes the files that a script has returned into the user's project."""

    def require_project(self) -> None:
        """Raise `UserError` if the project has been moved or deleted."""

    async def receive(
        self,
        files: Mapping[str, Sequence[FilePart]],
        read: Callable[[FilePart], Awaitable[bytes | bytearray]],
    ) -> None:
        """Bring the project up to date with the run's stored ``files``."""

    def finish(self) -> None:
        """Report the outcome, after the last files of a run that has ended. This method blocks."""


class DetachedRun(Protocol):
    """An open connection to a detached run.

    Attributes:
        name: The run's name.
        directory: Its directory on this machine, which may not exist yet.
        runs: The client of the storage that has the run.
        options: The options that a ``paramserver runs`` command needs to find the run.
        receiver: Takes the script's files, if the run returns any.
    """

    name: str
    directory: Path
    runs: StoredRuns
    options: Sequence[str]
    receiver: ProjectWriter | None

    @property
    def copy(self) -> SubmitterCopy | None:
        """This machine's copy of the stored run. Only the holder of the directory's lock changes it."""

    async def operator_target(self) -> ClusterTarget:
        """Return the cluster that trains the run now. It is reachable while this connection is open."""

    async def delete(self) -> None:
        """Delete the stored run, which has ended."""

    async def supervise(self) -> None:
        """Keep the run going, until cancelled. An error ends the command.

        A command calls this only while it holds the lock of `directory`.
        """

    async def on_downloaded(self) -> None:
        """Clean up after the run has ended and all its files have been saved in `directory`."""


OpenRun = contextlib.AbstractAsyncContextManager[DetachedRun]
"""Connects to a detached run when it is entered, and may first submit that run."""


class ClusterRun:
    """A `DetachedRun` on a standing cluster."""

    def __init__(
        self, name: str, directory: Path, runs: ClusterRuns, target: ClusterTarget
    ) -> None:
        self.name = name
        self.directory = directory
        self.runs: StoredRuns = runs
        self.options: Sequence[str] = join_options(target.cluster, target.join)
        self.receiver: ProjectWriter | None = None
        self.copy = None
        self._target = target

    async def operator_target(self) -> ClusterTarget:
        """Return the standing cluster."""
        return self._target._replace(run=self.name)

    async def delete(self) -> None:
        """Delete the run from the cluster's storage."""
        await self.runs.delete(self.name)

    async def supervise(self) -> None:
        """Do nothing, because the shards replace a lost driver."""

    async def on_downloaded(self) -> None:
        """Keep the stored run, because other users of the cluster may want it too."""
