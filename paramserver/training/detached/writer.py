"""Copies the local directory of a detached run's driver to ``cluster.storage``, and restores it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO, TypeVar

from paramserver.base import PauseAwareClock, cancel_and_wait, open_atomic
from paramserver.checkpoint import (
    BEST_FILE,
    MODEL_FILE,
    Manifest,
    RunLog,
    decode_manifest,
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
from paramserver.training.context import PeerContext
from paramserver.training.detached.messages import Part
from paramserver.training.detached.stored import (
    MANIFEST_FILE,
    PART_BYTES,
    Index,
    RunState,
    StoredRun,
    part_of,
)
from paramserver.training.driver.ownership import withdraw
from paramserver.training.events import EVENTS_FILE
from paramserver.training.result import RESULT_FILE, Result

log = logging.getLogger(__name__)

T = TypeVar("T")

SYNC_INTERVAL = 1.0
STALL_TIMEOUT = 300.0
"""Seconds without a transferred part after which a driver gives the storage up."""
LOG_FILE = "driver-{}.log"
"""The output of the driver of a tenure."""
PROGRESS_FILE = "progress.json"
"""The run's latest status, from which a watcher draws its progress bar."""
RUNNING_FILES = (PROGRESS_FILE, LOG_FILE.format("*"), "*.toml", EVENTS_FILE, BEST_FILE)
FINAL_FILES = (MODEL_FILE, RESULT_FILE)
RETRIED_EXIT_CODES = (NotReady.exit_code, TryAgain.exit_code)
"""The exit codes of all failures that another driver, or a later try, may not meet."""


def adopt_checkpoint(directory: Path, run_log: RunLog) -> Manifest | None:
    """Move a detached run's downloaded checkpoint into ``run_log``, so that the run can resume from it.

    Call this after copying the run's files from the cluster's storage into ``directory``. The call
    blocks. It removes the checkpoint's downloaded files, even if it fails.

    Returns:
        Its manifest in that log, or None if the directory has no such checkpoint.

    Raises:
        BadCheckpoint: The checkpoint is damaged.
    """
    if not (path := directory / MANIFEST_FILE).exists():
        return None
    names = [path.name]
    try:
        names += (manifest := decode_manifest(path.read_bytes())).files
        return run_log.add_copy(manifest.flattened(), path.parent)
    finally:
        for name in names:  # a user's directory may have a folder of this name, with other files
            (path.parent / name).unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            path.parent.rmdir()


class RunWriter:
    """Copies a run's directory from and to the storage during one tenure. Its methods block.

    Attributes:
        stored: The run in the storage.
        state: The state that was written last.
        directory: The run's local directory.
        transferred: A progress counter that grows whenever part of a file is read or written.
        log: The run's checkpoints, which are written straight to the storage.
    """

    def __init__(self, stored: StoredRun, state: RunState, directory: Path) -> None:
        self.stored, self.state, self.directory = stored, state, directory
        self.transferred = 0
        self.log = stored.log(state)
        self._files: Mapping[str, tuple[Part, ...]] = {}
        self._parts: dict[str, Part] = {}  # by digest: those that are known to be stored
        self._seen: dict[str, tuple[tuple[int, ...], tuple[Part, ...]]] = {}

    def read(self, part: Part) -> bytes:
        """Read one piece of a run's file from the storage, and count that as progress."""
        content = self.stored.read_part(part)
        self.transferred += 1
        return content

    def download(self, files: Mapping[str, Iterable[Part]]) -> None:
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
        for name, parts in self._files.items():
            with _skipping_damage():
                self.download({name: parts} if name != MANIFEST_FILE else {})
                self._parts |= {part.digest: part for part in parts}

    def sync(self, changes: Mapping[str, object], *, final: bool = False) -> None:
        """Upload the changed files, and then apply ``changes`` to the state.

        Raises:
            LockLost: Another driver has taken over.
            StorageFailed: The storage is full or unreachable; it still has the previous state.
        """
        self.stored.check_tenure(self.state.tenure)
        patterns = (*RUNNING_FILES, *(FINAL_FILES if final else ()))
        with contextlib.ExitStack() as stack:
            opened = {}
            for path in sorted(path for one in patterns for path in self.directory.glob(one)):
                with contextlib.suppress(FileNotFoundError):
                    opened[path.name] = stack.enter_context(path.open("rb"))
            files = {name: self._upload(name, file) for name, file in opened.items()}
        state = self.state.updated(**changes)
        if (newest := self.log.newest) is not None and newest.folder != state.checkpoint:
            files[MANIFEST_FILE] = (self._write(encode_manifest(newest)),)
            state = state.updated(checkpoint=newest.folder, failures=0)
        elif MANIFEST_FILE in self._files:
            files[MANIFEST_FILE] = self._files[MANIFEST_FILE]
        if files != self._files:
            state = state.updated(index=self._write(Index(files=files).model_dump_json().encode()))
        if state == self.state:
            return
        self.stored.write_state(state)
        self.state, self._files = state, files
        used = [*filter(None, [state.index]), *(part for one in files.values() for part in one)]
        self._parts = {part.digest: part for part in used}
        self._seen = {name: self._seen[name] for name in opened}
        with contextlib.suppress(StorageFailed):  # a policy may allow writing, but not deleting
            self.stored.delete_unused(state.tenure, used)

    def _upload(self, name: str, file: BinaryIO) -> tuple[Part, ...]:
        status = os.fstat(file.fileno())
        identity = status.st_ino, status.st_size, status.st_mtime_ns
        if name not in self._seen or self._seen[name][0] != identity:
            pieces = iter(partial(file.read, PART_BYTES), b"")
            self._seen[name] = identity, tuple(map(self._write, pieces))
        return self._seen[name][1]

    def _write(self, content: bytes) -> Part:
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
        peer: The driver's running peer.
        writer: The run in the storage.
        result: The run's result, which training updates.
        stop: Stops training gracefully, given the reason. If it returns False, it is called again
            later.
        waits_for: Describes what the run waits for.
    """

    peer: PeerContext
    writer: RunWriter
    result: Result
    stop: Callable[[str], bool]
    waits_for: Callable[[], str | None]

    _stopping: bool = field(default=False, init=False)

    async def run(self, train: Callable[[], Awaitable[object]]) -> None:
        """Restore the directory, ``train`` in it, store the outcome, and withdraw the run.

        A transient failure, or a stop by a shard that shuts down, leaves the run to the next driver.

        Raises:
            LockLost: Another driver has taken over.
            ParamserverError: The storage failed.
        """
        writer, result = self.writer, self.result
        await self._call(writer.restore)
        training = asyncio.ensure_future(train())
        try:
            await self._sync_until(training)
        finally:
            await cancel_and_wait(training)
            if not training.cancelled():
                training.exception()  # or asyncio logs it if the storage has raised an error too
        code = result.exit_code if result.status == "failed" else 0
        if training.cancelled():
            result.status, code = "stopped", 0
        elif isinstance(error := training.exception(), ParamserverError):
            if isinstance(error, LockLost):
                raise error
            result.fail(error)
            code = error.exit_code
        elif error is not None:
            raise error
        transient = code in RETRIED_EXIT_CODES or result.status == "stopped"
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
        await withdraw(self.peer, result.run, writer.state.tenure)

    async def _sync_until(self, training: asyncio.Future[object]) -> None:
        failing = False
        while not (await asyncio.wait({training}, timeout=SYNC_INTERVAL))[0]:
            try:
                if not self._stopping and await self._call(self.writer.stored.stop_requested):
                    self._stopping = self.stop("`paramserver runs stop`")
                changes = {**self._progress(), "waits_for": self.waits_for()}
                await self._call(partial(self.writer.sync, changes))
            except StorageFailed as error:
                if not failing:
                    log.warning("the run's newest files are not stored; retrying: %s", error)
                failing = True
            else:
                failing = False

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
            with contextlib.suppress(StorageFailed):
                return await self._call(sync)
            await asyncio.sleep(SYNC_INTERVAL)
        return await self._call(sync)

    async def _call(self, call: Callable[[], T]) -> T:
        """Run a blocking call on a thread, and wait for its result as long as parts are transferred.

        Raises:
            TryAgain: It hangs. The tenure must end, because its write might still arrive.
        """
        loop = asyncio.get_running_loop()
        future, seen = loop.run_in_executor(None, call), self.writer.transferred
        clock = PauseAwareClock(loop.time(), 2 * SYNC_INTERVAL)
        since = clock.read(loop.time())
        try:
            while not (await asyncio.wait({future}, timeout=SYNC_INTERVAL))[0]:
                now = clock.read(loop.time())
                if self.writer.transferred != seen:
                    seen, since = self.writer.transferred, now
                if now - since > STALL_TIMEOUT:
                    raise TryAgain(f"cluster.storage did not respond for {STALL_TIMEOUT:g} s")
            return future.result()
        finally:
            future.cancel()
