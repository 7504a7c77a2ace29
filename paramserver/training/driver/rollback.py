"""Returns a follow run to one of its versions. All calls block.

A rollback is requested by a file beside the run's checkpoints, so it needs no connection to the
cluster. The run's driver applies it between two files. If the run is stopped, the requester does.

The invariant is that no file is learned while a request exists, and that the request is deleted last.
Each step before that can be repeated. For example, a driver that is killed after it has excluded a file
leaves a newest version that still contains that file. The next driver finds the request, excludes the
file again, and commits the old state before it learns anything.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from paramserver.base import Backoff, StoredFormat
from paramserver.checkpoint import (
    MODEL_FILE,
    Checkpoint,
    Directory,
    ObjectUrl,
    RunLog,
    TensorFile,
    VersionReader,
    open_directory,
    open_log,
    parse_location,
    row_counts,
)
from paramserver.config import MAX_DOCUMENT_BYTES, FrozenModel, TableRunSpec
from paramserver.errors import DirectoryInUse, TryAgain, UserError
from paramserver.training.driver.directory import RunDirectory, is_locked
from paramserver.training.result import Result
from paramserver.training.result_file import RESULT_FILE

FORMAT = StoredFormat("paramserver-rollback", version=1, oldest=1)
REQUEST_FILE = "rollback-request.json"
ANSWER_FILE = "rollback-answer.json"

Rewind = Callable[[int, Sequence[str]], None]
"""A function that prepares a follow run to learn files again after a rollback; see
`paramserver.training.feed.Feed.rewind`.
"""
Export = Callable[[Checkpoint, Path], None]
"""Writes the model of a version to a local file, atomically."""
M = TypeVar("M", bound=FrozenModel)


class _Request(FrozenModel):
    id: str
    to: int
    exclude: tuple[str, ...]


class _Answer(FrozenModel):
    id: str
    version: int | None = None
    refusal: str = ""


def roll_back(
    run: Path, to: int, exclude: Sequence[str], *, rewind: Rewind, export: Export, timeout: float
) -> int:
    """Return a follow run to an earlier version, for example to undo what it learned from a bad file.

    That version's state is committed under a new number, and the run then learns the later files again.

    Args:
        run: The directory or URL of a follow run, which may be running or stopped.
        to: The version to return to.
        exclude: The names of later files, or of their folders, that must not be learned again.
        rewind: Prepares the file log for learning the later files again; see `Feed.rewind`. It is
            called only if the run is stopped, because a running driver does that itself.
        export: Called only if the run is stopped, to replace its model file.
        timeout: Seconds to wait for the driver of a running run.

    Returns:
        The number of the new version.

    Raises:
        UserError: The rollback was refused, and nothing has changed.
        TryAgain: This request, or an earlier one, is still waiting for the driver.
    """
    _open_version(run, to)
    log = RunLog(open_log(run))
    directory = log.checkpoints.directory
    request = request_rollback(directory, to, exclude)
    deadline = time.monotonic() + timeout
    backoff = Backoff()
    while True:
        with _locked_if_stopped(run) as is_stopped:
            if is_stopped:
                apply_rollback(log, rewind, partial(_replace_outcome, run, export))
        if (version := read_answer(directory, request)) is not None:
            return version
        if time.monotonic() > deadline:
            raise TryAgain(
                f"the driver of {run} has not rolled back within {timeout:g} s: it will do so after "
                "its current file, or when it is resumed"
            )
        time.sleep(backoff.next())


def request_rollback(directory: Directory, to: int, exclude: Sequence[str]) -> str:
    """Ask a follow run to roll back to version ``to``, and return the request's ID.

    The request is a file in the run's ``directory`` of checkpoints. `apply_rollback` carries it out,
    and `read_answer` returns the outcome.

    Raises:
        TryAgain: A different request is pending.
    """
    request = _Request(id=secrets.token_hex(8), to=to, exclude=tuple(exclude))
    content = FORMAT.encode(request.model_dump())
    if len(content) > MAX_DOCUMENT_BYTES:
        raise UserError(f"{len(exclude):,} files are too many to exclude in one rollback")
    if directory.create(REQUEST_FILE, content):
        return request.id
    if (pending := _read(directory, REQUEST_FILE, _Request)) is None:  # its writer has crashed
        directory.write(REQUEST_FILE, content)
        return request.id
    if (pending.to, pending.exclude) != (request.to, request.exclude):
        raise TryAgain(
            f"a rollback to version {pending.to} is still pending: wait for it, or resume the run"
        )
    return pending.id


def read_answer(directory: Directory, request: str) -> int | None:
    """Return the number of the version that a rollback has created, or None without an answer yet.

    ``request`` is the ID from `request_rollback`. Raises `UserError` if the rollback was refused.
    """
    pending = _read(directory, REQUEST_FILE, _Request)
    if pending is not None and pending.id == request:
        return None
    answer = _read(directory, ANSWER_FILE, _Answer)
    if answer is None or answer.id != request:
        return None
    if answer.version is None:
        raise UserError(answer.refusal)
    return answer.version


def apply_rollback(
    log: RunLog, rewind: Rewind, on_commit: Callable[[Checkpoint], None]
) -> str | None:
    """Carry out the rollback that `request_rollback` has asked for, if one is pending.

    Returns the reason if the rollback is refused, and otherwise None.

    Args:
        log: The run's checkpoints. After a rollback, `RunLog.newest` is the new version.
        rewind: Checks and excludes the files.
        on_commit: Called with the new version, to update the run's other files.

    Raises:
        NotReady: A storage has failed, and the request is still pending.
        LockLost: Another driver has taken over.
    """
    directory = log.checkpoints.directory
    if (request := _read(directory, REQUEST_FILE, _Request)) is None:
        return None
    log.take_over()
    try:
        old = _open_version(parse_location(directory.location).parent, request.to)
        assert old.version is not None
        old.verify()  # first, because an exclusion cannot be taken back
        restored = _with_settings_of(log.latest() or old, old)
        rewind(old.version.position, request.exclude)
    except UserError as error:
        answer = _Answer(id=request.id, refusal=str(error))
    else:
        new = log.recommit(restored)
        assert new.version is not None
        on_commit(new)
        answer = _Answer(id=request.id, version=new.version.number)
    directory.write(ANSWER_FILE, FORMAT.encode(answer.model_dump()))
    directory.delete([REQUEST_FILE])
    return answer.refusal or None


def _with_settings_of(newest: Checkpoint, old: Checkpoint) -> Checkpoint:
    """Return the version ``old`` with the settings that the run has been resumed with since.

    A resumed run takes its settings from its checkpoint. After a rollback, it would otherwise follow a
    folder that it has left, or delete the versions that a longer retention was to keep.
    """
    run = dict(old.run)
    batch_size = newest.spec_as(TableRunSpec).batch_size
    if batch_size != old.spec_as(TableRunSpec).batch_size:
        run["batch_size"] = batch_size
    return replace(old, spec=newest.spec, run=run)


def _open_version(run: Path, number: int) -> Checkpoint:
    reader = VersionReader(run)
    if any(one.version.number == number and one.state == "undone" for one in reader.list()):
        raise UserError(
            f"version {number} of {run} was undone, and may have learned files that are now "
            "excluded: choose another version"
        )
    return reader.open(number)


def _read(directory: Directory, name: str, model: type[M]) -> M | None:
    """Return the document in a file, or None if the file is missing or incomplete."""
    with contextlib.suppress(ValueError):
        if content := directory.read(name, MAX_DOCUMENT_BYTES):
            return model.model_validate(FORMAT.decode(content, f"{directory.location}/{name}"))
    return None


@contextlib.contextmanager
def _locked_if_stopped(run: Path) -> Iterator[bool]:
    """Yield True if a run has no driver, and keep one from starting in its directory meanwhile.

    An object store has no locks, so a run counts as stopped there only if it has left its result.
    """
    with contextlib.ExitStack() as stack:
        is_stopped = False
        if isinstance(run, ObjectUrl):
            is_stopped = open_directory(run).read(RESULT_FILE, 1) is not None
        elif not is_locked(run):
            with contextlib.suppress(DirectoryInUse):
                stack.enter_context(RunDirectory(run, resuming=True))
                is_stopped = True
        yield is_stopped


def _replace_outcome(run: Path, export: Export, version: Checkpoint) -> None:
    """Make the model file and the result of a stopped run those of ``version``."""
    store = open_directory(run, needs_links=False)
    is_remote = isinstance(run, ObjectUrl)
    with tempfile.TemporaryDirectory() as scratch:
        model = (Path(scratch) if is_remote else run) / MODEL_FILE
        export(version, model)
        rows = row_counts(TensorFile(model))
        if is_remote:
            store.write_file(MODEL_FILE, model)
    try:
        result = Result(**json.loads(store.read(RESULT_FILE, MAX_DOCUMENT_BYTES) or b""))
    except (ValueError, TypeError):  # a run that was killed has none
        store.delete([RESULT_FILE])
        return
    result = replace(result, model_file=str(run / MODEL_FILE), rows=rows)
    result.describe_version(version)
    store.write(RESULT_FILE, result.to_json().encode() + b"\n")
