"""Downloads and uploads a run's directory when ``--output`` or ``--resume`` is a URL."""

from __future__ import annotations

import contextlib
import re
import secrets
import shlex
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodes.run.locations import RECIPE_FILE, SAVED_DATA_FILES, parse_path
from nodes.run.progress_bar import show_transfer
from nodes.run.resume import latest
from nodes.run.settings import CheckpointConfig
from paramserver.base import echo, open_atomic, write_atomic
from paramserver.checkpoint import (
    CHECKPOINTS_DIR,
    MODEL_FILE,
    SCHEMES,
    Bucket,
    Checkpoint,
    ObjectUrl,
    RunFiles,
    RunIndex,
    RunLock,
    Uploader,
    download_latest,
    read_index,
    run_url,
)
from paramserver.errors import BadCheckpoint, LockLost, NotReady, ParamserverError, UserError
from paramserver.training import (
    BEST_FILE,
    EVENTS_FILE,
    RESULT_FILE,
    RUNS,
    Result,
    RunDirectory,
    is_locked,
    link,
    owning_directory,
)

FILES = RunFiles(
    running=(*SAVED_DATA_FILES, RECIPE_FILE, EVENTS_FILE),
    final=(MODEL_FILE, BEST_FILE, "*.log", RESULT_FILE),
    outdated=(BEST_FILE, RESULT_FILE),
)
"""The files to upload. No others are, because the directory may also hold the cluster's secret."""
DRIVER_FILE = ".driver"
"""The file with the ID that a directory is uploaded under, so that an upload can be continued."""
_OTHER_URL = re.compile(r"([a-z][a-z0-9+]+):/")


@contextlib.contextmanager
def open_run(
    result: Result, output: str | Path | None, resume: Path | None = None
) -> Iterator[tuple[Path | RemoteOutput | None, Checkpoint | None]]:
    """Yield the output and the checkpoint for a `Session`; either may be given as a URL.

    If the output is in an object store, the context ends with the final upload.

    Raises:
        UserError: The output holds another run or is in use, or there is no valid checkpoint.
        NotReady: The store is unreachable at the start.
        TryAgain, LockLost: The final upload failed; the message says how to finish it.
    """
    target = _parse(output) if output is not None else None
    source = _parse(resume) if resume is not None else None
    if target is None and isinstance(source, ObjectUrl):
        target = run_url(source)
    if isinstance(target, ObjectUrl):
        with RemoteOutput(result, target).open(source) as opened:
            yield opened
    elif isinstance(source, ObjectUrl) and target is not None:
        with RunDirectory(target) as directory:
            _, checkpoint = _download(source, target, FILES.running)
            directory.keep()
        yield target, checkpoint
    else:
        yield target, latest(source) if source is not None else None


class RemoteOutput:
    """A run's prefix in an object store, and the local directory that is uploaded to it.

    Attributes:
        url: The prefix.
        directory: The directory. It is deleted once everything has been uploaded.
    """

    def __init__(self, result: Result, url: ObjectUrl) -> None:
        self.url, self.directory = url, RUNS / result.run
        self._result, self._opened_at = result, time.monotonic()
        self._lock = RunLock(url, secrets.token_hex(8))
        self._checkpoint: Checkpoint | None = None
        self._stored: list[Path] = []
        self._uploader: Uploader | None = None
        self._timeout = 0.0

    @contextlib.contextmanager
    def open(self, source: Path | None) -> Iterator[tuple[RemoteOutput, Checkpoint | None]]:
        """Lock the run's output URL, and download the checkpoint ``source``, if any; see `open_run`."""
        resuming = isinstance(source, ObjectUrl) and run_url(source) == self.url
        with contextlib.ExitStack() as unstarted:
            try:
                self.directory.mkdir(parents=True)
            except OSError as error:
                raise UserError(
                    f"cannot create {self.directory}, which holds the files until they are "
                    f"uploaded: {error.strerror}: run the command in a writable directory"
                ) from None
            unstarted.callback(shutil.rmtree, self.directory, ignore_errors=True)
            if resuming:
                self._lock.acquire(lambda index: _require_checkpoints(index, self.url))
            else:
                _acquire_unused(self._lock)
            unstarted.callback(self._release)
            write_atomic(self.directory / DRIVER_FILE, self._lock.index.driver.encode())
            self._fetch(source, resuming=resuming)
            failed = True
            try:
                yield self, self._checkpoint
                failed = False
            finally:
                if self._uploader is not None:
                    unstarted.pop_all()
                    self._finish(self._uploader, failed=failed)

    def link_saved_data(self, sources: Iterable[Path | None]) -> None:
        """Link the in-memory data that an earlier attempt saved into the directory, for upload.

        ``sources`` are the paths of the run's data. Paths of the user's own files are ignored.
        """
        home = owning_directory(self._checkpoint) if self._checkpoint is not None else None
        for path in sources:
            saved = path is not None and home is not None and path.parent == home.absolute()
            if path and saved and path.name in SAVED_DATA_FILES and home != self.directory:
                link(path, self.directory / path.name)

    def start(self, settings: CheckpointConfig, on_lost: Callable[[str], None]) -> None:
        """Start uploading. If another driver takes over, ``on_lost`` is called on another thread."""
        uploader = Uploader(self._lock, self.directory, FILES, settings.keep, on_lost)
        uploader.start(self._stored)
        self._uploader, self._timeout = uploader, settings.upload_timeout
        echo(f"output: {self.url}, uploaded from {self.directory}")

    def _fetch(self, source: Path | None, *, resuming: bool) -> None:
        if not isinstance(source, ObjectUrl):
            self._checkpoint = latest(source) if source is not None else None
            return
        names = (*FILES.running, RESULT_FILE) if resuming else FILES.running
        url, self._checkpoint = _download(source, self.directory, names)
        if resuming:
            self._stored = [path for name in names if (path := self.directory / name).exists()]
            # An older checkpoint is uploaded again, so that the next resume starts from it.
            if url.name == self._lock.index.checkpoints[0]:
                self._stored.append(self._checkpoint.directory)

    def _release(self) -> None:
        with contextlib.suppress(ParamserverError):  # the lock expires by itself
            self._lock.release()

    def _finish(self, uploader: Uploader, *, failed: bool) -> None:
        """Upload the remaining files, and on success replace the result's local paths by URLs."""
        result = self._result
        urls: dict[str, Any] = {"output": str(self.url)}
        if result.model_file is not None:
            urls["model_file"] = str(self.url / MODEL_FILE)
        if result.checkpoint is not None:
            folder = uploader.folder(Path(result.checkpoint).name)
            urls["checkpoint"] = str(self.url / CHECKPOINTS_DIR / folder)
        seconds = time.monotonic() - self._opened_at
        try:
            replace(result, total_seconds=seconds, **urls).write(self.directory)
        except NotReady as error:
            echo(str(error))
        try:
            _finish_upload(uploader, self.directory, self.url, self._timeout)
        except ParamserverError as error:
            result.resume = None  # it would go back to an older checkpoint
            if not failed:
                raise
            echo(str(error))
            return
        for key, url in urls.items():
            setattr(result, key, url)
        shutil.rmtree(self.directory, ignore_errors=True)


def upload_run(directory: Path, location: Path, timeout: float) -> ObjectUrl:
    """Upload a run's directory to an unused prefix, or finish its upload; return the URL.

    Raises:
        UserError: The directory is not that of a run that has ended, or the prefix holds another.
        NotReady: The store is unreachable.
        TryAgain, LockLost: The upload failed.
    """
    if not isinstance(url := _parse(location), ObjectUrl):
        raise UserError(f"{url}: expected a URL, such as s3://bucket/runs/first")
    if not (directory / MODEL_FILE).is_file() and not any(directory.glob(f"{CHECKPOINTS_DIR}/*")):
        raise UserError(f"{directory}: contains neither a model nor a checkpoint")
    if is_locked(directory):
        raise UserError(f"{directory}: the run is in progress: wait, or stop it first")
    marker = directory / DRIVER_FILE
    if not marker.is_file():
        write_atomic(marker, secrets.token_hex(8).encode())
    if not re.fullmatch(rb"[0-9a-f]{16}", driver := marker.read_bytes()):
        raise UserError(f"{marker} is corrupt: delete it")
    lock = RunLock(url, driver.decode())
    _acquire_unused(lock)
    uploader = Uploader(lock, directory, FILES, len(lock.index.checkpoints) + 1)
    uploader.start()
    _finish_upload(uploader, directory, url, timeout)
    return url


def _finish_upload(uploader: Uploader, directory: Path, url: ObjectUrl, timeout: float) -> None:
    command = f"paramserver runs upload {shlex.quote(str(directory.absolute()))}"
    again = f"`{command} {shlex.quote(str(url))}`"
    echo(f"uploading to {url}; if that is interrupted, finish it with {again}")
    try:
        with show_transfer(f"uploading to {url}") as on_progress:
            uploader.finish(timeout, on_progress)
    except ParamserverError as error:
        advice = f"finish the upload with {again}"
        if isinstance(error, LockLost):
            advice = f"to keep them, run `{command} OTHER_URL`"
        raise type(error)(f"{error}; the files are in {directory.absolute()}: {advice}") from None


def _parse(location: str | Path) -> Path:
    path = parse_path(location)
    if not isinstance(path, ObjectUrl) and (match := _OTHER_URL.match(str(path))):
        raise UserError(
            f"{match[1]}:// is not supported: use a path, or {'://, '.join(SCHEMES)}://"
        )
    return path


def _require_checkpoints(index: RunIndex | None, url: ObjectUrl) -> None:
    if index is None:
        raise BadCheckpoint(f"{url} holds no run: pass the URL that --output was given")
    if not index.checkpoints:
        raise BadCheckpoint(f"{url} has no checkpoint yet: wait for one, or start the run again")


def _acquire_unused(lock: RunLock) -> None:
    """Acquire the lock on a run's output URL in an object store, for a new run.

    The function raises `UserError` if the URL already holds another run's model or checkpoints.
    """
    url, bucket = lock.url, Bucket(lock.url.bucket, retries=1)
    leftovers: list[str] = []

    def check(index: RunIndex | None) -> None:
        if index is None:
            for name in (*FILES.running, MODEL_FILE, BEST_FILE, RESULT_FILE):
                if bucket.head((url / name).key) is not None:
                    raise UserError(f"{url / name} would be overwritten: choose another URL")
        elif index.driver != lock.index.driver:
            if index.checkpoints or MODEL_FILE in index.files:
                raise UserError(
                    f"{url} holds another run: choose another URL, or continue that run with "
                    f"--resume {shlex.quote(str(url))}"
                )
            leftovers.extend((url / name).key for name in index.files)

    lock.acquire(check)
    if leftovers:  # they belong to a run that ended before its first checkpoint
        try:
            lock.update(files={})
            bucket.delete(leftovers)
        except BaseException:
            lock.close()
            raise


def _download(
    source: ObjectUrl, directory: Path, names: Sequence[str]
) -> tuple[ObjectUrl, Checkpoint]:
    """Download a run's latest valid checkpoint, or the given one, and the files ``names``."""
    url, bucket = run_url(source), Bucket(source.bucket)
    index = read_index(bucket, url)
    _require_checkpoints(index, url)
    assert index is not None
    candidates = [url / CHECKPOINTS_DIR / folder for folder in index.checkpoints]
    with show_transfer(f"downloading {source}") as on_progress:
        found = download_latest(
            bucket, candidates if source == url else [source], directory, on_progress
        )
        # The checkpoint's fingerprint verifies the data. A user's own files are not overwritten.
        for name in names:
            if name in index.files and not (directory / name).exists():
                with contextlib.suppress(UserError), open_atomic(directory / name) as file:
                    try:
                        for piece in bucket.read((url / name).key):
                            on_progress(file.write(piece))
                    except FileNotFoundError:
                        raise UserError(f"{url / name} was deleted") from None
    echo(f"downloaded {found[0]}")
    return found
