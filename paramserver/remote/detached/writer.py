"""Copies the local directory of a detached run's driver to ``cluster.storage``, and restores it."""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
import math
import os
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO

from paramserver.base import PauseAwareClock, cancel_and_wait, content_hash, open_atomic
from paramserver.checkpoint import (
    BEST_FILE,
    MODEL_FILE,
    encode_manifest,
)
from paramserver.errors import (
    BlobUnavailable,
    LockLost,
    NotReady,
    ParamserverError,
    StorageFailed,
    TryAgain,
)
from paramserver.remote.detached.messages import FilePart
from paramserver.remote.detached.stored import (
    MANIFEST_FILE,
    PART_BYTES,
    RETURNED_PREFIX,
    Index,
    RunState,
    StoredRun,
    part_of,
)
from paramserver.training import RESULT_FILE, PeerContext, Result, withdraw

log = logging.getLogger(__name__)


SYNC_INTERVAL = 1.0
STALL_TIMEOUT = 300.0
"""Seconds without a transferred part after which a driver gives the storage up."""
LOG_FILE = "driver-{}.log"
"""The output of the driver of a tenure."""
PROGRESS_FILE = "progress.json"
"""The run's latest status, from which a watcher draws its progress bar."""
GROWING_FILES = ("*.log", "*.jsonl")
"""The files of a run's directory to which their writers only append."""
RUNNING_FILES = (PROGRESS_FILE, *GROWING_FILES, "*.toml", BEST_FILE)
FINAL_FILES = (MODEL_FILE, RESULT_FILE)
RETRIED_EXIT_CODES = (NotReady.exit_code, TryAgain.exit_code)
"""The exit codes of all failures that another driver, or a later try, may not meet."""


class RunWriter:
    """Copies a run's directory from and to the storage during one tenure. Its methods block.

    Attributes:
        stored: The run in the storage.
        state: The state that was written last.
        directory: The run's local directory.
        transferred: A progress counter that grows whenever part of a file is read or written.
        seconds: The run's training time so far, without the steps that it has abandoned.
        log: The run's checkpoints, which are written straight to the storage.
        returned: The stored files with the `RETURNED_PREFIX`, which are not in the directory.
    """

    def __init__(self, stored: StoredRun, state: RunState, directory: Path) -> None:
        self.stored = stored
        self.state = state
        self.directory = directory
        self.transferred = 0
        self.seconds = state.checkpoint_seconds
        self.log = stored.log(state)
        self.returned: Mapping[str, tuple[FilePart, ...]] = {}
        self._writing = threading.RLock()
        self._files: Mapping[str, tuple[FilePart, ...]] = {}
        self._parts: dict[str, FilePart] = {}  # by digest: those that are known to be stored
        self._seen: dict[str, tuple[tuple[int, ...], tuple[FilePart, ...]]] = {}

    def read(self, part: FilePart) -> bytes:
        """Read one piece of a run's file from the storage, and count that as progress."""
        content = self.stored.read_part(part)
        self.transferred += 1
        return content

    def download(self, files: Mapping[str, Iterable[FilePart]]) -> None:
        """Copy the given files from the storage into the run's local directory."""
        for name, parts in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            with open_atomic(self.directory / name) as file:
                file.writelines(map(self.read, parts))

    def restore(self) -> None:
        """Prepare a new driver: take over the log of checkpoints, and download the run's files.

        A damaged file is left out, because the run can go on without its logs and its best model.
        """
        self.log.take_over()
        with _skipping_damage():
            self._files = self.stored.read_index(self.state)
        self.returned = {
            name: parts for name, parts in self._files.items() if name.startswith(RETURNED_PREFIX)
        }
        for name, parts in self._files.items():
            with _skipping_damage():
                if name != MANIFEST_FILE and name not in self.returned:
                    self.download({name: parts})
                self._parts |= {part.digest: part for part in parts}

    def replace_returned(self, files: Mapping[str, Callable[[], bytes] | None]) -> None:
        """Replace all of `returned` at once, and store a state that lists them; raises like `sync`.

        A script's checkpoint is committed only after its earlier files have arrived here. So a
        successor never finds a checkpoint without them, even if this driver dies before its next
        periodic `sync`.

        Args:
            files: For each name, a function that returns the content, or None if that is unchanged.
        """
        with self._writing:
            previous = self.returned
            returned = {name: previous.get(name, ()) for name in files}
            for name, read in files.items():
                if read is not None:
                    returned[name] = self._extend(io.BytesIO(read()), returned[name], 0)
            self.returned = returned
            try:
                self.sync({})
            except BaseException:
                self.returned = previous
                raise

    def sync(self, changes: Mapping[str, object], *, final: bool = False) -> None:
        """Upload the changed files, and then apply ``changes`` to the state.

        Raises:
            LockLost: Another driver has taken over.
            StorageFailed: The storage is full or unreachable; it still has the previous state.
        """
        with self._writing:
            self._sync(changes, final=final)

    def _sync(self, changes: Mapping[str, object], *, final: bool) -> None:
        self.stored.check_tenure(self.state.tenure)
        newest = self.log.newest  # first, so that the files are at least as new as this checkpoint
        patterns = (*RUNNING_FILES, *(FINAL_FILES if final else ()))
        with contextlib.ExitStack() as stack:
            opened = {}
            for path in sorted(path for one in patterns for path in self.directory.glob(one)):
                with contextlib.suppress(FileNotFoundError):
                    opened[path.name] = stack.enter_context(path.open("rb"))
            files = {name: self._upload(name, file) for name, file in opened.items()}
        files.update(self.returned)
        state = self.state.updated(**changes)
        if newest is not None and newest.folder != state.checkpoint:
            files[MANIFEST_FILE] = (self._write(encode_manifest(newest)),)
            state = state.updated(
                checkpoint=newest.folder, checkpoint_seconds=self.seconds, failures=0
            )
        elif MANIFEST_FILE in self._files:
            files[MANIFEST_FILE] = self._files[MANIFEST_FILE]
        if files != self._files:
            state = state.updated(index=self._write(Index(files=files).model_dump_json().encode()))
        if state == self.state:
            return
        self.stored.write_state(state)
        self.state = state
        self._files = files
        used = [*filter(None, [state.index]), *(part for one in files.values() for part in one)]
        self._parts = {part.digest: part for part in used}
        self._seen = {name: self._seen[name] for name in opened}
        with contextlib.suppress(StorageFailed):  # a policy may allow writing, but not deleting
            self.stored.delete_unused(state.tenure, used)

    def _upload(self, name: str, file: BinaryIO) -> tuple[FilePart, ...]:
        status = os.fstat(file.fileno())
        identity = status.st_ino, status.st_size, status.st_mtime_ns
        seen, parts = self._seen.get(name, ((), self._files.get(name, ())))
        if seen != identity:
            trusted = 0
            if not any(map(Path(name).match, GROWING_FILES)):
                parts = ()
            elif seen and seen[0] == status.st_ino and seen[1] < status.st_size:
                trusted = max(len(parts) - 1, 0)  # an incomplete last line may have been replaced
            parts = self._extend(file, parts, trusted)
            self._seen[name] = (identity, parts)
        return parts

    def _extend(
        self, file: BinaryIO, previous: tuple[FilePart, ...], trusted: int
    ) -> tuple[FilePart, ...]:
        """Store a file, and keep those of its ``previous`` parts with which it still begins.

        The first ``trusted`` of them are not compared. The new tail absorbs each last part that is
        less than twice as large, so a log that grows by single lines has only logarithmically many
        small parts. For example, 100 new bytes turn the parts (900, 200, 100) into (900, 400).
        """
        size = file.seek(0, os.SEEK_END)
        kept = list(previous[:trusted])
        offset = file.seek(sum(part.size for part in kept))
        for part in previous[trusted:]:
            if part.digest not in self._parts or content_hash(file.read(part.size)) != part.digest:
                break
            kept.append(self._parts[part.digest])
            offset += part.size
        while kept and kept[-1].size < min(2 * (size - offset), PART_BYTES // 2):
            offset -= kept.pop().size
        file.seek(offset)
        pieces = (file.read(min(PART_BYTES, size - at)) for at in range(offset, size, PART_BYTES))
        return (*kept, *map(self._write, filter(None, pieces)))

    def _write(self, content: bytes) -> FilePart:
        part = part_of(content, self.state.tenure)
        if part.digest not in self._parts:
            self.stored.write_part(part, content)
            self._parts[part.digest] = part
        self.transferred += 1
        return self._parts[part.digest]


@contextlib.contextmanager
def _skipping_damage() -> Iterator[None]:
    try:
        yield
    except BlobUnavailable as error:
        log.warning("%s: the run continues without that file", error)


@dataclass(eq=False, repr=False)
class StoredDriver:
    """Runs the training of a detached run, and copies its files and status to the cluster's storage.

    Clients read the run's progress and outcome from there, and a later driver continues from there.

    Args:
        peer: The driver's running peer in a standing cluster. It is None if the run starts its own
            cluster. Whatever would end a local run then ends this one, because it has already had
            the same restarts.
        writer: The run in the storage.
        result: The run's result, which training updates.
        stop: Stops training gracefully, given the reason. If it returns False, it is called again
            later.
        waits_for: Describes what the run waits for.
    """

    peer: PeerContext | None
    writer: RunWriter
    result: Result
    stop: Callable[[str], bool]
    waits_for: Callable[[], str | None]

    _stopping: bool = field(default=False, init=False)
    _handing_over: bool = field(default=False, init=False)
    _sync_error: str | None = field(default=None, init=False)

    @property
    def write_error(self) -> str | None:
        """Why the run's newest files or its newest checkpoint are not stored, while that is so."""
        return self._sync_error or self.writer.log.write_error

    def hand_over(self) -> None:
        """Stop gracefully, with a checkpoint, and leave the run to the next driver."""
        self._handing_over = True
        self._stopping = self._stopping or self.stop("its driver is leaving")

    async def run(self, train: Callable[[], Awaitable[object]]) -> None:
        """Restore the directory, ``train`` in it, store the outcome, and withdraw the run.

        A transient failure, or a stop by a shard that shuts down, leaves the run to the next driver.

        Raises:
            LockLost: Another driver has taken over.
            ParamserverError: The storage failed.
        """
        writer = self.writer
        result = self.result
        await self._call(writer.restore)
        training = asyncio.ensure_future(train())
        try:
            await self._sync_until(training)
        finally:
            await cancel_and_wait(training)
            if not training.cancelled():
                training.exception()  # or asyncio logs it if the storage has raised an error too
        error = None if training.cancelled() else training.exception()
        if training.cancelled():
            result.status = "stopped"
        elif isinstance(error, ParamserverError) and not isinstance(error, LockLost):
            result.fail(error)
        elif error is not None:
            raise error
        code = result.exit_code if result.status == "failed" else 0
        # Whatever has failed while the disk was full may succeed on another host.
        cannot_write = result.failed_with(StorageFailed) or self.write_error is not None
        if self.peer is None and result.status == "failed" and cannot_write:
            raise StorageFailed(self.write_error or str(result.error))
        transient = code in RETRIED_EXIT_CODES or result.status == "stopped"
        if self.peer is None and not self._handing_over:
            transient = False
        if transient and not await self._call(writer.stored.stop_requested):
            reason = result.error or result.stopped_because
            log.warning("leaving the run to the next driver: %s", reason)
            await self._store(
                {"error": reason, "waits_for": "a driver", "needs_driver": True}, final=False
            )
        else:
            result.write(writer.directory)
            outcome = {"status": result.status, "error": result.error, "exit_code": code}
            await self._store({**outcome, "cause": result.cause, "waits_for": None}, final=True)
        # The run is withdrawn last. If this driver died before it had stored the outcome, its successor
        # could still save the model from the shards.
        if self.peer is not None:
            await withdraw(self.peer, result.run, writer.state.tenure)

    async def _sync_until(self, training: asyncio.Future[object]) -> None:
        now = asyncio.get_running_loop().time
        counted_at = now()
        while not (await asyncio.wait({training}, timeout=SYNC_INTERVAL))[0]:
            if self.result.steps:
                self.writer.seconds += now() - counted_at
            counted_at = now()
            if self._handing_over:
                self.hand_over()  # it may have been too early to stop
            try:
                if not self._stopping and await self._call(self.writer.stored.stop_requested):
                    self._stopping = self.stop("`paramserver runs stop`")
                changes = {**self._progress(), "waits_for": self.waits_for()}
                await self._call(partial(self.writer.sync, changes))
            except StorageFailed as error:
                if self._sync_error is None:
                    log.warning("the run's newest files are not stored; retrying: %s", error)
                self._sync_error = str(error)
            else:
                self._sync_error = None

    def _progress(self) -> dict[str, object]:
        result = self.result
        loss = result.loss if result.loss is not None and math.isfinite(result.loss) else None
        return (
            {"epochs": result.epochs, "steps": result.steps, "loss": loss} if result.steps else {}
        )

    async def _store(self, changes: Mapping[str, object], *, final: bool) -> None:
        """Upload the run's directory and state for the last time, with retries if that fails."""
        sync = partial(self.writer.sync, {**self._progress(), **changes}, final=final)
        for _ in range(round(STALL_TIMEOUT / SYNC_INTERVAL)):
            try:
                return await self._call(sync)
            except StorageFailed as error:
                self._sync_error = str(error)
            await asyncio.sleep(SYNC_INTERVAL)
        return await self._call(sync)

    async def _call[T](self, call: Callable[[], T]) -> T:
        """Run a blocking call on a thread, and wait for its result as long as parts are transferred.

        Raises:
            TryAgain: It hangs. The tenure must end, because its write might still arrive.
        """
        loop = asyncio.get_running_loop()
        future = loop.run_in_executor(None, call)
        seen = self.writer.transferred
        clock = PauseAwareClock(loop.time(), 2 * SYNC_INTERVAL)
        since = clock.read(loop.time())
        try:
            while not (await asyncio.wait({future}, timeout=SYNC_INTERVAL))[0]:
                now = clock.read(loop.time())
                if self.writer.transferred != seen:
                    seen = self.writer.transferred
                    since = now
                if now - since > STALL_TIMEOUT:
                    raise TryAgain(f"cluster.storage did not respond for {STALL_TIMEOUT:g} s")
            return future.result()
        finally:
            future.cancel()
