"""Finds what the main worker has written in its working copy, and returns it to the driver.

A file is returned in two steps. `Outputs.capture` copies it into a local store, and `Outputs.upload`
sends it from there. A script that saves ``best.pt`` and then reaches a checkpoint waits only for the
first step. It may then overwrite the file, and the checkpoint still commits after a complete version.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Container, Mapping

from nodes.frameworks.project.client import ProjectClient
from nodes.frameworks.project.copy import WorkingCopy
from nodes.frameworks.project.cut_off import MODEL_SUFFIXES, is_whole
from nodes.frameworks.project.logs import FollowedLog, is_log
from nodes.frameworks.project.manifest import (
    FileChanges,
    FileVersion,
    ProjectDocument,
    ProjectManifest,
    Stamp,
    blob_sizes,
)
from nodes.frameworks.project.messages import MainWorkerTerm, ReturnFiles, Stage
from nodes.frameworks.project.snapshot import wait_for_tick
from nodes.frameworks.project.store import BlobStore, starts_with
from paramserver.base import POLL_INTERVAL
from paramserver.errors import Fenced, ParamserverError

log = logging.getLogger(__name__)

SWEEP_INTERVAL = 1.0
"""The least seconds between two searches for new files."""
SWEEP_SHARE = 0.02
"""The largest share of a core that those searches take."""
_UNKNOWN = Stamp(-1, 0)
"""A stamp that matches no real file, and so makes a file count as changed."""


class Baseline(ProjectDocument):
    """The sizes and modification times against which a main worker detects changed files.

    Attributes:
        term: The worker's term.
        stamps: A file that still matches its entry need not be sent to the driver.
        logs: How far each log has been read.
        directories: The directories of the snapshot.
        has_ended: True if the script has reached its end.
        protected: The files whose changes are not returned; see `Outputs.protect`.
    """

    term: MainWorkerTerm
    stamps: dict[str, Stamp]
    logs: dict[str, FollowedLog] = {}  # noqa: RUF012
    directories: list[str] = []  # noqa: RUF012
    has_ended: bool = False
    protected: dict[str, FileVersion] = {}  # noqa: RUF012


class Outputs:
    """Finds the files that the main worker's script writes, and sends them to the driver.

    Its methods raise `Fenced` once another worker is the main one, and `NotReady` if a disk is full.
    """

    def __init__(self, copy: WorkingCopy, client: ProjectClient, baseline: Baseline) -> None:
        self._copy = copy
        self._client = client
        self._term = baseline.term
        self._stamps = dict(baseline.stamps)
        self._store = BlobStore(copy.outputs_folder(self._term), copy.note_progress)
        with copy.cache.writing():
            self._store.directory.mkdir(exist_ok=True)
        self._logs = dict(baseline.logs)
        self._complete: dict[str, FileVersion] = {}  # the last closed version of each returned file
        self._protected = dict(baseline.protected)
        self._original_directories = set(baseline.directories)
        self._directories: list[str] = []
        self._has_ended = baseline.has_ended
        self._has_exited = False
        self._has_unshared = False
        self._captured: dict[str, FileVersion | None] = {}  # and not acknowledged yet
        self._unfinished: dict[str, Stamp] = {}
        self._announced = FileChanges(files={})  # what the driver knows, apart from versions
        self._sequence = 0
        self._interval = SWEEP_INTERVAL
        self._capturing = threading.Lock()
        self._uploading = asyncio.Lock()

    async def take_over(
        self, manifest: ProjectManifest, own_since_ns: int, patience: float
    ) -> None:
        """Start as the main worker, and download the predecessors' files into the working copy.

        Args:
            manifest: The snapshot from which the copy was made.
            own_since_ns: The time of day from which no earlier main worker has written in the copy.
                If there was one, it may have died in the middle of an older file, so such a file is
                returned only if it changes again.
            patience: The seconds for which another worker of this host may make no progress.
        """
        copy = self._copy
        returned = await self._client.begin_term(self._term)
        earlier = {*manifest.returned, *returned.files}
        for path, version in {**manifest.files, **returned.files}.items():
            if version is not None and version.is_open:
                self._logs[path] = FollowedLog(version, version)
            elif version is not None and path in earlier:
                self._complete[path] = version
        self._has_unshared = bool(returned.files)
        with copy.cache.writing():
            async with copy.updating(patience):
                files = await asyncio.to_thread(self._find_truncated, manifest) | returned.files
                stale = await asyncio.to_thread(copy.find_stale, files)
                needed = blob_sizes([*stale.values(), *self._log_versions()])
                await self._client.download(needed, self._store.add)
                await asyncio.to_thread(copy.restore, stale, returned.directories, self._store)
                await asyncio.to_thread(self._begin, manifest, files, stale, own_since_ns)

    def protect(self) -> None:
        """Until `repair` is called, upload no changes to the files that earlier main workers closed.

        A new main worker repeats the script's set-up, which may clear its output directory, or write
        the header of a table with the mode "w". That must not erase what the run has written since.
        """
        self._protected = dict(self._complete)

    async def repair(self, patience: float) -> None:
        """Restore the protected files that are gone or have shrunk, and end their protection."""
        if not self._protected:
            return
        copy = self._copy
        found = await asyncio.to_thread(copy.scan)
        erased = {
            path: version
            for path, version in self._protected.items()
            if path not in found or found[path].size < version.size
        }
        if erased:
            with copy.cache.writing():
                async with self._uploading, copy.updating(patience):  # an upload deletes blobs
                    stale = await asyncio.to_thread(copy.find_stale, erased)
                    await self._client.download(blob_sizes(stale.values()), self._store.add)
                    await asyncio.to_thread(copy.restore, stale, (), self._store)
        await asyncio.to_thread(self._end_protection)

    def _end_protection(self) -> None:
        with self._capturing:  # a capture in progress may have seen the damage
            self._protected = {}

    def _find_truncated(self, manifest: ProjectManifest) -> dict[str, FileVersion | None]:
        """Return the snapshot's version of each model that a killed worker has left incomplete."""
        originals = {}
        for path, stamp in self._copy.scan().items():
            original = manifest.files.get(path)
            is_changed = original is None or original.stamp != stamp
            if is_changed and _is_truncated_archive(self._copy.locate(path)):
                originals[path] = original
        # A live worker may be writing one, or may have just completed it.
        closed = originals.keys() - self._copy.open_files() if originals else set()
        return {p: originals[p] for p in closed if _is_truncated_archive(self._copy.locate(p))}

    def _begin(
        self,
        manifest: ProjectManifest,
        returned: Mapping[str, FileVersion | None],
        restored: Container[str],
        own_since_ns: int,
    ) -> None:
        """Set the baseline, now that the predecessors' files are in the copy."""
        found = self._copy.scan()
        marker = self._copy.folder / "had-main-worker"
        self._original_directories = manifest.all_directories()
        self._stamps = {path: version.stamp for path, version in manifest.files.items()}
        if marker.exists():
            self._stamps |= {
                p: stamp for p, stamp in found.items() if stamp.modified_ns < own_since_ns
            }
        marker.touch()
        self._copy.shared_record.unlink(missing_ok=True)
        for path, version in returned.items():
            if path not in found:
                self._stamps.pop(path, None)
            elif version is not None and (path in restored or found[path] == version.stamp):
                self._stamps[path] = found[path]
        if self._logs:
            for path in sorted(self._logs.keys() & self._copy.open_files()):
                local = self._copy.locate(path)
                self._logs[path] = self._logs[path].skip_earlier_lines(local, self._store)
                self._stamps[path] = _UNKNOWN
        self._store.keep_only(blob_sizes(self._log_versions()))

    def _log_versions(self) -> list[FileVersion]:
        return [version for one in self._logs.values() for version in (one.inherited, one.version)]

    def capture(self, *, with_logs: bool = True) -> None:
        """Copy the changed files for the next `upload`. This method blocks.

        Of the files that are open for writing, it copies only logs, and those only ``with_logs``.
        """
        with self._capturing, self._copy.cache.writing():
            started = time.thread_time()
            directories: set[str] = set()
            found = self._copy.scan(directories.add)
            created = sorted(directories - self._original_directories)
            self._has_unshared |= created != self._directories
            self._directories = created
            for path in sorted(self._stamps.keys() - found.keys() - self._protected.keys()):
                self._captured[path] = None
                self._has_unshared = True
                for known in (self._stamps, self._logs, self._complete):
                    known.pop(path, None)
            changed = {
                path: stamp
                for path, stamp in found.items()
                if self._stamps.get(path) != stamp and path not in self._protected
            }
            closed = changed.keys() - self._copy.open_files() if changed else set()
            self._interval = max(SWEEP_INTERVAL, (time.thread_time() - started) / SWEEP_SHARE)
            # From here on, any write changes a file's stamp, which `add_file` checks after reading.
            if closed:
                wait_for_tick(changed[path].modified_ns for path in closed)
            for path in sorted(changed, key=lambda path: (changed[path].modified_ns, path)):
                with contextlib.suppress(FileNotFoundError, PermissionError):
                    if path in self._logs and self._logs[path].was_replaced(
                        self._copy.locate(path)
                    ):
                        del self._logs[path]
                    if path in closed and self._capture_closed(path, changed[path]):
                        self._stamps[path] = changed.pop(path)
                    elif path not in closed and with_logs:
                        self._capture_open(path)
            self._unfinished = changed

    def _capture_open(self, path: str) -> None:
        local = self._copy.locate(path)
        before = self._logs.get(path, FollowedLog())
        if not before.version.size:
            if self._has_exited or not is_log(local):
                return
            # Half of a table that is written anew must not replace the complete one.
            is_protected = path in self._complete and not path.endswith(".log")
            if is_protected and not starts_with(local, self._complete[path]):
                return
        self._logs[path] = before.read(local, self._store, is_open=True)
        version = self._logs[path].version
        if version.size and version != before.version:
            self._captured[path] = version
            self._stamps[path] = _UNKNOWN  # so that its closing and its deletion are noticed

    def _capture_closed(self, path: str, stamp: Stamp) -> bool:
        """Copy a file that no process is writing, and return False if it is not complete."""
        local = self._copy.locate(path)
        before = self._logs.get(path, FollowedLog())
        was_open = before.inode is not None
        version: FileVersion | None
        # A file that was never seen open may be a table that was written anew, unless it is a .log.
        if before.inherited.size and (was_open or path.endswith(".log")):
            self._logs[path] = before.read(local, self._store, is_open=False)
            version = self._logs[path].version
        elif _is_truncated_archive(local):
            return False
        else:
            may_grow = path in self._stamps and is_log(local)
            version = self._store.add_file(local, stamp, is_log=may_grow)
            if version is None:
                return False
            self._logs.pop(path, None)
        # The exit of a stopped or failed script closes a log, but does not finish it.
        is_interrupted = was_open and self._has_exited and not self._has_ended
        self._captured[path] = version._replace(is_open=is_interrupted and is_log(local))
        self._complete[path] = version
        self._has_unshared = True
        return True

    def take_unshared(self) -> bool:
        """Return True if a change other than to an open log was captured since the last call."""
        with self._capturing:
            has_unshared = self._has_unshared
            self._has_unshared = False
        return has_unshared

    async def upload(self, stage: Stage = "running") -> None:
        """Return once the driver has written all files that were captured before this call."""
        self._has_ended |= stage == "ended"
        async with self._uploading:
            changes = await asyncio.to_thread(self._collect, {})
            if changes != self._announced or stage != "running":
                self._sequence += 1
                message = ReturnFiles(self._term, self._sequence, stage)
                await self._client.upload(message, changes, self._store)
                self._announced = changes.model_copy(update={"files": {}})
                await asyncio.to_thread(self._collect, changes.files)

    def _collect(self, acknowledged: Mapping[str, FileVersion | None]) -> FileChanges:
        """Drop the captured files that the driver has ``acknowledged``; return those left to upload."""
        with self._capturing, self._copy.cache.writing():
            for path, version in acknowledged.items():
                if path in self._captured and self._captured[path] == version:
                    del self._captured[path]
            self._store.keep_only(blob_sizes([*self._captured.values(), *self._log_versions()]))
            return FileChanges(
                files=self._captured,
                unfinished=sorted(self._unfinished),
                directories=self._directories,
            )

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
            return Baseline.model_construct(
                term=self._term,
                stamps=self._stamps | dict.fromkeys(self._captured, _UNKNOWN),
                logs=dict(self._logs),
                directories=sorted(self._original_directories),
                has_ended=self._has_ended,
                protected=self._protected,
            )

    async def finish(self, patience: float) -> bool:
        """Upload the last files after the script's process has exited; return False if any are left.

        Its children and the host's other workers get ``patience`` seconds to close their files.
        """
        self._has_exited = True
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


def _is_truncated_archive(path: str) -> bool:
    """Return True for what is left of a saved model if its process was killed."""
    return path.endswith(MODEL_SUFFIXES) and is_whole(path) is False
