"""A disk that fails between any two operations, and an oracle that knows what is on it."""

from __future__ import annotations

import asyncio
import json
import math
import re
import threading
from collections.abc import Callable, Sequence
from contextvars import copy_context
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any

import safetensors.numpy

from paramserver.base.arrays import Floats
from paramserver.checkpoint.storage.directory import Content, Directory
from paramserver.errors import StorageFailed, StorageFull
from tests.harness.simulation.loop import Process, SimulatedLoop, WouldBlock
from tests.harness.simulation.trace import Trace

DAMAGE = ("missing", "empty", "truncated", "flipped")
KEPT = 2
"""The number of newer checkpoints that must exist before an intact one may be deleted."""
_MANIFEST = re.compile(r"(.*)/log/([0-9]+-[0-9]+)\.json")


@dataclass(eq=False, slots=True)
class Saved:
    """A checkpoint whose manifest was created.

    Attributes:
        manifest: The key of its manifest.
        folder: The name of its folder.
        version: The steps of its run, or the updates of its table.
        files: The content that its writers gave each of its files, by key, inherited ones too.
        rows: The key and the row store of each of its files of rows, in the order of their loading.
        acknowledged: True once its writer has been told that it is committed.
        deleted: True once the product has deleted one of its files.
        noticeable_since: The number of the disk operation from which on a collector can know that it
            is damaged. A flipped bit in a slice stays unnoticed until a restore reports it.
    """

    manifest: str
    folder: str
    version: int
    files: dict[str, bytes]
    rows: list[tuple[str, int]]
    acknowledged: bool = False
    deleted: bool = False
    noticeable_since: float = float("inf")

    @property
    def is_increment(self) -> bool:
        """True if it needs a file that an earlier checkpoint has written."""
        return any(f"/{self.folder}/" not in key for key, _ in self.rows)

    def is_apart_from(self, other: Saved) -> bool:
        """Return True if the two checkpoints share no file."""
        return not self.files.keys() & other.files.keys()

    def replay(self, store: int) -> tuple[dict[int, Floats], int]:
        """Return a row store's records by key, and the number of those that a later file deleted."""
        records: dict[int, Floats] = {}
        deletions = 0
        for name in (name for name, own in self.rows if own == store):
            tensors = safetensors.numpy.load(self.files[name])
            for key, record in zip(tensors["keys"].tolist(), tensors["records"], strict=True):
                if math.isnan(record[0]):
                    deletions += records.pop(key, None) is not None
                else:
                    records[key] = record
        return records, deletions


@dataclass(eq=False, repr=False)
class Oracle:
    """Follows the checkpoints of one table or run by the bytes that are written and deleted.

    It does not use the product's log: it knows only where manifests are, and that they are JSON.

    Args:
        files: The disk's real content.
        report: Receives each violation.

    Attributes:
        saved: All checkpoints so far, the oldest first.
    """

    files: dict[str, bytes]
    report: Callable[[str], None]
    saved: list[Saved] = field(default_factory=list, init=False)
    _written: dict[str, bytes] = field(default_factory=dict, init=False)
    _harmed: set[str] = field(default_factory=set, init=False)
    _resized_at: dict[str, int] = field(default_factory=dict, init=False)

    def is_intact(self, one: Saved) -> bool:
        """Return True if every file of a checkpoint has the bytes that were written."""
        return all(self.files.get(key) == content for key, content in one.files.items())

    @property
    def acknowledged(self) -> list[Saved]:
        """The acknowledged checkpoints, the oldest first."""
        return [one for one in self.saved if one.acknowledged]

    @property
    def newest_intact(self) -> Saved | None:
        """The newest intact checkpoint that was acknowledged."""
        return next(filter(self.is_intact, reversed(self.acknowledged)), None)

    @property
    def has_false_seal(self) -> bool:
        """True if a manifest was emptied before it was acknowledged, which makes it a seal."""
        return any(
            not one.acknowledged and self.files.get(one.manifest) == b"" for one in self.saved
        )

    def on_write(self, key: str, content: bytes) -> None:
        """Record a write, which may also go to the folder under a missing mount."""
        if self._written.get(key, content) != content:
            for one in self.acknowledged:
                if key in one.files and self.is_intact(one):
                    self.report(f"{key} of an intact checkpoint was overwritten")
        self._written[key] = content
        if content and (match := _MANIFEST.fullmatch(key)):
            document = json.loads(content)
            folder = f"{match[1]}/{document['folder']}/"
            files = {name: data for name, data in self._written.items() if name.startswith(folder)}
            run = document["run"]
            slices = document["slices"]
            version = run["progress"]["steps"] if run else slices[0][0]
            folders = document["folder"], *document["chain"]
            rows = [
                (f"{match[1]}/{folders[file[5]]}/{index:04}-{number:04}.safetensors", file[2])
                for index, stored in enumerate(slices)
                for number, file in enumerate(stored[2][1:], 1)
            ]
            files |= {name: self._written[name] for name, _ in rows} | {key: content}
            self._add(Saved(key, document["folder"], version, files, rows))

    def _add(self, new: Saved) -> None:
        for key in new.files.keys() & self._resized_at.keys() - {new.manifest}:
            new.noticeable_since = min(new.noticeable_since, self._resized_at[key])
        if new.is_increment and not any(map(new.is_apart_from, self.saved)):
            self.report(f"{new.folder} extends the only chain")
        self.saved.append(new)

    def on_acknowledged(self, folder: str) -> Saved:
        """Record that a commit has succeeded, and return its checkpoint."""
        one = next(one for one in self.saved if one.folder == folder)
        one.acknowledged = True
        for key, content in one.files.items():
            if self.files.get(key) != content and key not in self._harmed:
                self.report(f"checkpoint {folder} was acknowledged, but the storage lacks {key}")
        return one

    def on_damage(self, key: str, kind: str, now: int) -> None:
        """Record that a fault has changed a file before the disk operation number ``now``."""
        self._harmed.add(key)
        if kind != "flipped":
            self._resized_at.setdefault(key, now)
        for one in self.saved:
            if key == one.manifest.removesuffix("json") + "damaged":
                one.noticeable_since = float("inf")  # the log has lost what a restore had found out
            if key in one.files and (kind != "flipped" or key == one.manifest):
                one.noticeable_since = min(one.noticeable_since, now)

    def on_given_up(self, message: str, now: int) -> None:
        """Record that a restore has gone back beyond the files that ``message`` calls damaged."""
        for one in self.saved:
            if any(f"{key} is damaged" in message for key in one.files):
                if self.is_intact(one):
                    self.report(f"the intact checkpoint {one.folder} was given up: {message}")
                marker = one.manifest.removesuffix("json") + "damaged"
                if marker in self.files or marker not in self._harmed:  # see `on_damage`
                    one.noticeable_since = min(one.noticeable_since, now)

    def on_delete(self, key: str, began: int) -> None:
        """Check a deletion by a call that ``began`` at that disk operation.

        Only damage from before then counts, because no collector can look and delete at once.
        """
        for index, one in enumerate(self.saved):
            if key in one.files and not one.deleted:
                one.deleted = True
                newer = [
                    other.folder
                    for other in self.saved[index + 1 :]
                    if not other.deleted and other.noticeable_since >= began
                ]
                if one.acknowledged and self.is_intact(one) and len(newer) < KEPT:
                    self.report(f"the intact {one.folder} was deleted, with only {newer} after it")
                if one.acknowledged and self.is_intact(one):
                    self._check_chains(one, key, began)

    def _check_chains(self, deleted: Saved, key: str, began: int) -> None:
        """Check that deleting ``key`` neither damages a checkpoint, nor leaves only one chain."""
        if key != deleted.manifest:
            self.report(f"{key} was deleted, but {deleted.folder} needs it")
        left = [one for one in self.saved if not one.deleted and one.noticeable_since >= began]
        has_two = any(first.is_apart_from(second) for first, second in combinations(left, 2))
        if not has_two and any(map(deleted.is_apart_from, left)):
            self.report(f"the intact {deleted.folder} was deleted, which leaves only one chain")

    def may_damage(self, key: str) -> bool:
        """Return False if the loss of ``key`` would erase the last trace of a checkpoint in its log.

        That is a rollback of the whole storage, which nothing can detect.
        """
        stem, _, suffix = key.rpartition(".")
        return f"{stem}.{'json' if suffix == 'ack' else 'ack'}" not in self._harmed


class _Call:
    """A call in an executor, which can hang in the middle and go on later.

    While the disk may hang, the call gets a thread. That thread and the event loop take turns, and
    never run at the same time, so the simulation stays deterministic.
    """

    def __init__(self, disk: FaultyDisk, function: Callable[[], Any]) -> None:
        self._disk = disk
        self._function = function
        self.began = 0
        self.has_hung = False
        self.thread: threading.Thread | None = None
        self._outcome: tuple[Any, Exception | None] | None = None

    def __call__(self) -> Any:
        if self.thread is None:
            self.began = self._disk.operations + 1
            if not self._disk.may_hang:
                self._disk.call = self
                self._run()
                self._disk.call = None
            else:
                self._turn = threading.Semaphore(0)
                self._loops_turn = threading.Semaphore(0)
                self._done = self._disk.loop.create_future()
                self.thread = threading.Thread(
                    target=copy_context().run, args=[self._run_on_thread], daemon=True
                )
                self.thread.start()
                self.resume()
        if self._outcome is None:
            raise WouldBlock(self._done)
        result, error = self._outcome
        if error is not None:
            raise error
        return result

    def _run(self) -> None:
        try:
            self._outcome = self._function(), None
        except Exception as error:
            self._outcome = None, error

    def _run_on_thread(self) -> None:
        self._turn.acquire()
        try:
            self._run()
        finally:
            self._loops_turn.release()

    def hang(self) -> None:
        """Give the turn to the event loop until it calls `resume`."""
        self.has_hung = True
        self._loops_turn.release()
        self._turn.acquire()

    def resume(self) -> None:
        """Let the call run until it returns or hangs. It does so even if its caller has given up."""
        self._disk.call = self
        self._turn.release()
        self._loops_turn.acquire()
        self._disk.call = None
        if self._outcome is not None:
            self._done.set_result(None)


class FaultyDisk(Directory):
    """A file system in memory. Each read, write and listing, and each deleted file, is one operation.

    Attributes:
        files: Its content.
        oracle: Checks what happens to the checkpoints on it.
        outage: "full" accepts only empty files; "hanging" blocks every call; "unreachable" fails every
            call; "unmounted" shows the empty, writable folder under the mount point.
        dead: The processes that were killed, and so get no further operation done.
        operations: The number of operations so far.
        may_hang: Must be True from the start of each call that is to hang.
        call: The executor call that is running, if any.
    """

    location = "disk"

    def __init__(self, loop: SimulatedLoop, trace: Trace) -> None:
        self.loop = loop
        self._trace = trace
        self.files: dict[str, bytes] = {}
        self.oracle = Oracle(self.files, lambda text: loop.violations.append(text))
        self.outage: str | None = None
        self.dead: set[Process] = set()
        self.operations = 0
        self.may_hang = False
        self.call: _Call | None = None
        self._under_mount: dict[str, bytes] = {}
        self._hung: list[_Call] = []
        self._trigger: tuple[int, Callable[[], None]] | None = None
        loop.wrap_call = lambda function: _Call(self, function)

    async def before_operation(self, count: int, fault: Callable[[], None], limit: float) -> None:
        """Call ``fault`` at the ``count``-th next operation, at most ``limit`` seconds from now."""
        fired = asyncio.Event()

        def fire() -> None:
            self._trigger = None
            timer.cancel()
            fired.set()
            fault()

        self._trigger = (self.operations + count, fire)
        timer = self.loop.call_later(limit, fire)
        try:
            await fired.wait()
        finally:
            self._trigger = None
            timer.cancel()

    def end_outage(self) -> None:
        """Make the disk work again. The calls that hung go on, in any order."""
        self._trace.add(self.loop.time(), f"the disk is no longer {self.outage}")
        self.outage = None
        self.may_hang = False
        hung = self._hung
        self._hung = []
        self.loop.random.shuffle(hung)
        for call in hung:
            call.resume()

    def damage(self, key: str, kind: str) -> None:
        """Damage a file in one of the ways of `DAMAGE`. An empty file can only go missing."""
        content = self.files.pop(key)
        random = self.loop.random
        kind = kind if content else "missing"
        if kind == "flipped":
            flipped = bytearray(content)
            flipped[random.randrange(len(content))] ^= 1 << random.randrange(8)
            self.files[key] = bytes(flipped)
        elif kind != "missing":
            self.files[key] = content[: random.randrange(len(content)) if kind != "empty" else 0]
        self._trace.add(self.loop.time(), f"fault: {key} is {kind}")
        self.oracle.on_damage(key, kind, self.operations)

    def _begin(self) -> dict[str, bytes]:
        """Start an operation, and return the files that it sees."""
        process = self.loop.running()
        call = self.call
        if process not in self.dead:
            self.operations += 1
            if self._trigger is not None and self.operations >= self._trigger[0]:
                self._trigger[1]()
        while self.outage == "hanging" and call is not None and call.thread is not None:
            self._hung.append(call)
            call.hang()
        if process in self.dead or self.outage in ("hanging", "unreachable"):
            raise StorageFailed("cannot use the disk: Input/output error")
        return self._under_mount if self.outage == "unmounted" else self.files

    def _store(self, files: dict[str, bytes], key: str, content: bytes) -> None:
        if self.outage == "full" and content:
            raise StorageFull(f"cannot write {key}: No space left on device")
        self._trace.add(self.loop.time(), f"{self.loop.running().name} writes {key}")
        self.oracle.on_write(key, content)
        files[key] = content

    def write(self, key: str, *parts: Content) -> None:
        """See `Directory.write`."""
        self._store(self._begin(), key, b"".join(parts))

    def create(self, key: str, content: bytes) -> bool:
        """See `Directory.create`."""
        if is_new := key not in (files := self._begin()):
            self._store(files, key, content)
        return is_new

    def read(self, key: str, limit: int, offset: int = 0) -> bytes | None:
        """See `Directory.read`."""
        content = self._begin().get(key)
        return content[offset : offset + limit] if content is not None else None

    def list(self, prefix: str) -> dict[str, int]:
        """See `Directory.list`."""
        files = self._begin()
        folder = f"{prefix}/" if prefix else ""
        return {key: len(content) for key, content in files.items() if key.startswith(folder)}

    def delete(self, keys: Sequence[str]) -> None:
        """See `Directory.delete`."""
        for key in keys:
            if key in (files := self._begin()):
                self._trace.add(self.loop.time(), f"{self.loop.running().name} deletes {key}")
                if files is self.files:
                    self.oracle.on_delete(key, self.call.began if self.call else self.operations)
                del files[key]
