"""Hands the files of a followed folder to the driver one by one, and sets bad ones aside.

Each file is first copied to the data cache, and only the copy is parsed. The recorded hash is therefore
that of the rows that are learned. The copy also tells the two kinds of errors apart: a failure to copy
is an I/O error, which the driver retries, and a failure to parse is bad content, which is quarantined.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from posixpath import dirname
from typing import Any

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.data.blocks.serving import BlockFiles
from nodes.builtin.data.following.file_log import (
    MAX_PROBLEM_CHARS,
    SAMPLE_FILE,
    FailureRecord,
    FileLog,
    FileRecord,
    SkipRecord,
    VerdictRecord,
)
from nodes.builtin.data.following.folder import FileStamp, name_in
from nodes.builtin.data.following.guard import MIN_ROWS
from nodes.builtin.data.following.reading import (
    PreparedFile,
    echo_plain_paths,
    file_path,
    label_range,
    prepare_file,
    sniff,
    wait_for_first_file,
    watch,
)
from nodes.builtin.data.following.review import (
    describe_anomalies,
    find_suspect,
    judge_file,
    record_rollback,
    review_files,
)
from nodes.builtin.data.following.rewrites import compare_rows, rewrite_warnings
from nodes.builtin.data.following.unused import ValueHistory, describe_unused
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.driver.file_summary import summarize_file
from nodes.builtin.driver.resume import inherited_schema
from nodes.builtin.driver.task import merge_payloads
from nodes.builtin.inference.metrics import compute_metrics
from nodes.builtin.recipe.config import Recipe
from nodes.errors import DataError
from paramserver.base import content_hash, echo, suppress_echo
from paramserver.checkpoint import MODEL_INFO_FILE, Checkpoint, VersionReader
from paramserver.cluster.messages import ProblemKind
from paramserver.errors import ParamserverError, StorageFailed, UserError
from paramserver.files import Cache
from paramserver.training import NewFile, Verdict
from paramserver.training.blobs.messages import MAX_BLOB_SIZE

SCORES = ("roc_auc", "mse", "mae")
"""The metrics that a version records beside the loss and the accuracy, if its task has them."""
_NO_ROWS = "contains no rows"
"""What the readers say of a file that has only a header, or whose rows `data.sql` all leaves out."""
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
        self._config = recipe.data
        self._run = run
        self._log = FileLog(run)
        self._versions = VersionReader(run)
        self._watcher = watch(recipe.data, recipe.follow, self._log)
        self._folder = self._watcher.folder
        self._root = self._watcher.folder.location
        if name_in(self._root, run) is not None:
            raise UserError(f"{run} is inside the followed {self._root}: choose another --output")
        self._follow = recipe.follow
        self._values = ValueHistory()
        self._skipped_rows = 0
        self._counted_records = 0  # the log's length when `_skipped_rows` was summed
        self.poll_interval = recipe.follow.poll
        self._holds = recipe.follow.guard == "hold"
        self.blobs = BlockFiles()
        self._current: Dataset | None = None
        self._changed: dict[str, FileStamp] = {}  # the files that have changed after they were read
        self._refused: set[str] = set()  # the files whose content this process has quarantined
        self._rewrites: list[str] = []  # the warnings about rewritten rows that were last reported

    def fit(self, base: Pretrained | None) -> Dataset:
        """Wait for the first file, and return it as the data of the first fit; see `load_dataset`."""
        name, _ = wait_for_first_file(self._watcher)
        self._load_first(name, base)
        with self._copy(name) as (copies, digest), suppress_echo():  # this counts its bad rows
            dataset, self._first = self._admit(
                copies, FileRecord(name, self._watcher.files[name], digest)
            )
        dataset.store.discard()
        if not self._watcher.is_unchanged(name):
            raise DataError(f"{self._root / name}: changed while it was read: raise follow.settle")
        return self._fitted

    def begin(self) -> None:
        """Start the file log with the first file, and save one block of its data for later resumes.

        Call this after `fit`, once this run has claimed its output directory.
        """
        sample = self._fitted.store.read(self._fitted.train.blocks[0].hash)
        self._log.directory.write(SAMPLE_FILE, sample)
        self._log.start(compare_rows(self._first, self._fitted, self._log, self._watcher))
        self._record_commits()

    def _record_commits(self) -> None:
        unrecorded = self._watcher.unrecorded
        while unrecorded:
            if self._log.append(unrecorded[0]):
                del unrecorded[0]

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
        with echo_plain_paths():
            self._fitted = load_dataset(config, base)
        self._offer(None)

    def next_file(self, after: int) -> NewFile | None:
        """Return the first learnable file after a position, if there is one; see `Feed.next_file`."""
        self._offer(None)
        self._log.catch_up()
        while True:
            recorded = filter(self._log.is_learnable, range(after + 1, self._log.length))
            if (position := next(recorded, None)) is not None:
                dataset = self._current or self._read_again(self._log.files[position])
                name = _printable(self._log.files[position].name)
                return NewFile(position, name, dataset.fingerprint(), dataset.examples)
            after = self._log.length - 1
            queue = self._watcher.finished()
            if self._watcher.unrecorded:
                self._record_commits()
                continue  # it may have read another driver's record of a file
            if not queue:
                return None
            name, stamp = next(iter(queue.items()))
            if self._is_new(name, stamp):
                self._record(name, stamp)
            else:
                self._watcher.remove(name)

    def _is_new(self, name: str, stamp: FileStamp) -> bool:
        """Return True unless the log has dealt with a file, and warn if a learned file has changed."""
        if self._log.skipped.get(name) == stamp:
            return False
        if self._watcher.has_log and name in self._log.excluded:  # it may be lost by now
            return False
        if (position := self._log.positions.get(name)) is None:
            return True
        if self._watcher.has_log and stamp.size == self._log.files[position].stamp.size:
            # Nobody can replace a committed file, so each restart tries it with its own settings.
            is_refused = self._log.files[position].problem is not None
            return is_refused and name not in self._refused and self._watcher.is_unchanged(name)
        if stamp == (file := self._log.files[position]).stamp or self._is_intact(file):
            return False
        if position in self._log.problems and name not in self._log.excluded:
            return True
        self._changed[name] = stamp
        echo(_printable(f"warning: {self._root / name}: {_CHANGED}"))
        return False

    def _record(self, name: str, stamp: FileStamp) -> None:
        """Try to add a new file to the log. If it is to be learned, it becomes the current file."""
        if self._watcher.is_lost(name):
            self._skip(SkipRecord(name, stamp), "was committed, but is lost")
            return
        dataset = None
        with self._copy(name) as (copies, digest):
            if not self._watcher.is_unchanged(name):  # its writer had only paused
                self._watcher.forget(name)
                return
            record = FileRecord(name, stamp, digest)
            try:
                if sniff(copies / name)[1] == 0:
                    raise DataError(_NO_ROWS)
                if (original := self._find_original(record)) is not None:
                    self._skip(SkipRecord(name, stamp, original), f"is a duplicate of {original}")
                    return
                dataset, record = self._admit(copies, record)
                record = compare_rows(record, dataset, self._log, self._watcher)
            except DataError as error:
                problem = str(error).removeprefix(str(self._root / name)).lstrip(":, ")
                record = replace(record, problem=" ".join(problem.split())[:MAX_PROBLEM_CHARS])
        if record.problem is not None and record.problem.endswith(_NO_ROWS):
            self._log.append(SkipRecord(name, stamp))
            return
        self._offer(dataset)
        if not self._log.append(record) or name in self._log.excluded:
            self._offer(None)
        elif record.problem is not None:
            self._refused.add(name)
            echo(_printable(f"warning: quarantined {self._root / name}: {record.problem}"))

    def _skip(self, record: SkipRecord, reason: str) -> None:
        if self._log.append(record):
            echo(_printable(f"warning: skipped {self._root / record.skipped}: {reason}"))

    def _find_original(self, file: FileRecord) -> str | None:
        """Return the learned or held file with the content of ``file`` that has left its folder.

        The content alone proves nothing, because two small files may be equal by chance.

        Raises:
            DataError: The file is an earlier one that was moved or linked, or that was set aside.
        """
        if self._watcher.has_log:  # what was committed twice counts twice
            return None
        log = self._log
        original = log.contents.get((dirname(file.name), file.hash))
        if original is None or self._folder.stamp(original) is not None:
            original = log.originals.get((file.stamp, file.hash))
        elif log.is_learnable(log.positions[original]) or original in log.unreviewed:
            return original
        if original is not None:
            raise DataError(f"is a duplicate of {original}: move it out of the folder")
        return None

    def _locate(self, name: str) -> str:
        """Return the name from which to read a file: its own, or its duplicate's if it is gone."""
        if name in self._log.duplicates and self._folder.stamp(name) is None:
            return self._log.duplicates[name]
        return name

    def _read_again(self, file: FileRecord) -> Dataset:
        """Make a recorded file the current one. It is never skipped unless the user says so."""
        if self._folder.stamp(self._locate(file.name)) is not None:
            with self._copy(file.name) as (copies, digest):
                if digest == file.hash:
                    # The log has admitted the file, perhaps under another limit.
                    dataset = self._prepare(copies, file.name, max_bad_fraction=1.0).dataset
                    self._offer(dataset)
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
                digest = self._folder.read(self._locate(name), copy.write)
            yield copies, digest

    def _admit(self, copies: Path, file: FileRecord) -> tuple[Dataset, FileRecord]:
        """Prepare a new file, and return its rows, and its record with what they have lost."""
        prepared = self._prepare(copies, file.name, self._follow.max_bad_fraction)
        for line in self._values.add(prepared.counts, prepared.dataset.examples).lines():
            echo(_printable(f"{self._root / file.name}: {line}"))
        record = replace(file, skipped_rows=prepared.skipped_rows, unused=prepared.unused)
        return prepared.dataset, record

    def _prepare(self, copies: Path, name: str, max_bad_fraction: float) -> PreparedFile:
        return prepare_file(
            copies, self._root, name, self._config, self._fitted, max_bad_fraction, self._run
        )

    def _offer(self, dataset: Dataset | None) -> None:
        """Make a dataset the current file, and delete the one before from the cache."""
        self.blobs.stores = tuple(one.store for one in (dataset, self._fitted) if one is not None)
        if self._current is not None:
            self._current.store.discard()
        self._current = dataset

    def _is_intact(self, file: FileRecord) -> bool:
        name = self._locate(file.name)
        stamp = self._folder.stamp(name)
        same_size = stamp is not None and stamp.size == file.stamp.size
        return same_size and self._folder.read(name) == file.hash

    def judge(self, file: NewFile, payloads: Sequence[bytes]) -> Verdict:
        """Return the main metrics of a file, and whether it is held back; see `Feed.judge`."""
        schema = self._fitted.schema
        path = self._root / file.name
        try:
            state = merge_payloads(schema, payloads, file.examples)
            metrics: dict[str, Any] = compute_metrics(schema, state)
            summary = summarize_file(schema, state, metrics)
        except (ParamserverError, ArithmeticError) as error:
            echo(f"warning: {path} has no detailed score, so the guard cannot judge it: {error}")
            return Verdict({})
        first_range = label_range(self._fitted) if self._fitted.examples >= MIN_ROWS else None
        verdict = judge_file(self._log, file.position, summary, first_range, holds=self._holds)
        scores = {name: metrics[name] for name in SCORES if metrics.get(name) is not None}
        if verdict.is_held:
            echo(f"warning: held back {path} until `paramserver runs review`: {verdict.anomaly}")
            return Verdict(scores, verdict.anomaly)
        if verdict.anomaly is not None:
            echo(f"warning: learning the unusual file {path}: {verdict.anomaly}")
        return Verdict(scores)

    def review(
        self, accept: Sequence[str], exclude: Sequence[str]
    ) -> tuple[list[str], list[str], dict[str, VerdictRecord]]:
        """Review unusual files, and return those accepted, excluded and left; see `review_files`."""
        self._log.load(self.start)
        accepted, excluded = review_files(self._log, accept, exclude, self._is_intact)
        return accepted, excluded, self._log.unreviewed

    def quarantine(self, file: NewFile, reason: str) -> None:
        """Record that training has failed on a file; see `Feed.quarantine`."""
        while file.position not in self._log.problems:
            self._log.append(FailureRecord(file.position, reason[:MAX_PROBLEM_CHARS]))
        echo(f"warning: quarantined {self._root / file.name}: {reason}")

    def quarantined(self) -> tuple[int, str | None]:
        """Return the number of quarantined files, and the name and problem of the last one.

        Files that were since replaced, deleted or excluded are left out, and `warnings` has held ones.

        A file that has changed after it was read counts too, because its new rows are not learned.
        """
        log = self._log
        problems = []
        for name, stamp in self._changed.items():
            if self._watcher.files.get(name) == stamp:
                problems.append(f"{name}: {_CHANGED}")
        for position, problem in log.problems.items():
            if log.is_held(position):
                continue
            name = log.files[position].name
            is_there = log.positions[name] == position and self._watcher.exists(self._locate(name))
            if is_there and name not in log.excluded:
                problems.append(f"{name}: {problem}")
        return len(problems), _printable(problems[-1]) if problems else None

    def warnings(self) -> dict[ProblemKind, str]:
        """Return the other problems with the files; see `Feed.warnings`."""
        warnings: dict[ProblemKind, str] = {}
        reported = set(self._rewrites)
        self._rewrites = list(rewrite_warnings(self._log, self._watcher))
        for text in self._rewrites:
            warnings["rewritten_input"] = text
            if text not in reported:
                echo(_printable(f"warning: {self._root}: {text}"))
        if unused := describe_unused(self._log, self._follow.ignored_columns):
            warnings["unused_input"] = unused
        if unusual := describe_anomalies(self._log, self._watcher.files):
            warnings["anomalous_input"] = self._describe_suspect() + unusual
        return {kind: _printable(text) for kind, text in warnings.items()}

    def _describe_suspect(self) -> str:
        """Return the start of a warning about a learned file that may have done harm, or ""."""
        position = find_suspect(self._log)
        if position is None:
            return ""
        name = self._log.files[position].name
        text = f"the files after {name} score badly, so learning it may have spoiled the model"
        for version, _, state in self._versions.list():
            if state == "ok" and version.position < position:
                words = [str(self._run.absolute()), "--to", str(version.number), "--exclude", name]
                command = f"paramserver runs rollback {shlex.join(words)}"
                return f"{text}: if they are right, run `{command}`; "
        return f"{text}, and no earlier version is kept; "

    def skipped_rows(self) -> int:
        """Return the number of bad rows in the files that are learned; see `Feed.skipped_rows`."""
        if self._counted_records != self._log.length:
            self._counted_records = self._log.length
            self._skipped_rows = sum(file.skipped_rows for file in self._log.learnable_files())
        return self._skipped_rows

    def rewind(self, position: int, exclude: Sequence[str]) -> None:
        """Check a rollback to a position, and record the files that it excludes; see `Feed.rewind`."""
        self._log.load(position)
        record_rollback(self._log, self._folder, position, exclude, self._is_intact)


def _printable(text: str) -> str:
    """Escape the bytes of a file's name that are not UTF-8, which no message could carry."""
    return text.encode(errors="backslashreplace").decode()
