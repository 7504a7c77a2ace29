"""Finds what the main worker has written in its working copy, and returns it to the driver.

A file is returned in two steps. `Outputs.capture` copies it into a local store, and `Outputs.upload`
sends it from there. A script that saves ``best.pt`` and then reaches a checkpoint waits only for the
first step. It may then overwrite the file, and the checkpoint still commits after a complete version.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from nodes.frameworks.project.client import ProjectClient
from nodes.frameworks.project.copy import WorkingCopy
from nodes.frameworks.project.manifest import (
    Document,
    FileChanges,
    FileVersion,
    ProjectManifest,
    Stamp,
    blob_sizes,
    is_code,
)
from nodes.frameworks.project.messages import ReturnFiles, Stage, Term
from nodes.frameworks.project.snapshot import wait_for_tick
from nodes.frameworks.project.store import BlobStore, leads_through_link
from paramserver.base import POLL_INTERVAL
from paramserver.errors import Fenced, ParamserverError

log = logging.getLogger(__name__)

SWEEP_INTERVAL = 1.0
"""The least seconds between two searches for new files."""
SWEEP_SHARE = 0.02
"""The largest share of a core that those searches take."""
_UNKNOWN = Stamp(-1, 0)
"""Differs from the stamp of every file."""


class Baseline(Document):
    """The sizes and modification times against which a main worker detects changed files.

    A file that still matches its entry in ``stamps`` need not be sent to the driver.
    """

    term: Term
    stamps: dict[str, Stamp]


class Outputs:
    """Finds the files that the main worker's script writes, and sends them to the driver.

    Its methods raise `Fenced` once another worker is the main one, and `NotReady` if a disk is full.
    """

    def __init__(self, copy: WorkingCopy, client: ProjectClient, baseline: Baseline) -> None:
        self._copy, self._client = copy, client
        self._term, self._stamps = baseline.term, dict(baseline.stamps)
        self._store = BlobStore(copy.folder / f"outputs-{os.getpid()}")
        with copy.cache.writing():
            self._store.directory.mkdir(exist_ok=True)
        self._captured: dict[str, FileVersion | None] = {}  # and not acknowledged yet
        self._unfinished: dict[str, Stamp] = {}
        self._announced: list[str] = []  # the unfinished files that the driver knows of
        self._sequence = 0
        self._interval = SWEEP_INTERVAL
        self._capturing = threading.Lock()
        self._uploading = asyncio.Lock()

    async def take_over(self, manifest: ProjectManifest, own_since_ns: int) -> None:
        """Start as the main worker, and download the predecessors' files into the working copy.

        Args:
            manifest: The snapshot from which the copy was made.
            own_since_ns: The time of day from which no earlier main worker has written in the copy.
                If there was one, it may have died in the middle of an older file, so such a file is
                returned only if it changes again.
        """
        returned = (await self._client.begin_term(self._term)).files
        with self._copy.cache.writing():
            stale = await asyncio.to_thread(self._compare, manifest, returned, own_since_ns)
            await self._client.download(blob_sizes(stale.values()), self._store.add)
            await asyncio.to_thread(self._restore, stale)

    def _compare(
        self,
        manifest: ProjectManifest,
        returned: Mapping[str, FileVersion | None],
        own_since_ns: int,
    ) -> dict[str, FileVersion | None]:
        """Set the baseline, and return the files that must be restored or deleted."""
        found, marker = self._copy.scan(), self._copy.folder / "had-main-worker"
        self._stamps = {path: version.stamp for path, version in manifest.files.items()}
        if marker.exists():
            self._stamps |= {
                p: stamp for p, stamp in found.items() if stamp.modified_ns < own_since_ns
            }
        marker.touch()
        # Replacing an open file would lose all that the script writes to it from now on.
        open_files = self._copy.open_files() if returned else set()
        stale = {}
        for path, version in returned.items():
            if path in open_files or is_code(path) or leads_through_link(self._copy.locate(path)):
                continue
            if version is not None and found.get(path) == version.stamp:
                self._stamps[path] = version.stamp
            elif version is not None or path in found:
                stale[path] = version
        return stale

    def _restore(self, files: Mapping[str, FileVersion | None]) -> None:
        for path, version in sorted(files.items(), key=lambda item: item[1] is not None):
            local = self._copy.locate(path)
            if version is None:
                Path(local).unlink(missing_ok=True)
                self._stamps.pop(path, None)
            else:
                self._store.extract(version, local)
                self._stamps[path] = Stamp.of(os.stat(local))
        self._store.keep_only(())

    def capture(self) -> None:
        """Copy the changed files for the next `upload`, except those that are open for writing.

        This method blocks.
        """
        with self._capturing, self._copy.cache.writing():
            started = time.thread_time()
            found = self._copy.scan()
            for path in self._stamps.keys() - found.keys():
                self._captured[path] = None
                del self._stamps[path]
            changed = {
                path: stamp for path, stamp in found.items() if self._stamps.get(path) != stamp
            }
            closed = changed.keys() - self._copy.open_files() if changed else set()
            self._interval = max(SWEEP_INTERVAL, (time.thread_time() - started) / SWEEP_SHARE)
            # From here on, any write changes a file's stamp, which `add_file` checks after reading.
            if closed:
                wait_for_tick(changed[path].modified_ns for path in closed)
            for path in sorted(closed, key=lambda path: changed[path].modified_ns):
                with contextlib.suppress(FileNotFoundError, PermissionError):
                    if version := self._store.add_file(self._copy.locate(path), changed[path]):
                        self._captured[path] = version
                        self._stamps[path] = changed.pop(path)
            self._unfinished = changed

    async def upload(self, stage: Stage = "running") -> None:
        """Return once the driver has written all files that were captured before this call."""
        async with self._uploading:
            changes = await asyncio.to_thread(self._collect, {})
            if changes.files or changes.unfinished != self._announced or stage != "running":
                self._sequence += 1
                message = ReturnFiles(self._term, self._sequence, stage)
                await self._client.upload(message, changes, self._store)
                self._announced = changes.unfinished
                await asyncio.to_thread(self._collect, changes.files)

    def _collect(self, acknowledged: Mapping[str, FileVersion | None]) -> FileChanges:
        """Forget the versions that are ``acknowledged`` or outdated, and return the others."""
        with self._capturing, self._copy.cache.writing():
            for path, version in acknowledged.items():
                if path in self._captured and self._captured[path] == version:
                    del self._captured[path]
            self._store.keep_only(blob_sizes(self._captured.values()))
            return FileChanges(files=self._captured, unfinished=sorted(self._unfinished))

    async def sweep_periodically(
        self, step: Callable[[], int], on_returned: Callable[[int], None]
    ) -> None:
        """Upload changed files regularly, until cancelled or until another worker is the main one.

        Args:
            step: Returns the script's current step.
            on_returned: Receives a step once the driver has all files that were closed before it.
        """
        while True:
            await asyncio.sleep(self._interval)
            started_in = step()
            try:
                await asyncio.to_thread(self.capture)
                await self.upload()
                on_returned(started_in)
            except Fenced:
                return
            except ParamserverError as error:
                log.debug("could not return the script's files: %s", error)

    def baseline(self) -> Baseline:
        """Return the `Baseline` with which the parent process uploads the remaining files.

        This method blocks.
        """
        with self._capturing:
            stamps = self._stamps | dict.fromkeys(self._captured, _UNKNOWN)
        return Baseline.model_construct(term=self._term, stamps=stamps)

    async def finish(self, patience: float) -> bool:
        """Upload the last files after the script's process has exited; return False if any are left.

        Its children and the host's other workers get ``patience`` seconds to close their files.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + patience
        while True:
            is_last = loop.time() >= deadline
            capturing = loop.run_in_executor(None, self.capture)
            while not (await asyncio.wait({capturing}, timeout=POLL_INTERVAL))[0]:
                await self._client.send_heartbeat(self._term)
            capturing.result()
            if is_last or not self._unfinished:
                await self.upload("exited")
                return not self._unfinished
            await self._client.send_heartbeat(self._term)
            await asyncio.sleep(POLL_INTERVAL)
