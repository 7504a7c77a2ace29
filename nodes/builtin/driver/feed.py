"""Hands the files of a followed folder to the driver one by one, and sets bad ones aside.

Each file is first copied to the data cache, and only the copy is parsed. The recorded hash is therefore
that of the rows that are learned. The copy also tells the two kinds of errors apart: a failure to copy
is an I/O error, which the driver retries, and a failure to parse is bad content, which is quarantined.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.data.blocks.serving import BlockFiles
from nodes.builtin.data.following.file_log import (
    SAMPLE_FILE,
    FailureRecord,
    FileLog,
    FileRecord,
    RollbackRecord,
)
from nodes.builtin.data.following.folder import FileStamp, name_in
from nodes.builtin.data.following.reading import (
    file_path,
    prepare_file,
    wait_for_first_file,
    watch,
)
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.driver.resume import inherited_schema
from nodes.builtin.driver.task import merge_metrics
from nodes.builtin.recipe.config import Recipe
from nodes.errors import DataError
from nodes.run import Cache
from paramserver.base import content_hash, did_you_mean, echo, join_first
from paramserver.checkpoint import MODEL_INFO_FILE, Checkpoint
from paramserver.errors import StorageFailed, UserError
from paramserver.training import NewFile
from paramserver.training.blobs.messages import MAX_BLOB_SIZE

SCORES = ("roc_auc", "mse", "mae")
"""The metrics that a version records beside the loss and the accuracy, if its task has them."""
MAX_PROBLEM_CHARS = 500
_CHANGED = "has changed since the run read it, and is not read again: put new rows into a new file"


class FileFeed:
    """Watches a follow run's folder, and prepares each new file for the driver to train on.

    For a new run, call `fit` and then `begin`. For a resumed run, call `resume`. All methods block.
    This class implements `paramserver.training.feed.Feed`.

    Args:
        recipe: The run's settings.
        run: The run's directory or URL.

    Attributes:
        blobs: The blocks of the first fit and of the current file, by content hash.

    Raises:
        UserError: `data.path` is not a folder or prefix, or contains ``run``.
    """

    start = 0
    _fitted: Dataset
    _first: FileRecord

    def __init__(self, recipe: Recipe, run: Path) -> None:
        self._config, self._log = recipe.data, FileLog(run)
        self._watcher = watch(recipe.data, recipe.follow)
        self._folder, self._root = self._watcher.folder, self._watcher.folder.location
        if name_in(self._root, run) is not None:
            raise UserError(f"{run} is inside the followed {self._root}: choose another --output")
        self.poll_interval = recipe.follow.poll
        self.blobs = BlockFiles()
        self._current: Dataset | None = None
        self._changed: dict[str, FileStamp] = {}  # the files that have changed after they were read

    def fit(self, base: Pretrained | None) -> Dataset:
        """Wait for the first file, and return it as the data of the first fit; see `load_dataset`."""
        name = wait_for_first_file(self._watcher)
        self._first = FileRecord(name, self._watcher.files[name], self._folder.read(name))
        self._load_first(name, base)
        if self._folder.stamp(name) != self._first.stamp:
            raise DataError(f"{self._root / name}: changed while it was read: raise follow.settle")
        return self._fitted

    def begin(self) -> None:
        """Start the file log with the first file, and save one block of its data for later resumes.

        Call this after `fit`, once this run has claimed its output directory.
        """
        sample = self._fitted.store.read(self._fitted.train.blocks[0].hash)
        self._log.directory.write(SAMPLE_FILE, sample)
        self._log.start(self._first)

    def resume(self, checkpoint: Checkpoint) -> Dataset:
        """Read the file log, and return the data of the first fit.

        Once that fit has ended, its file may be deleted, and only its first block can be read.

        Raises:
            BadCheckpoint: The file log is damaged.
            DataError: The first fit has not ended, and its file is gone.
        """
        version = checkpoint.manifest.version
        self._log.load(self.start if version is None else version.position)
        if version is None:
            self._load_first(self._log.files[self.start].name, inherited_schema(checkpoint))
            return self._fitted
        manifest = checkpoint.read(MODEL_INFO_FILE)
        fingerprint = content_hash(manifest)

        def fetch(digest: str) -> bytes:
            if digest == fingerprint:
                return manifest
            return self._log.directory.read(SAMPLE_FILE, MAX_BLOB_SIZE) or b""

        self._fitted = Dataset.open(fingerprint, fetch, self._log.files[self.start].name)
        self._offer(None)
        return self._fitted

    def _load_first(self, name: str, base: Pretrained | None) -> None:
        config = self._config.model_copy(update={"path": file_path(self._root, name)})
        self._fitted = load_dataset(config, base)
        self._offer(None)

    def next_file(self, after: int) -> NewFile | None:
        """Return the first learnable file after a position, if there is one; see `Feed.next_file`."""
        self._offer(None)
        while True:
            recorded = filter(self._log.is_learnable, range(after + 1, self._log.length))
            if (position := next(recorded, None)) is not None:
                dataset = self._current or self._read_again(self._log.files[position])
                name = _printable(self._log.files[position].name)
                return NewFile(position, name, dataset.fingerprint(), dataset.examples)
            if not (queue := self._watcher.finished()):
                return None
            name, stamp = next(iter(queue.items()))
            if self._is_new(name, stamp):
                self._record(name, stamp)
            else:
                self._watcher.remove(name)

    def _is_new(self, name: str, stamp: FileStamp) -> bool:
        """Return True unless the log has dealt with a file, and warn if a learned file has changed."""
        if (position := self._log.positions.get(name)) is None:
            return True
        if stamp == (file := self._log.files[position]).stamp or self._is_intact(file):
            return False
        if position in self._log.problems and name not in self._log.excluded:
            return True
        self._changed[name] = stamp
        echo(_printable(f"warning: {self._root / name}: {_CHANGED}"))
        return False

    def _record(self, name: str, stamp: FileStamp) -> None:
        """Try to add a new file to the log. If it is to be learned, it becomes the current file."""
        dataset = None
        with self._copy(name) as (copies, digest):
            if self._folder.stamp(name) != stamp:  # its writer had only paused
                self._watcher.forget(name)
                return
            record = FileRecord(name, stamp, digest)
            try:
                self._refuse_duplicate(record)
                dataset = self._prepare(copies, name)
            except DataError as error:
                problem = str(error).removeprefix(str(self._root / name)).lstrip(":, ")
                record = replace(record, problem=" ".join(problem.split())[:MAX_PROBLEM_CHARS])
        self._offer(dataset)
        if not self._log.append(record):
            self._offer(None)
        elif record.problem is not None:
            echo(_printable(f"warning: quarantined {self._root / name}: {record.problem}"))

    def _refuse_duplicate(self, file: FileRecord) -> None:
        """Raise `DataError` if a file is an earlier one that was renamed or linked.

        The stamp must match as well as the hash, because two small files may be equal by chance.
        """
        if (original := self._log.originals.get((file.stamp, file.hash))) is not None:
            raise DataError(f"is a duplicate of {original}: move it out of the folder")

    def _read_again(self, file: FileRecord) -> Dataset:
        """Make a recorded file the current one. It is never skipped unless the user says so."""
        if self._folder.stamp(file.name) is not None:
            with self._copy(file.name) as (copies, digest):
                if digest == file.hash:
                    self._offer(dataset := self._prepare(copies, file.name))
                    return dataset
        raise StorageFailed(
            f"{self._root / file.name} is next in the file log, but has changed or is gone: put it "
            f"back, or roll back to the newest version with --exclude {shlex.quote(file.name)}"
        )

    @contextlib.contextmanager
    def _copy(self, name: str) -> Iterator[tuple[Path, str]]:
        """Yield a temporary directory with a copy of a file, and the hash of its content."""
        cache = Cache.default()
        with cache.scratch() as scratch, cache.writing():
            copies = scratch / "copies"
            (copies / name).parent.mkdir(parents=True)
            with (copies / name).open("wb") as copy:
                digest = self._folder.read(name, copy.write)
            yield copies, digest

    def _prepare(self, copies: Path, name: str) -> Dataset:
        return prepare_file(copies, self._root, name, self._config, self._fitted.schema)

    def _offer(self, dataset: Dataset | None) -> None:
        """Make a dataset the current file, and delete the one before from the cache."""
        self.blobs.stores = tuple(one.store for one in (dataset, self._fitted) if one is not None)
        if self._current is not None:
            self._current.store.discard()
        self._current = dataset

    def _is_intact(self, file: FileRecord) -> bool:
        stamp = self._folder.stamp(file.name)
        same_size = stamp is not None and stamp.size == file.stamp.size
        return same_size and self._folder.read(file.name) == file.hash

    def score(self, file: NewFile, payloads: Sequence[bytes]) -> Mapping[str, float]:
        """Return the main metrics of a file from the workers' statistics; see `Feed.score`."""
        metrics = merge_metrics(self._fitted.schema, payloads, file.examples)
        return {name: metrics[name] for name in SCORES if metrics.get(name) is not None}

    def quarantine(self, file: NewFile, reason: str) -> None:
        """Record that training has failed on a file; see `Feed.quarantine`."""
        while file.position not in self._log.problems:
            self._log.append(FailureRecord(file.position, reason[:MAX_PROBLEM_CHARS]))
        echo(f"warning: quarantined {self._root / file.name}: {reason}")

    def quarantined(self) -> tuple[int, str | None]:
        """Return the number of quarantined files, and the name and problem of the last one.

        Files that were since replaced, deleted or excluded are left out.

        A file that has changed after it was read counts too, because its new rows are not learned.
        """
        log, count, last = self._log, 0, None
        for name, stamp in self._changed.items():
            if self._watcher.files.get(name) == stamp:
                count, last = count + 1, _printable(f"{name}: {_CHANGED}")
        for position, problem in log.problems.items():
            name = log.files[position].name
            is_there = log.positions[name] == position and name in self._watcher.files
            if is_there and name not in log.excluded:
                count, last = count + 1, _printable(f"{name}: {problem}")
        return count, last

    def rewind(self, position: int, exclude: Sequence[str]) -> None:
        """Check a rollback to a position, and record the files that it excludes; see `Feed.rewind`.

        Raises:
            UserError: An excluded file is unknown or was not recorded after ``position``, or a file
                that would be learned again has changed or is gone. Nothing was recorded.
        """
        log = self._log
        log.load(position)
        for name in exclude:
            if name not in log.positions:
                hint = did_you_mean(name, log.positions)
                raise UserError(f"--exclude {name}: the run has read no such file{hint}")
            if log.positions[name] <= position:
                advice = "choose an earlier one" if log.positions[name] else "start a new run"
                raise UserError(
                    f"--exclude {name}: that version is already past this file: {advice}"
                )
        skipped, lost, retried = log.excluded.union(exclude), [], []
        for at, file in log.files.items():
            if at <= position or file.name in skipped or file.problem is not None:
                continue
            if at not in log.problems and not self._is_intact(file):
                lost.append(file.name)
            elif at in log.problems and log.positions[file.name] == at and self._is_intact(file):
                retried.append(at)
        if lost:
            raise UserError(
                f"the rollback must learn files of {self._root} again that have changed or are gone: "
                f"{join_first(lost)}: put them back, or name each with --exclude"
            )
        while not log.append(RollbackRecord(tuple(exclude), tuple(retried))):
            continue  # each failure has read a record of another process


def _printable(text: str) -> str:
    """Escape the bytes of a file's name that are not UTF-8, which no message could carry."""
    return text.encode(errors="backslashreplace").decode()
