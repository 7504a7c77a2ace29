"""Keeps a run in an object store when ``--output`` or ``--resume`` is a URL.

The checkpoints go straight to the store. The run's other files are written to a local directory, and
are uploaded before each checkpoint is committed and when the run ends.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import wait
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodes.run.driver.resume import latest
from nodes.run.locations import RECIPE_FILE, SAVED_DATA_FILES, parse_path
from nodes.run.progress_bar import show_transfer
from paramserver.base import (
    POLL_INTERVAL,
    PRIVATE,
    call_in_daemon_thread,
    echo,
    open_atomic,
    write_atomic,
)
from paramserver.checkpoint import (
    BEST_FILE,
    CHECKPOINTS_DIR,
    MODEL_FILE,
    READ_BYTES,
    SCHEMES,
    Bucket,
    Checkpoint,
    ObjectUrl,
    RunLog,
    has_checkpoints,
    load_latest,
    open_directory,
    open_log,
    refuse_remains,
    run_location,
)
from paramserver.errors import (
    LockLost,
    NotReady,
    ParamserverError,
    StorageFailed,
    TryAgain,
    UserError,
)
from paramserver.training import (
    EVENTS_FILE,
    RESULT_FILE,
    RUNS,
    Result,
    RunDirectory,
    is_locked,
    link,
)

RUNNING_FILES = (*SAVED_DATA_FILES, RECIPE_FILE, EVENTS_FILE)
"""The files that a resumed run needs beside its checkpoint."""
FINAL_FILES = (MODEL_FILE, BEST_FILE, "*.log", RESULT_FILE)
"""The files to upload at the end. No others are, as the directory may have the cluster's secret."""
OUTCOME_FILES = (RESULT_FILE, BEST_FILE)
"""The files that describe how an attempt ended. Uploads delete them once they are gone locally."""
DRIVER_FILE = ".driver"
"""The file that records the URL, log segment and owner ID under which a directory is uploaded.

``paramserver runs upload`` needs them to finish an upload that has failed.
"""
_OTHER_URL = re.compile(r"([a-z][a-z0-9+]+):/")


@contextlib.contextmanager
def open_run(
    result: Result, output: str | Path | None, resume: Path | None = None
) -> Iterator[tuple[Path | RemoteOutput | None, Checkpoint | None]]:
    """Yield the output and the checkpoint for a `Session`; either may be given as a URL.

    If the output is in an object store, the context ends with the final upload.

    Raises:
        UserError: The output holds another run, or there is no valid checkpoint.
        NotReady: The store is unreachable at the start.
        TryAgain, LockLost: The final upload failed; the message says how to finish it.
    """
    target = _parse(output) if output is not None else None
    source = _parse(resume) if resume is not None else None
    if target is None and isinstance(source, ObjectUrl):
        target = run_location(source)
    if isinstance(target, ObjectUrl):
        with RemoteOutput(result, target).open(source) as opened:
            yield opened
    elif isinstance(source, ObjectUrl) and target is not None:
        with RunDirectory(target) as directory:
            checkpoint = _download(source, target, RUNNING_FILES)
            directory.keep()
        yield target, checkpoint
    else:
        yield target, latest(source) if source is not None else None


class RemoteOutput:
    """A run's prefix in an object store, and the local directory that is uploaded to it.

    Args:
        result: The run's result, whose paths become URLs after the final upload.
        url: The prefix.

    Attributes:
        url: The prefix.
        directory: The local directory. It is deleted once everything has been uploaded.
        log: The run's checkpoints in the store.
    """

    def __init__(self, result: Result, url: ObjectUrl) -> None:
        self.url = url
        self.directory = RUNS / result.run
        self._result = result
        self._opened_at = time.monotonic()
        self._upload = _Upload(self.directory, url, RunLog(open_log(url)))
        self.log = self._upload.log
        self._checkpoint: Checkpoint | None = None
        self._resuming = False
        self._timeout: float | None = None

    @contextlib.contextmanager
    def open(self, source: Path | None) -> Iterator[tuple[RemoteOutput, Checkpoint | None]]:
        """Check the run's output URL, and find the checkpoint ``source``, if any; see `open_run`."""
        self._resuming = isinstance(source, ObjectUrl) and run_location(source) == self.url
        if not self._resuming:
            _require_unused(self.url)
        try:
            self.directory.mkdir(parents=True)
        except OSError as error:
            raise UserError(
                f"cannot create {self.directory}, which holds the files until they are "
                f"uploaded: {error.strerror}: run the command in a writable directory"
            ) from None
        failed = True
        try:
            if isinstance(source, ObjectUrl):
                # `_Upload.sync` deletes an outcome that is not here, even if this attempt never starts.
                names = (*RUNNING_FILES, *(OUTCOME_FILES if self._resuming else ()))
                self._checkpoint = _download(source, self.directory, names)
                self._upload.skip(names if self._resuming else ())
            elif source is not None:
                self._checkpoint = latest(source)
            yield self, self._checkpoint
            failed = False
        finally:
            if self._timeout is not None:
                self._finish(self._timeout, failed=failed)
            else:
                shutil.rmtree(self.directory, ignore_errors=True)

    def link_saved_data(self, sources: Iterable[Path | None]) -> None:
        """Link a resumed run's saved training data into `directory`, so that it is uploaded too.

        A run on in-memory arrays or data frames saves them as files in its directory, but may be
        resumed in another directory. ``sources`` are the paths of the run's data. Paths of the user's
        own files are ignored.
        """
        home = self._checkpoint.home if self._checkpoint is not None else None
        for path in sources:
            saved = path is not None and home is not None and path.parent == home.absolute()
            if path and saved and path.name in SAVED_DATA_FILES and home != self.directory:
                link(path, self.directory / path.name)

    def start(self, timeout: float) -> Callable[[], None]:
        """Take ownership of the run's prefix in the object store from any earlier driver.

        Call this when the run is ready to start.

        Args:
            timeout: Seconds without progress after which the final upload is given up.

        Returns:
            A blocking function that uploads the files that a checkpoint needs.
        """
        if not self._resuming:  # again, because preparing the data may have taken long
            _require_unused(self.url)
        self._upload.take_over()
        self._timeout = timeout
        echo(f"output: {self.url}, uploaded from {self.directory}")
        return lambda: self._upload.sync(RUNNING_FILES)

    def _finish(self, timeout: float, *, failed: bool) -> None:
        """Upload the remaining files, and on success replace the result's local paths by URLs."""
        result = self._result
        urls: dict[str, Any] = {"output": str(self.url)}
        if result.model_file is not None:
            urls["model_file"] = str(self.url / MODEL_FILE)
        seconds = time.monotonic() - self._opened_at
        try:
            replace(result, total_seconds=seconds, **urls | self._checkpoint_url()).write(
                self.directory
            )
        except NotReady as error:
            echo(str(error))
        try:
            self._upload.finish(timeout)
        except ParamserverError as error:
            result.resume = None  # it would go back to an older checkpoint
            if not failed:
                raise
            echo(str(error))
            return
        for key, url in (urls | self._checkpoint_url()).items():
            setattr(result, key, url)
        shutil.rmtree(self.directory, ignore_errors=True)

    def _checkpoint_url(self) -> dict[str, Any]:
        """Return the result's field that names the newest checkpoint in the store, if it has one."""
        if self._result.checkpoint is None or self.log.newest is None:
            return {}
        return {"checkpoint": str(self.url / CHECKPOINTS_DIR / self.log.newest.folder)}


class _Upload:
    """Copies the files of a run's ``directory`` to ``url``, until another driver takes the run over."""

    def __init__(self, directory: Path, url: ObjectUrl, log: RunLog) -> None:
        self._directory = directory
        self._url = url
        self.log = log
        self._store = open_directory(url)
        self._uploaded: dict[str, tuple[int, ...]] = {}

    def take_over(self) -> None:
        self.log.take_over()
        place = [str(self._url), self.log.segment, self.log.owner]
        write_atomic(self._directory / DRIVER_FILE, json.dumps(place).encode())

    def skip(self, names: Iterable[str]) -> None:
        """Record that the store has the current content of these files, if they exist."""
        paths = (self._directory / name for name in names)
        self._uploaded |= {path.name: _identity(path) for path in paths if path.exists()}

    def sync(
        self, patterns: Sequence[str], on_progress: Callable[[int], None] = lambda _: None
    ) -> None:
        """Upload the files that have changed, and delete the outcome of an earlier attempt."""
        for path in (path for one in patterns for path in sorted(self._directory.glob(one))):
            if not path.is_file():
                continue
            identity = _identity(path)
            if self._uploaded.get(path.name) != identity:
                self.log.take_over()  # raises if another driver owns the prefix by now
                self._store.write_file(path.name, path, on_progress)
                self._uploaded[path.name] = identity
        with contextlib.suppress(StorageFailed):  # a policy may allow writing, but not deleting
            self.log.take_over()
            self._store.delete(
                [one for one in OUTCOME_FILES if not (self._directory / one).exists()]
            )

    def finish(self, timeout: float) -> None:
        """Upload the directory's newest checkpoint, if it has one, and then all its files.

        Raises:
            TryAgain: Nothing new was uploaded for ``timeout`` seconds.
            LockLost: Another driver has taken over.
        """
        directory = self._directory.absolute()
        url = self._url
        command = f"paramserver runs upload {shlex.quote(str(directory))}"
        again = f"`{command} {shlex.quote(str(url))}`"
        echo(f"uploading to {url}; if that is interrupted, finish it with {again}")
        since = time.monotonic()
        done = (0, self.log.newest)

        def upload(on_progress: Callable[[int], None]) -> None:
            self.sync(RUNNING_FILES, on_progress)
            if has_checkpoints(directory):
                last = load_latest(directory)
                copy = self.log.add_copy(last.manifest, last.directory, on_progress)
                with contextlib.suppress(OSError, ValueError, TypeError):  # it may have no result
                    result = Result.from_json((directory / RESULT_FILE).read_bytes())
                    if result.output == str(url):
                        result.checkpoint = str(url / CHECKPOINTS_DIR / copy.folder)
                        write_atomic(
                            directory / RESULT_FILE, result.to_json().encode() + b"\n", mode=PRIVATE
                        )
            self.sync(FINAL_FILES, on_progress)

        with show_transfer(f"uploading to {url}") as on_progress:
            while True:
                try:
                    if _unless_stalled(upload, on_progress, timeout):
                        return
                    reason = "the store does not respond"
                    break
                except LockLost as error:
                    advice = f"to keep them, run `{command} OTHER_URL`"
                    raise LockLost(f"{error}; the files are in {directory}: {advice}") from None
                except NotReady as error:
                    previous = done
                    done = (len(self._uploaded), self.log.newest)
                    if done != previous:
                        since = time.monotonic()
                    if time.monotonic() - since > timeout:
                        reason = str(error)
                        break
                    time.sleep(POLL_INTERVAL)
        raise TryAgain(
            f"the upload made no progress for {timeout:g} s ({reason}); the files are in "
            f"{directory}: finish the upload with {again}"
        )


def _unless_stalled(
    transfer: Callable[[Callable[[int], None]], None],
    on_progress: Callable[[int], None],
    timeout: float,
) -> bool:
    """Call ``transfer``, and return False if it reports no progress for ``timeout`` seconds.

    It runs on a daemon thread, so that a request that hangs does not keep the process from exiting.
    """
    progressed = time.monotonic()

    def report(size: int) -> None:
        nonlocal progressed
        progressed = time.monotonic()
        on_progress(size)

    outcome = call_in_daemon_thread("upload", transfer, report)
    while not wait([outcome], POLL_INTERVAL).done:
        if time.monotonic() - progressed > timeout:
            return False
    outcome.result()
    return True


def upload_run(directory: Path, location: Path, timeout: float) -> ObjectUrl:
    """Upload a run's directory to an unused prefix, or finish its upload; return the URL.

    Raises:
        UserError: The directory is not that of a run that has ended, or the prefix holds another run.
        NotReady: The store is unreachable.
        TryAgain, LockLost: The upload failed.
    """
    url = _parse(location)
    if not isinstance(url, ObjectUrl):
        raise UserError(f"{url}: expected a URL, such as s3://bucket/runs/first")
    if not (directory / MODEL_FILE).is_file() and not has_checkpoints(directory):
        raise UserError(f"{directory}: contains neither a model nor a checkpoint")
    if is_locked(directory):
        raise UserError(f"{directory}: the run is in progress: wait, or stop it first")
    log = RunLog(open_log(url))
    with contextlib.suppress(OSError, ValueError, TypeError):
        earlier, segment, owner = json.loads((directory / DRIVER_FILE).read_bytes())
        if earlier == str(url) and int(segment) <= log.checkpoints.listing().next.segment:
            log = RunLog(log.checkpoints, int(segment), owner=str(owner))
    upload = _Upload(directory, url, log)
    if log.segment is None:
        _require_unused(url)
        upload.take_over()
    upload.finish(timeout)
    return url


def _identity(path: Path) -> tuple[int, ...]:
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


def _parse(location: str | Path) -> Path:
    """Parse a path or a URL; raise `UserError` if the URL's bucket cannot be used."""
    path = parse_path(location)
    if isinstance(path, ObjectUrl):
        # A `Directory` would report a missing bucket or wrong credentials as an outage.
        next(Bucket(path.bucket).list((path / CHECKPOINTS_DIR).key), None)
    elif match := _OTHER_URL.match(str(path)):
        raise UserError(
            f"{match[1]}:// is not supported: use a path, or {'://, '.join(SCHEMES)}://"
        )
    return path


def _require_unused(url: ObjectUrl) -> None:
    """Raise `UserError` if a URL holds another run's model or checkpoints, or the user's own files."""
    store = open_directory(url)
    listing = open_log(url).listing()
    is_a_run = listing.next.segment > 0  # which may have ended before its first checkpoint
    names = (MODEL_FILE,) if is_a_run else (*RUNNING_FILES, MODEL_FILE, BEST_FILE, RESULT_FILE)
    found = [name for name in names if store.read(name, 1) is not None]
    if listing.checkpoints or (is_a_run and found):
        raise UserError(
            f"{url} holds another run: choose another URL, or continue that run with "
            f"--resume {shlex.quote(str(url))}"
        )
    refuse_remains(url)
    if found:
        raise UserError(f"{url / found[0]} would be overwritten: choose another URL")


def _download(source: ObjectUrl, directory: Path, names: Sequence[str]) -> Checkpoint:
    """Find a run's latest valid checkpoint, or the given one, and download the files ``names``."""
    checkpoint = load_latest(source)
    store = open_directory(run_location(source))
    with show_transfer(f"downloading {source}") as on_progress:
        # The checkpoint's fingerprint verifies the data. A user's own files are not overwritten.
        for name in names:
            if not (directory / name).exists() and store.read(name, 1) is not None:
                mode = PRIVATE if name in (*SAVED_DATA_FILES, EVENTS_FILE, RESULT_FILE) else 0o666
                with open_atomic(directory / name, mode=mode) as file:
                    while piece := store.read(name, READ_BYTES, file.tell()):
                        on_progress(file.write(piece))
    return replace(checkpoint, home=directory)
