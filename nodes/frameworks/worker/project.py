"""Connects a launched worker's script to the snapshot of its project."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodes.frameworks.command import ScriptCommand
from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.messages import ScriptEnd
from nodes.frameworks.project.client import ProjectClient
from nodes.frameworks.project.copy import (
    MISSING_PACKAGE,
    WorkingCopy,
    complete_snapshot,
    explain_git,
    explain_omission,
)
from nodes.frameworks.project.manifest import ProjectManifest
from nodes.frameworks.project.messages import SETUP_ATTEMPT, MainWorkerTerm, Stage
from nodes.frameworks.project.outputs import Baseline, Outputs
from nodes.frameworks.project.sharing import fetch_shared_files
from nodes.frameworks.project.snapshot import ProjectSnapshot
from nodes.frameworks.project.sources import SnapshotSources
from nodes.frameworks.state import copy_location
from nodes.frameworks.worker.parent import baseline_file
from paramserver.base import cancel_and_wait, echo, format_bytes
from paramserver.errors import Fenced, NotReady, TryAgain
from paramserver.files import Cache


class WorkerProject:
    """Fetches the project snapshot for a worker, and uploads the files that its script writes.

    Its coroutines run on the peer's event loop.

    Args:
        digest: The hash of the snapshot; None for a worker that executes its own files.
        token: Names the run's working copies; None for a worker that works in place.

    Attributes:
        copy: The working copy, if the worker has one.
        read_source: Returns the content of a Python file, as this worker executes it.
    """

    def __init__(self, digest: str | None, token: str | None) -> None:
        self._digest = digest
        self.copy = WorkingCopy(Cache.default(), token) if token is not None else None
        self.read_source: Callable[[Path], bytes] = Path.read_bytes
        self._outputs: Outputs | None = None
        self._sweeping: list[asyncio.Task[None]] = []
        self._fetching: asyncio.Task[None] | None = None
        self._is_main: bool | None = None  # None until the worker has joined
        self._started_ns = time.time_ns()
        self._manifest: ProjectManifest
        self._patience: float
        self._client: ProjectClient
        self._loop: asyncio.AbstractEventLoop

    def connect(self, client: ProjectClient) -> None:
        """Set the client through which files are downloaded from the driver and uploaded to it.

        Call this on the peer's event loop, once the worker has found its driver.
        """
        self._client = client
        self._loop = asyncio.get_running_loop()

    def enter(
        self, command: ScriptCommand, show: Callable[[str], None], patience: float
    ) -> tuple[ScriptCommand, Path | None]:
        """Fetch the snapshot, and change to the script's working directory. This method blocks.

        Args:
            command: The script as the user has named it.
            show: Shows a line of progress.
            patience: The seconds for which another worker of this host may make no progress.

        Returns:
            The command for this host, and the script's file, or None if that does not exist.

        Raises:
            ParamserverError: The snapshot cannot be fetched or stored.
        """
        if self._digest is None:
            return command, command.find()
        manifest = self._wait(self._client.fetch_manifest(self._digest))
        self._manifest = manifest
        cache = Cache.default()
        copy = self.copy
        snapshot = ProjectSnapshot(manifest, cache, cache.run_entry)
        if copy is None:
            with cache.writing():
                complete_snapshot(snapshot, cache, self._download, show)
            return command, self._enter_in_place(command, snapshot)
        with cache.writing():
            baseline_file(copy, os.getpid()).unlink(missing_ok=True)  # from before a restart
            fetched = copy.create(snapshot, self._download, show, patience)
        self._patience = patience
        self._wait(self.fetch())  # now, while no other worker waits for this one
        os.chdir(copy.locate(manifest.directory))
        copy_location.root = copy.locate("")
        copy_location.project = manifest.root
        os.environ["PWD"] = os.getcwd()
        echo(f"received {format_bytes(fetched)} of the project; working in {os.getcwd()}")
        sys.path[:0] = map(copy.locate, manifest.search_path)
        if not command.is_module:
            command = replace(command, target=copy.locate(manifest.arguments[command.target]))
        arguments = tuple(copy.translate(argument, manifest) for argument in command.arguments)
        return replace(command, arguments=arguments), command.find()

    def _enter_in_place(self, command: ScriptCommand, snapshot: ProjectSnapshot) -> Path | None:
        directory = snapshot.manifest.directory
        files = snapshot.manifest.files
        # The script's files would be stranded in another directory of the same name.
        if not os.access(directory, os.X_OK) or (files and not any(map(os.path.exists, files))):
            raise NotReady(
                f"this host does not see the project in {directory}: to send it a copy, add "
                "--set project.in_place=false"
            )
        os.chdir(directory)
        sources = SnapshotSources(snapshot)
        sources.install()
        self.read_source = sources.read
        return command.find() if command.is_module else Path(command.target)

    def _download(self, sizes: Mapping[str, int], keep: Callable[[memoryview], object]) -> None:
        self._wait(self._client.download(sizes, keep))

    def _wait[T](self, work: Coroutine[Any, Any, T]) -> T:
        # Each request is bounded, and a peer that stops during the set-up terminates the process.
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def explain(self, end: ScriptEnd) -> ScriptEnd:
        """Add advice to a script's error if its cause may be a file that the project snapshot lacks.

        In the traceback, the working copy's paths are replaced by the driver's. The user can open
        those, and the driver compares them to recognize the same failure on different hosts.
        """
        if self.copy is None:
            return end
        in_setup = self._is_main is None and bool(end.traceback)
        advice = explain_omission(end.error, self._manifest, in_setup=in_setup)
        # --include would send an earlier run's output.
        if advice not in ("", MISSING_PACKAGE) and self._is_main is False:
            advice += "; but if the main worker writes that file, read it only after a barrier"
        advice = explain_git(end.traceback + end.error, self._manifest) or advice
        traceback = self.copy.with_driver_paths(end.traceback)
        return end._replace(error=end.error + advice, traceback=traceback)

    async def follow_role(self, member: ScriptMember) -> None:
        """Start or stop uploading the script's files, if this worker has gained or lost the main role.

        A new main worker first downloads its predecessors' files, so the script must wait for this
        call.
        """
        if self.copy is None or member.is_main == self._is_main:
            return
        own_since_ns = self._started_ns if self._is_main is None else time.time_ns()
        is_newcomer = self._is_main is None and member.members[0] != member.me
        self._is_main = member.is_main
        self._outputs = None
        await cancel_and_wait(*self._sweeping)
        if member.is_main:
            term = MainWorkerTerm(member.me.name, member.spec.attempt, member.role_generation)
            outputs = Outputs(self.copy, self._client, Baseline(term=term, stamps={}))
            member.main_role.note_files_returned(member.step)
            with contextlib.suppress(Fenced):
                await outputs.take_over(self._manifest, own_since_ns, self._patience)
                if is_newcomer and member.start is not None:
                    outputs.protect()
                self._outputs = outputs
                sweep = outputs.sweep_periodically(
                    lambda: member.step, member.main_role.note_files_returned
                )
                self._sweeping = [asyncio.create_task(sweep)]

    async def repair(self) -> None:
        """Call `Outputs.repair` at the end of a newcomer's set-up, if it is the main worker."""
        if self._outputs is not None:
            await self._outputs.repair(self._patience)

    async def share_setup(self, worker: str) -> None:
        """Share the files that ``worker`` has written in the main worker's set-up, before it joins."""
        if self.copy is None:
            return
        baseline = Baseline(term=MainWorkerTerm(worker, SETUP_ATTEMPT, 0), stamps={})
        outputs = Outputs(self.copy, self._client, baseline)
        with contextlib.suppress(Fenced):  # the run has begun with the set-up of another worker
            await outputs.take_over(self._manifest, self._started_ns, self._patience)
            await asyncio.to_thread(outputs.capture, with_logs=False)
            await outputs.upload()
            await self._client.list_shared(at_barrier=True)

    async def fetch(self, timeout: float | None = None, *, at_barrier: bool = False) -> bool:
        """Call `fetch_shared_files`, and return False if that takes more than ``timeout`` seconds.

        The transfer then goes on, and the next call waits for it again.
        """
        if self.copy is None:
            return True
        task = self._fetching or asyncio.create_task(
            fetch_shared_files(self.copy, self._client, self._patience, at_barrier=at_barrier)
        )
        self._fetching = task
        await asyncio.wait({task}, timeout=timeout)
        if not task.done():
            return False
        self._fetching = None
        if task.cancelled():
            raise TryAgain("the worker has left the run")
        task.result()
        return True

    def capture_for_barrier(self) -> bool:
        """Copy the closed files like `capture`, and return True if other hosts may lack any."""
        outputs = self._outputs
        if outputs is None:  # the driver may have files of a main worker that was lost
            return self.copy is not None
        outputs.capture(with_logs=False)
        return outputs.take_unshared()

    def has_changed_files(self) -> bool:
        """Return True if the worker has a working copy that differs from the snapshot. This blocks."""
        if self.copy is None:
            return False
        original = {path: version.stamp for path, version in self._manifest.files.items()}
        return self.copy.scan() != original

    def capture(self) -> None:
        """Copy the files that the script has changed, so that `upload` sends them as they are now.

        Call this when the script saves its state or ends. Open files are skipped, except for logs.
        The method blocks, and does nothing unless this is the main worker.
        """
        if (outputs := self._outputs) is not None:
            outputs.capture()

    async def upload(self, stage: Stage = "running") -> None:
        """Send the files that `capture` has copied to the driver, and wait until it has them.

        If ``stage`` says that the script has ended, `close` is called first.

        Raises:
            ParamserverError: The upload failed. `TryAgain` means that there is a new main worker.
        """
        if stage == "ended":
            await self.close()
        if self._outputs is not None:
            try:
                await self._outputs.upload(stage)
            except Fenced as error:
                raise TryAgain(str(error)) from None

    def hand_over(self) -> None:
        """Write the record from which the parent process learns which files it still has to upload.

        Call this after the script has ended. The parent uploads them once this process has exited; see
        `fork_worker`.
        """
        outputs = self._outputs
        if self.copy is not None and outputs is not None:
            with contextlib.suppress(OSError):  # the driver reports that the last files are missing
                baseline_file(self.copy, os.getpid()).write_bytes(outputs.baseline().encode())

    async def close(self) -> None:
        """Stop the background tasks that return and fetch files."""
        await cancel_and_wait(*self._sweeping, *filter(None, [self._fetching]))
