"""Copies a run directory to an object store on a background thread, which training never waits for.

Only the newest checkpoint is uploaded, so there is no backlog beyond the checkpoints that the
directory keeps anyway.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import BinaryIO

from blake3 import blake3

from paramserver.base import Backoff
from paramserver.checkpoint.runs.files import CHECKPOINTS_DIR, list_checkpoints
from paramserver.checkpoint.runs.remote import parts
from paramserver.checkpoint.runs.remote.index import RunLock
from paramserver.checkpoint.runs.remote.parts import MAX_TRANSFERS, OnProgress, PartEntry
from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.errors import LockLost, ParamserverError, TryAgain

log = logging.getLogger(__name__)

POLL_INTERVAL = 0.2
MIN_RETRY_DELAY, MAX_RETRY_DELAY = 1.0, 15.0
WARNING_INTERVAL = 300.0
PART_TIMEOUT = timedelta(seconds=120)
"""The time allowed for sending one part and receiving the reply.

It is long because the client cannot observe progress within a request.
"""
MAX_MULTIPART_PARTS = 9000
_FILE_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,200}")
_CHECKPOINT_KEY = re.compile(r"([^/]+-[0-9]+-[0-9]+\.[0-9a-f]+)/(manifest\.json|parts/[^/]+)")


@dataclass(frozen=True)
class RunFiles:
    """Glob patterns for the files of a run, apart from its checkpoints, in the order of upload.

    Attributes:
        running: What resuming needs; uploaded before each checkpoint, if it has changed.
        final: Uploaded when the run ends.
        outdated: Names that are deleted from the store if the directory no longer has them.
    """

    running: Sequence[str]
    final: Sequence[str]
    outdated: Sequence[str]


class Uploader:
    """Uploads a directory's newest checkpoint whenever there is one, and retries through outages.

    Args:
        lock: The acquired lock of the destination.
        directory: The run's directory.
        files: What to upload besides checkpoints.
        keep: The number of checkpoints to keep in the store.
        on_lost: Called on the background thread if another driver takes over.
    """

    def __init__(
        self,
        lock: RunLock,
        directory: Path,
        files: RunFiles,
        keep: int,
        on_lost: Callable[[str], None] = lambda reason: None,
    ) -> None:
        self._lock, self._url, self._directory, self._files = lock, lock.url, directory, files
        self._keep, self._on_lost = keep, on_lost
        self._bucket = Bucket(lock.url.bucket, retries=2, idle_timeout=PART_TIMEOUT)
        self._thread = threading.Thread(target=self._run, name="upload", daemon=True)
        self._finishing = threading.Event()
        self._abandoned = self._complete = self._warned_cleanup = False
        self._error: Exception | None = None
        self._transfers = MAX_TRANSFERS
        self._stored: dict[str, tuple[int, ...]] = {}
        self._committed: str | None = None
        self._pending: str | None = None
        self._parts: dict[tuple[str, int], PartEntry] = {}
        self._sent = 0  # bytes, without repetitions, so that futile retries are not progress
        self._reached: dict[str, int] = {}

    def start(self, stored: Sequence[Path] = ()) -> None:
        """Start the upload thread.

        ``stored`` lists the local files and the checkpoint directory that the object store already has,
        so that they are not uploaded again.
        """
        for path in stored:
            if path.is_dir():
                self._committed = path.name
            else:
                self._stored[path.name] = _identity(path.stat())
        self._thread.start()

    def folder(self, checkpoint: str) -> str:
        """Return the folder in the store for the checkpoint directory of this name."""
        for folder in self._lock.index.checkpoints[:1]:
            if parts.local_name(folder) == checkpoint == self._committed:
                return folder
        return f"{checkpoint}.{self._lock.index.driver}"

    def finish(self, timeout: float, on_progress: OnProgress) -> None:
        """Upload everything that is left, and release the lock.

        Raises:
            TryAgain: There was no progress for ``timeout`` seconds.
            LockLost: Another driver has taken over.
        """
        self._finishing.set()
        sent, since = self._sent, time.monotonic()
        try:
            while self._thread.is_alive() and time.monotonic() - since < timeout:
                self._thread.join(POLL_INTERVAL)
                if (new := self._sent - sent) > 0:
                    sent, since = sent + new, time.monotonic()
                    on_progress(new)
        finally:
            self._abandoned = True
            self._lock.close()
        if not self._complete:
            raise self._lock.lost or TryAgain(
                f"the upload made no progress for {timeout:g} s"
                + (f" ({self._error})" if self._error is not None else "")
            )

    def _run(self) -> None:
        backoff, failing_since, warn_at = Backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY), 0.0, 0.0
        while not self._abandoned:
            final = self._finishing.is_set()
            try:
                self._sync(final=final)
            except LockLost as error:
                log.warning("%s: this run's files stay in %s", error, self._directory)
                self._on_lost(str(error))
                return
            except Exception as error:  # nothing here may end training
                now = time.monotonic()
                if self._error is None:
                    failing_since = warn_at = now
                self._error, self._transfers = error, 1  # the link may be too slow for more
                if now >= warn_at and not self._abandoned:
                    warn_at = now + WARNING_INTERVAL
                    duration = f" for {now - failing_since:.0f} s" if now > failing_since else ""
                    log.warning(
                        "uploads are failing%s, so the newest files are only in %s; retrying: %s",
                        *(duration, self._directory, error),
                    )
                if final:
                    time.sleep(MIN_RETRY_DELAY)
                else:
                    self._finishing.wait(backoff.next())
                continue
            if self._error is not None:
                log.warning("uploads to %s work again", self._url)
            self._error, self._transfers = None, MAX_TRANSFERS
            backoff.reset()
            if final:
                self._complete = True
                with contextlib.suppress(ParamserverError):  # it expires
                    self._lock.release()
                return
            self._finishing.wait(POLL_INTERVAL)

    def _sync(self, *, final: bool) -> None:
        if self._lock.lost is not None:
            raise self._lock.lost
        # Before the first checkpoint too, so that it does not have to wait for large data.
        if final or not self._stored:
            self._upload_files(self._files.running)
        while (checkpoint := self._new_checkpoint()) is not None:
            with contextlib.ExitStack() as stack:
                try:  # open files outlive the checkpoint's rotation
                    names = sorted(os.listdir(checkpoint))
                    files = {n: stack.enter_context((checkpoint / n).open("rb")) for n in names}
                except FileNotFoundError:
                    if checkpoint == self._new_checkpoint():
                        raise
                    continue
                if checkpoint == self._new_checkpoint():  # so it was not being deleted
                    self._upload_checkpoint(checkpoint.name, files)
                    break
        if final:
            self._delete_outdated()
            self._upload_files(self._files.final)
            self._delete_unlisted()

    def _new_checkpoint(self) -> Path | None:
        newest = list_checkpoints(self._directory / CHECKPOINTS_DIR)[:1]
        return next((path for path in newest if path.name != self._committed), None)

    def _upload_checkpoint(self, name: str, files: Mapping[str, BinaryIO]) -> None:
        folder = self.folder(name)
        if folder != self._pending:
            if self._parts:  # of a checkpoint that was superseded during an outage
                self._delete_unlisted()
            self._pending, self._parts = folder, {}
        self._upload_files(self._files.running)
        url = self._url / CHECKPOINTS_DIR / folder
        parts.upload(self._bucket, url, files, self._parts, self._advance, self._transfers)
        self._delete_outdated()
        older = [other for other in self._lock.index.checkpoints if other != folder]
        self._lock.update(checkpoints=(folder, *older)[: self._keep])
        self._committed, self._parts = name, {}
        self._delete_unlisted()

    def _upload_files(self, patterns: Sequence[str]) -> None:
        for pattern in patterns:
            for path in sorted(self._directory.glob(pattern)):
                if _FILE_NAME.fullmatch(path.name) and path.is_file():
                    with path.open("rb") as file:
                        self._upload_file(path.name, file)

    def _upload_file(self, name: str, file: BinaryIO) -> None:
        status, digest = os.fstat(file.fileno()), blake3()
        if self._stored.get(name) == _identity(status):
            return
        size, key = status.st_size, (self._url / name).key  # a log may grow meanwhile
        step = max(parts.PART_BYTES, size // MAX_MULTIPART_PARTS)

        def pieces() -> Iterator[bytes]:
            for offset in range(0, size, step):
                piece = file.read(min(step, size - offset))
                digest.update(piece)
                reached = self._reached.get(name, 0)
                self._reached[name] = max(reached, offset + len(piece))
                self._advance(self._reached[name] - reached)
                yield piece
            self._lock.update()  # as late as possible before the object is replaced

        if size <= step:
            self._bucket.write(key, b"".join(pieces()))
        else:
            self._bucket.write_stream(key, pieces(), step, self._transfers)
        self._lock.update(files={**self._lock.index.files, name: digest.hexdigest()})
        self._stored[name] = _identity(status)
        self._reached.pop(name, None)

    def _advance(self, size: int) -> None:
        if self._abandoned:
            raise TryAgain("the upload was abandoned")
        self._sent += size

    def _delete_outdated(self) -> None:
        files = self._lock.index.files
        gone = [
            n for n in self._files.outdated if n in files and not (self._directory / n).exists()
        ]
        if gone:
            self._lock.update(files={name: files[name] for name in files if name not in gone})
            self._delete([(self._url / name).key for name in gone])

    def _delete_unlisted(self) -> None:
        """Delete the objects of old and of incomplete checkpoints."""
        prefix = (self._url / CHECKPOINTS_DIR).key
        keys = [item.key for item in self._bucket.list(prefix)]
        self._lock.update()  # after listing: then none of these keys is a later driver's
        matches = {key: _CHECKPOINT_KEY.fullmatch(key[len(prefix) + 1 :]) for key in keys}
        kept = self._lock.index.checkpoints
        self._delete([key for key, match in matches.items() if match and match[1] not in kept])

    def _delete(self, keys: list[str]) -> None:
        try:
            self._bucket.delete(keys)
        except ParamserverError as error:  # a policy may allow writing, but not deleting
            if not self._warned_cleanup:
                log.warning("cannot delete old objects from %s: %s", self._url, error)
            self._warned_cleanup = True


def _identity(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_size, status.st_mtime_ns
