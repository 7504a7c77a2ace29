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
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

from pydantic import TypeAdapter

from nodes.builtin.data.following.folder import FileStamp
from paramserver.base import StoredFormat
from paramserver.checkpoint import open_directory
from paramserver.errors import BadCheckpoint

FORMAT = StoredFormat("paramserver-file-log", version=2, oldest=2)
FILE_LOG_DIR, SAMPLE_FILE = "file-log", "sample"
MAX_RECORD_BYTES = 16 << 20
MAX_READS = 16
_RECORD = re.compile(r"[0-9]{10}\.json")


@dataclass(frozen=True, slots=True)
class FileRecord:
    """A file log's entry for a new file. The file is quarantined if ``problem`` is set."""

    name: str
    stamp: FileStamp
    hash: str
    problem: str | None = None


@dataclass(frozen=True, slots=True)
class FailureRecord:
    """A file log's entry that quarantines the file at ``position``, because training on it failed."""

    position: int
    problem: str


@dataclass(frozen=True, slots=True)
class RollbackRecord:
    """A file log's entry for a rollback.

    The files named in ``excluded`` are never learned again. Those at the positions ``retried`` had
    failed, and leave the quarantine.
    """

    excluded: tuple[str, ...]
    retried: tuple[int, ...]


Record = FileRecord | FailureRecord | RollbackRecord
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
        problems: The reason for each quarantined position.
        excluded: The names that are never learned again.
    """

    def __init__(self, run: Path) -> None:
        self.directory = open_directory(run).sub(FILE_LOG_DIR)
        self.length = 0
        self.files: dict[int, FileRecord] = {}
        self.positions: dict[str, int] = {}
        self.originals: dict[tuple[FileStamp, str], str] = {}
        self.problems: dict[int, str] = {}
        self.excluded: set[str] = set()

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

    def append(self, record: Record) -> bool:
        """Append a record atomically, and return True if it was stored.

        If another writer has appended first, this object reads that writer's record, and returns
        False.
        """
        created = self.directory.create(_key(self.length), _encode(record))
        winner = record if created else self._read(self.length)
        if winner is None:
            raise self._damaged(self.length, "no such file")
        self._apply(winner)
        return winner == record  # an earlier try may have succeeded without a reply

    def is_learnable(self, position: int) -> bool:
        """Return True if a position has a file that is neither quarantined nor excluded."""
        file = self.files.get(position)
        return file is not None and position not in self.problems and file.name not in self.excluded

    def _apply(self, record: Record) -> None:
        match record:
            case FileRecord():
                self.files[self.length], self.positions[record.name] = record, self.length
                if record.problem is not None:
                    self.problems[self.length] = record.problem
                else:
                    self.originals[record.stamp, record.hash] = record.name
            case FailureRecord():
                self.problems[record.position] = record.problem
            case RollbackRecord():
                self.excluded.update(record.excluded)
                for position in record.retried:
                    self.problems.pop(position, None)
        self.length += 1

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
