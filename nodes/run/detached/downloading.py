"""Keeps a run directory equal to a stored run, without overwriting other work."""

from __future__ import annotations

import asyncio
import contextlib
import glob
import json
import os
import shlex
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Self

from nodes.run.detached.checkpoints import copy_checkpoint
from nodes.run.detached.marker import MARKER_FILE, Marker, read_marker
from nodes.run.detached.origin import RunOrigin
from nodes.run.detached.output import quote_remote
from nodes.run.driver.session import create_writers
from nodes.run.locations import RECIPE_FILE, RECIPE_HEADER
from paramserver.base import (
    PRIVATE,
    common_length,
    content_hash,
    echo,
    gather_or_cancel,
    open_atomic,
    private_opener,
    write_atomic,
)
from paramserver.checkpoint import (
    BEST_FILE,
    CHECKPOINTS_DIR,
    MODEL_FILE,
    decode_manifest,
    is_ahead,
    newest_manifest,
    sync_folder,
)
from paramserver.errors import (
    BadCheckpoint,
    BlobUnavailable,
    DirectoryInUse,
    NotReady,
    ParamserverError,
    StorageFailed,
    UserError,
)
from paramserver.files import MAX_REQUESTS
from paramserver.monitor import Tracker
from paramserver.operating_system import sync_to_disk
from paramserver.remote import LOG_FILE, MANIFEST_FILE, RunState, RunView, SubmitterCopy, is_log
from paramserver.remote.detached.messages import FilePart
from paramserver.training import EVENTS_FILE, RESULT_FILE, Result, RunDirectory

MAX_QUEUED_POINTS = 300_000
"""The most data points that may be queued for a tracker.

The limit is high because a user who attaches after days downloads all missed points at once.
"""


class Download:
    """A context manager for the local copy of a run. Only the holder of its lock may change it.

    The methods that copy files are independent of each other. They raise `BlobUnavailable` if the run's
    driver has replaced a file meanwhile. The directory may be the user's project, so another machine
    cannot create any files there but logs and the fixed files of a run.

    Args:
        run: The run's name.
        directory: Its directory.
        lock: The directory's lock, if the caller holds it because it has just submitted the run.
        origin: How this machine has submitted the run, in case the directory has no marker.

    Attributes:
        is_discarded: True if the submitted run has failed to start, and has left nothing behind.
        copy: This machine's copy of the stored run, if it keeps one. All downloads then fill it too.

    Raises:
        UserError: The directory has other files than an earlier download of this run.
    """

    def __init__(
        self,
        run: str,
        directory: Path,
        lock: RunDirectory | None = None,
        origin: RunOrigin | None = None,
    ) -> None:
        self.directory = directory
        self.is_discarded = False
        self.copy: SubmitterCopy | None = None
        self._run = run
        self._lock = lock
        self._origin = origin
        self._is_submitter = lock is not None
        self._marker = self._read_marker()
        self._stack = contextlib.ExitStack()
        self._trackers: list[Tracker] | None = None
        self._copied: dict[str, Sequence[FilePart]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._lock is not None and (self.directory / MARKER_FILE).exists():
            self._lock.keep()
        self._stack.close()

    def _read_marker(self) -> Marker:
        marker = read_marker(self.directory)
        if marker is not None and marker.run == self._run:
            return marker
        if marker is not None or glob.glob("*", root_dir=self.directory):
            raise UserError(
                f"{self.directory} is not empty, and is not a copy of run {self._run} or was trained "
                "further: choose another --output"
            )
        return Marker(run=self._run, origin=self._origin)

    def try_lock(self) -> bool:
        """Take the directory's lock if it is free, and return True if this process holds it."""
        if self._lock is None:
            with contextlib.suppress(DirectoryInUse):
                self._lock = self._stack.enter_context(RunDirectory(self.directory, resuming=True))
            self._marker = self._read_marker()
        return self._lock is not None

    def check_lock(self) -> None:
        """Raise `NotReady` if the locked directory is gone, and with it the files copied so far."""
        if self._lock is not None and not self._lock.is_held:
            self._lock.keep()  # the path may belong to another run now
            raise NotReady(f"{self.directory} was moved or deleted")

    def begin(self, state: RunState) -> None:
        """Prepare the directory for a download of the run whose state is ``state``.

        The method raises `UserError` if the directory has a checkpoint from an earlier submission
        that is ahead of the stored run, because the download would delete it.
        """
        self.check_lock()
        marker = self._marker
        if marker.submitted != state.submitted:
            local = newest_manifest(self.directory)
            if marker.submitted and local and is_ahead(local.folder, state.checkpoint):
                raise UserError(
                    f"{self.directory} has checkpoint {local.folder}, which is ahead of the stored "
                    "run: choose another --output"
                )
            marker.submitted = state.submitted
            marker.final = None
            marker.write(self.directory)
        if state.steps and marker.final is None:  # a resumed run keeps its result until it starts
            (self.directory / RESULT_FILE).unlink(missing_ok=True)

    def _claim(self, name: str) -> Path:
        """Return the path for a downloaded file, and list it in the marker if it does not exist yet."""
        path = self.directory / name
        if not path.exists():
            self._marker.created.add(name)
            self._marker.write(self.directory)
        return path

    async def read_part(self, view: RunView, part: FilePart, head: bytes = b"") -> bytes:
        """Return a verified piece of a file. If it begins with ``head``, only the rest is sent."""
        if self.copy is not None:
            with contextlib.suppress(StorageFailed):  # `copy_checkpoint` reports it
                return await self.copy.read_part(view.runs, part, head)
        return await view.runs.complete_part(self._run, part, head)

    async def copy_logs(self, view: RunView) -> None:
        """Bring the logs up to date, and pass the new events to the user's trackers."""
        for name, parts in view.files.items():
            if is_log(name) and self._copied.get(name) != parts:
                await self._copy_log(view, name)
        await self._track()

    async def _copy_log(self, view: RunView, name: str) -> None:
        """Append the new part of a stored log to its local copy, so that ``tail -f`` works.

        If the two differ, as they may after a new driver has taken over, the copy is first truncated
        to the lines that they share.
        """
        parts = view.files[name]
        copied = self._copied.pop(name, ())
        with open(self._claim(name), "a+b", opener=private_opener) as file:  # noqa: ASYNC230

            def cut(size: int) -> None:
                file.truncate(size)
                if name == EVENTS_FILE and size < self._marker.tracked_bytes:
                    self._marker.tracked_bytes = size
                    self._marker.write(self.directory)

            if os.fstat(file.fileno()).st_size != sum(part.size for part in copied):
                copied = ()  # the user has changed it
            offset = 0
            for index, part in enumerate(parts):
                if index >= len(copied) or copied[index] != part:
                    copied = ()
                    local = os.pread(file.fileno(), part.size, offset)
                    content = await self.read_part(view, part, local)
                    if not content.startswith(local):
                        common = local[: common_length(local, content)]
                        local = common[: common.rfind(b"\n") + 1]
                        cut(offset + len(local))
                    file.write(content[len(local) :])
                    file.flush()
                offset += part.size
            cut(offset)
        self._copied[name] = parts

    async def _track(self) -> None:
        marker = self._marker
        if self._trackers is None:
            self._trackers = []
            settings = marker.tracking, self._run, marker.tracked_step, marker.parameters
            try:
                for writer in await asyncio.to_thread(create_writers, *settings):
                    self._trackers.append(Tracker(writer, limit=MAX_QUEUED_POINTS))
                    self._stack.callback(self._trackers[-1].close)
            except ParamserverError as error:
                echo(f"warning: the trackers get no points from this command: {error}")
        if not self._trackers or EVENTS_FILE not in self._copied:
            return
        with (self.directory / EVENTS_FILE).open("rb") as file:
            file.seek(marker.tracked_bytes)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                marker.tracked_bytes += len(line)
                # A driver that was killed may have left half a line.
                with contextlib.suppress(ValueError, LookupError, TypeError):
                    event = json.loads(line)
                    marker.tracked_step = max(marker.tracked_step, event["step"])
                    for tracker in self._trackers:
                        tracker.replay(event)
        marker.write(self.directory)

    async def copy_models(self, view: RunView) -> None:
        """Replace the recipe and the models that have changed."""
        for name in (RECIPE_FILE, MODEL_FILE, BEST_FILE):
            parts = view.files.get(name)
            if parts is None or self._copied.get(name) == parts:
                continue
            origin = self._marker.origin
            digests = [part.digest for part in parts]
            if name == RECIPE_FILE and origin is not None and digests != [origin.recipe_digest]:
                continue  # not the one that was submitted
            path = self._claim(name)
            if not await asyncio.to_thread(_must_stay, path, parts):
                await self._copy_file(view, parts, path)
            self._copied[name] = parts

    async def _copy_file(self, view: RunView, parts: Sequence[FilePart], path: Path) -> None:
        pending = zip(parts, accumulate(part.size for part in parts), strict=True)

        async def copy_parts() -> None:
            for part, end in pending:
                content = await self.read_part(view, part)
                file.seek(end - part.size)
                file.write(content)

        with open_atomic(path) as file:
            await gather_or_cancel(copy_parts() for _ in range(MAX_REQUESTS))

    async def copy_checkpoint(self, view: RunView) -> None:
        """Copy the run's newest checkpoint, and delete the copies that are no longer needed.

        The checkpoint is linked from `copy`, so that a takeover from there begins at the same one. A
        copy needs all files of the run, however, and a damaged log must not hold the checkpoints up.
        """
        source = None
        copy = self.copy
        if copy is not None and (state := await self._pull(copy, view)) is not None:
            view = RunView(view.runs, state, await copy.call(copy.stored.read_index, state))
            source = Path(copy.stored.checkpoints.location)
        elif copy is not None:  # an earlier pull may have been ahead of ``view``
            view = await view.runs.view(self._run, view, pin="copy")
        parts = view.files.get(MANIFEST_FILE, ())
        if self._copied.get(MANIFEST_FILE) != parts:
            self.check_lock()
            manifest = decode_manifest(await self.read_part(view, parts[0])) if parts else None
            if manifest is not None and self._marker.origin is not None:
                manifest = self._marker.origin.restore(manifest, self._run)
            keep = self._marker.keep
            await copy_checkpoint(view.runs, view.state, manifest, self.directory, keep, source)
            self._copied[MANIFEST_FILE] = parts

    async def _pull(self, copy: SubmitterCopy, view: RunView) -> RunState | None:
        """Update the copy and return its state, or None if the download must do without the copy."""
        try:
            await copy.pull(view.runs, self.directory)
            return await copy.call(copy.stored.state)
        except BlobUnavailable:
            pass  # the next state may not need that file, and the final download reports it otherwise
        except BadCheckpoint:
            if not view.state.ended:  # or else no intact version will come: save what there is
                raise
        except StorageFailed as error:
            echo(f"warning: this machine keeps no copy from which a host could take over: {error}")
            self.copy = None
            with contextlib.suppress(StorageFailed):
                await copy.call(copy.discard)
        return None

    def finish(self, view: RunView, stored_result: bytes, reason: str | None) -> Result:
        """Complete the copy of a run that has ended, make it durable, and return its result.

        Args:
            view: The run's last state, whose files have all been copied.
            stored_result: The content of its result file, which is empty if no driver wrote one.
            reason: Why this command has stopped the run, if it has.
        """
        self.check_lock()
        state = view.state
        marker = self._marker
        result = _localize(state, stored_result, self.directory, marker)
        if result.error and marker.origin is not None and marker.origin.manager == "ssh":
            result.error = quote_remote(result.error)
        if result.status == "stopped" and result.stopped_because and reason:
            result.stopped_because = reason
        for tracker in self._trackers or ():
            tracker.end(state.status)
        if self._is_submitter and state.exit_code == UserError.exit_code and not state.steps:
            for name in (*marker.created, MARKER_FILE):
                (self.directory / name).unlink(missing_ok=True)
            self.is_discarded = True
            result.output = None
            return result
        logs = glob.glob(LOG_FILE.format("[0-9]*"), root_dir=self.directory)
        for path in self.directory.iterdir():
            if path.name in view.files:
                with path.open("rb") as file:
                    sync_to_disk(file.fileno())
            elif path.name in marker.created or path.name in logs:  # of an abandoned driver
                path.unlink()
        write_atomic(self.directory / RESULT_FILE, result.to_json().encode() + b"\n", mode=PRIVATE)
        sync_folder(self.directory)
        marker.final = state
        marker.write(self.directory)
        sync_folder(self.directory)
        return result


def _must_stay(path: Path, parts: Sequence[FilePart]) -> bool:
    """Return True if a download must skip a file: it is up to date, or is the user's own recipe."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        if path.name == RECIPE_FILE and not file.peek().startswith(RECIPE_HEADER.encode()):
            return True
        same = all(content_hash(file.read(part.size)) == part.digest for part in parts)
        return same and not file.read(1)
    return False


def read_result(state: RunState, directory: Path) -> Result:
    """Return the result of a run whose download is complete. The directory may have been moved."""
    content = b""
    with contextlib.suppress(OSError):
        content = (directory / RESULT_FILE).read_bytes()
    return _localize(state, content, directory, read_marker(directory) or Marker(run=state.run))


def _localize(state: RunState, content: bytes, directory: Path, marker: Marker) -> Result:
    """Parse a stored result file, and make its paths point into the local ``directory``.

    If ``content`` is empty or invalid, the result is built from the run's ``state``.
    The settings and the resume command come from the ``marker``, because a host could forge them.
    """
    result = Result(state.run, "", epochs=state.epochs, steps=state.steps, loss=state.loss)
    with contextlib.suppress(ValueError, TypeError):
        result = Result.from_json(content)
    result.status = state.status
    result.cause = state.cause
    result.exit_code = state.exit_code
    result.error = result.error or state.error
    if result.error and result.output and Path(result.output).is_absolute():
        result.error = result.error.replace(result.output, str(directory))
    result.output = str(directory)
    if result.model_file:
        result.model_file = str(directory / MODEL_FILE)
    result.run = marker.run
    origin = marker.origin
    if origin is not None:
        result.recipe = origin.name
        result.settings = origin.settings
    result.resume = None
    result.checkpoint = None
    manifest = newest_manifest(directory)
    if manifest is not None and manifest.run is not None:
        result.checkpoint = str(directory / CHECKPOINTS_DIR / manifest.folder)
        spec = manifest.run.spec
        if state.status != "done" and origin is not None:
            result.resume = origin.resume_command(directory, spec)
        elif state.status != "done":
            result.resume = spec.RESUME_COMMAND.format(shlex.quote(str(directory)))
    return result
