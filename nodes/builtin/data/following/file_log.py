"""Records the order of a follow run's files, like the file log of Spark's file source. All calls block.

    OUTPUT/file-log/POSITION.json    one record; position 0 is the file of the first fit
    OUTPUT/file-log/sample           the first block of that fit, on which a GPU is tried

The invariant is that a position never changes its meaning. A file is recorded before it is learned, and
a version stores the position of its last file. A run that restarts from any version therefore learns
exactly the files after that position again, in the same order.

A record is created atomically, and only if its position is free. That makes a replaced driver harmless
without fencing it. For example, driver A freezes, and B takes over. Both then want position 7, A for
a.csv and B for b.csv. If A wins, B reads A's record, learns a.csv, and records b.csv at position 8. A
cannot commit a version, because the log of the checkpoints fences it.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path
from posixpath import dirname

from pydantic import TypeAdapter

from nodes.builtin.data.following.folder import FileStamp
from nodes.builtin.data.following.guard import FileSummary
from nodes.builtin.data.following.partitions import partition_of
from paramserver.base import StoredFormat
from paramserver.checkpoint import open_directory
from paramserver.errors import BadCheckpoint, UserError

FORMAT = StoredFormat("paramserver-file-log", version=3, oldest=2)
FILE_LOG_DIR = "file-log"
SAMPLE_FILE = "sample"
MAX_RECORD_BYTES = 1 << 30
"""The record of a Delta table's snapshot names all its files."""
MAX_PROBLEM_CHARS = 800
MAX_READS = 16
_RECORD = re.compile(r"[0-9]{10}\.json")


@dataclass(frozen=True, slots=True)
class FileRecord:
    """A file log's entry for a new file. The file is quarantined if ``problem`` is set.

    ``sample`` has the hashes of a few rows, and ``replaces`` the files that this one has replaced once
    they are gone; see `rewrites`. ``skipped_rows`` and ``unused`` are those of its `PreparedFile`.
    """

    name: str
    stamp: FileStamp
    hash: str
    problem: str | None = None
    sample: str = ""
    replaces: tuple[str, ...] = ()
    skipped_rows: int = 0
    unused: dict[str, str] = field(default_factory=dict)
    time: float = field(default_factory=time.time, compare=False)


@dataclass(frozen=True, slots=True)
class SkipRecord:
    """A file log's entry for a file that is empty or lost, or is a duplicate of ``original``."""

    skipped: str
    stamp: FileStamp
    original: str | None = None


@dataclass(frozen=True, slots=True)
class DeltaRecord:
    """A file log's entry for a version of a Delta table.

    Attributes:
        version: The table's version.
        hash: The hash of that entry of the table's log, which shows if the table is created anew.
        added: The sizes of the files that are new since the previous such record, by name.
        removed: The files that have left the table.
        appends: True if the added files have only new rows, and are to be learned.
        warning: What to report, if rows were changed or deleted.
        time: When the run read the version, in Unix time.
    """

    version: int
    hash: str
    added: dict[str, int]
    removed: tuple[str, ...]
    appends: bool = False
    warning: str = ""
    time: float = field(default_factory=time.time, compare=False)


@dataclass(frozen=True, slots=True)
class FailureRecord:
    """A file log's entry that quarantines the file at ``position``, because training on it failed."""

    position: int
    problem: str


@dataclass(frozen=True, slots=True)
class RollbackRecord:
    """A file log's entry for a rollback.

    The files named in ``excluded`` are never learned again. Those at the positions ``retried`` leave
    the quarantine, and the guard judges them anew.
    """

    excluded: tuple[str, ...]
    retried: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class VerdictRecord:
    """A file log's entry with the guard's verdict on the file at ``position``; see `Anomaly`."""

    position: int
    summary: FileSummary
    anomaly: str | None
    is_held: bool
    scores_badly: bool = False


@dataclass(frozen=True, slots=True)
class ReviewRecord:
    """A file log's entry with which the user accepts or excludes the unusual file at ``position``.

    The run may be past a held file, so an accepted one is learned at the position of this record.
    """

    position: int
    is_accepted: bool


Record = (
    FileRecord
    | SkipRecord
    | DeltaRecord
    | FailureRecord
    | RollbackRecord
    | VerdictRecord
    | ReviewRecord
)
_RECORDS = TypeAdapter[Record](Record)


class FileLog:
    """The file log of the run with the directory or URL ``run``. Call `start` or `load` first.

    The methods raise `StorageFailed` if the output is unreachable, and `BadCheckpoint` if a record is
    damaged or missing. They raise `UnsupportedFormat` if a newer release has written a record.

    Attributes:
        directory: The log's folder.
        length: The number of records that this object has read or written.
        files: The recorded files, by position.
        positions: The last position of each name. A name recurs if a quarantined file was replaced.
        originals: The name of each file that could be parsed, by its stamp and its hash.
        contents: The same names, by their folder and their hash.
        folders: The same names in order, by their folder.
        sampled: The names whose `FileRecord.sample` is in ``samples``, in the same order.
        samples: Those samples, joined.
        replacements: The files that may replace others.
        skipped: The stamps of the skipped files, by name.
        duplicates: The duplicate that stands in for a vanished file, by that file's name.
        commits: The versions of a Delta table that were read.
        changes: Those of them that have a warning.
        problems: The reason for each quarantined or held position.
        excluded: The names that are never learned again.
        partitions: The positions of the files of each partition, in order.
        verdicts: The guard's verdicts, by position.
        unreviewed: The verdicts of the unusual files that were not reviewed or replaced, by name.
        accepted: The positions of the unusual files that the user has accepted.
    """

    def __init__(self, run: Path) -> None:
        self.directory = open_directory(run).sub(FILE_LOG_DIR)
        self.length = 0
        self.files: dict[int, FileRecord] = {}
        self.positions: dict[str, int] = {}
        self.originals: dict[tuple[FileStamp, str], str] = {}
        self.contents: dict[tuple[str, str], str] = {}
        self.folders: dict[str, list[str]] = {}
        self.sampled: list[str] = []
        self.samples = bytearray()
        self.replacements: list[FileRecord] = []
        self.skipped: dict[str, FileStamp] = {}
        self.duplicates: dict[str, str] = {}
        self.commits: list[DeltaRecord] = []
        self.changes: list[DeltaRecord] = []
        self.problems: dict[int, str] = {}
        self.excluded: set[str] = set()
        self.partitions: dict[str, list[int]] = {}
        self.verdicts: dict[int, VerdictRecord] = {}
        self.unreviewed: dict[str, VerdictRecord] = {}
        self.accepted: set[int] = set()

    def start(self, first: FileRecord) -> None:
        """Begin a new log with the record ``first``, and delete any records that are there.

        Such records are left by an attempt that ended before its first checkpoint.
        """
        self.directory.delete(self._keys())
        self.directory.write(_key(0), _encode(first))
        self._apply(first)

    def load(self, last: int) -> None:
        """Read the whole log, which must reach at least the position ``last``."""
        last = max([last, *(int(key.removesuffix(".json")) for key in self._keys())])
        with ThreadPoolExecutor(MAX_READS, "file-log") as pool:
            while batch := range(self.length, last + 1)[:MAX_READS]:
                for record in pool.map(self._read, batch):
                    if record is None:
                        raise self._damaged(self.length, "no such file")
                    self._apply(record)

    def catch_up(self) -> None:
        """Read the records that other processes have appended."""
        while (record := self._read(self.length)) is not None:
            self._apply(record)

    def append(self, record: Record) -> bool:
        """Append a record atomically, and return True if it was stored.

        If another writer has appended first, this object reads that writer's record, and returns
        False.
        """
        content = _encode(record)
        if len(content) > MAX_RECORD_BYTES:  # the log could never be read again
            raise UserError("too many files for one record of the file log: name fewer at a time")
        created = self.directory.create(_key(self.length), content)
        winner = record if created else self._read(self.length)
        if winner is None:
            raise self._damaged(self.length, "no such file")
        self._apply(winner)
        return winner == record  # an earlier try may have succeeded without a reply

    def is_learnable(self, position: int) -> bool:
        """Return True if a position has a file that is not quarantined, held or excluded."""
        file = self.files.get(position)
        return file is not None and position not in self.problems and file.name not in self.excluded

    def learnable_files(self) -> Iterator[FileRecord]:
        """Yield the files for which `is_learnable` holds, the newest first."""
        return (self.files[at] for at in reversed(self.files) if self.is_learnable(at))

    def current_name(self, name: str) -> str:
        """Return the name under which the content of a recorded file was last seen."""
        return self.duplicates.get(name, name)

    def is_held(self, position: int) -> bool:
        """Return True if the guard has held back the file at a position."""
        return position in self.verdicts and self.verdicts[position].is_held

    def _apply(self, record: Record) -> None:
        match record:
            case FileRecord():
                self._add(record)
                if record.problem is not None:
                    self.problems[self.length] = record.problem
                else:
                    self._index(record)
            case SkipRecord():
                self.skipped[record.skipped] = record.stamp
                if record.original is not None:
                    self.duplicates[record.original] = record.skipped
            case DeltaRecord():
                self.commits.append(record)
                if record.warning:
                    self.changes.append(record)
            case FailureRecord():
                self.problems[record.position] = record.problem
            case RollbackRecord():
                self._exclude(record.excluded)
                for position in record.retried:
                    self._retry(position)
            case VerdictRecord():
                self.verdicts[record.position] = record
                if record.anomaly is not None:
                    self.unreviewed[self.files[record.position].name] = record
                    if record.is_held:
                        self.problems[record.position] = record.anomaly
            case ReviewRecord():
                self._review(record)
        self.length += 1

    def _index(self, file: FileRecord) -> None:
        self.originals[file.stamp, file.hash] = file.name
        self.contents[dirname(file.name), file.hash] = file.name
        self.folders.setdefault(dirname(file.name), []).append(file.name)
        if file.sample:
            self.sampled.append(file.name)
            self.samples += bytes.fromhex(file.sample)
        if file.replaces:
            self.replacements.append(file)

    def _add(self, file: FileRecord) -> None:
        self.files[self.length] = file
        self.positions[file.name] = self.length
        self.partitions.setdefault(partition_of(file.name), []).append(self.length)
        self.unreviewed.pop(file.name, None)

    def _exclude(self, names: Iterable[str]) -> None:
        for name in names:
            self.excluded.add(name)
            self.unreviewed.pop(name, None)

    def _retry(self, position: int) -> None:
        name = self.files[position].name
        if self.positions[name] == position:  # else it was accepted while the rollback was checked
            self.problems.pop(position, None)
            self.verdicts.pop(position, None)
            self.unreviewed.pop(name, None)

    def _review(self, record: ReviewRecord) -> None:
        file = self.files[record.position]
        if not record.is_accepted:
            self._exclude([file.name])
            return
        if self.unreviewed.pop(file.name).is_held:
            self._add(file)
        self.accepted.add(self.positions[file.name])

    def _keys(self) -> list[str]:
        return [key for key in self.directory.list("") if _RECORD.fullmatch(key)]

    def _read(self, position: int) -> Record | None:
        if (content := self.directory.read(_key(position), MAX_RECORD_BYTES)) is None:
            return None
        try:
            document = FORMAT.decode(content, f"{self.directory.location}/{_key(position)}")
            return _RECORDS.validate_python(document["record"])
        except (ValueError, KeyError):
            raise self._damaged(position, "it is not an intact record") from None

    def _damaged(self, position: int, reason: str) -> BadCheckpoint:
        return BadCheckpoint(
            f"{self.directory.location}/{_key(position)} is damaged ({reason}), so the run cannot "
            "tell which files it has learned: put back a copy, or start a new run with model.weights"
        )


def _key(position: int) -> str:
    return f"{position:010d}.json"


def _encode(record: Record) -> bytes:
    return FORMAT.encode({"record": asdict(record)})
