"""Copies a stored run to a second machine's storage, from which a new term can continue it.

The invariant is that a storage always holds every file of its newest `RunState`, and that a new term
starts from that state and from nothing else. A copy therefore writes the files first, then the state,
and only then deletes what the state does not need. It has no log of checkpoints: `StoredCopy.promote`
writes one that ends with the state's checkpoint. So the run's files are never older than the checkpoint
from which it resumes.

Each term has its own range of tenures, and a tenure is part of the key of everything that a driver
writes. A key thus means the same content on all hosts, and a later term's state outranks an earlier's.

For example, host A is cut off in tenure 1, and trains on to step 90. Host B continues from step 40 in
a later term. A returns and becomes B's standby. Until A writes a state of that term, its own state
of step 90 is intact. From then on, nothing refers to its steps 41 to 90, even if A crashes before it
has deleted them.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from paramserver.base import gather_or_cancel
from paramserver.checkpoint import (
    Directory,
    Manifest,
    Subdirectory,
    copy_checkpoint_files,
    decode_manifest,
)
from paramserver.errors import (
    BlobUnavailable,
    InvalidDocument,
    LockLost,
    ParamserverError,
    StorageFailed,
)
from paramserver.files import MAX_REQUESTS, CachedBlobs
from paramserver.files.messages import BlobRange
from paramserver.remote.detached.client import ShowProgress, StoredRuns, show_nothing
from paramserver.remote.detached.messages import FilePart
from paramserver.remote.detached.service import find_part, store_part
from paramserver.remote.detached.stored import (
    MANIFEST_FILE,
    Claim,
    RunState,
    StoredRun,
    Submission,
    parse,
)
from paramserver.remote.detached.submission import InputFile
from paramserver.remote.detached.writer import STALL_TIMEOUT
from paramserver.training import EVENTS_FILE, STAGING, CopyReceiver

TENURES_PER_TERM = 1000
PINS = "pins"
SUBMISSION_KEY = "submission"
"""The file in a `SubmitterCopy` with the digest of the `Submission` that was sent."""


def term_of(tenure: int) -> int:
    """Return the term to which a tenure belongs. Tenure 1 is the first of term 1."""
    return (tenure - 1) // TENURES_PER_TERM + 1


def is_log(name: str) -> bool:
    """Return True if a stored file of this name is a log that is downloaded to the run's directory."""
    return name == EVENTS_FILE or (name.endswith(".log") and "/" not in name)


def _parts(files: Mapping[str, Sequence[FilePart]]) -> Iterator[FilePart]:
    return (part for parts in files.values() for part in parts)


def _read_outputs(stored: StoredRun, state: RunState) -> tuple[list[FilePart], Manifest | None]:
    """Return the parts of a state's index and files, and the manifest of its checkpoint."""
    files = stored.read_index(state)
    parts = [*filter(None, [state.index]), *_parts(files)]
    if MANIFEST_FILE not in files:
        return parts, None
    return parts, decode_manifest(b"".join(map(stored.read_part, files[MANIFEST_FILE])))


def _keys(stored: StoredRun, parts: Iterable[FilePart], manifest: Manifest | None) -> set[str]:
    files = manifest.sizes if manifest is not None else {}
    return {*map(stored.part_key, parts), *map(stored.checkpoint_key, files)}


class PinnedStorage(Subdirectory):
    """A storage in which the files of a pinned state can be read after the driver has deleted them.

    Without pins, a reader whose download takes longer than the driver keeps a checkpoint would start
    over forever. A pin is a hard link. Only one thread at a time may call `pin` and `unpin`.
    """

    def __init__(self, base: Directory, run: str) -> None:
        super().__init__(base, "")
        self._stored = StoredRun(self, run)
        self._pins: dict[object, dict[str, set[str]]] = {}  # keys, by reader and name
        self._linked = {key.removeprefix(f"{PINS}/") for key in base.list(PINS)}

    def read(self, key: str, limit: int, offset: int = 0) -> bytes | None:
        """See `Directory.read`."""
        content = super().read(key, limit, offset)
        if content is None:
            return super().read(f"{PINS}/{key}", limit, offset)
        return content

    def sub(self, prefix: str) -> Directory:
        """See `Directory.sub`."""
        return Subdirectory(self, prefix)

    def pin(self, reader: object, name: str) -> tuple[RunState | None, bool]:
        """Pin the newest state for ``reader``, in place of its last pin of that name.

        Returns:
            The state, and False if one of its files was gone already.
        """
        state = self._stored.state()
        if state is None or state.ended:
            return state, True
        try:
            keys = _keys(self._stored, *_read_outputs(self._stored, state))
            self._pins.setdefault(reader, {})[name] = keys
            self.unpin([])
            for key in sorted(keys - self._linked):
                self._base.link(key, f"{PINS}/{key}")
                self._linked.add(key)
        except BlobUnavailable, FileNotFoundError:
            return state, False
        except StorageFailed:
            pass  # a full disk must still be readable
        return state, True

    def unpin(self, readers: Iterable[object]) -> None:
        """Drop the pins of these readers, and delete the links that nobody needs."""
        for reader in readers:
            self._pins.pop(reader, None)
        pins = (keys for named in self._pins.values() for keys in named.values())
        unused = self._linked.difference(*pins)
        self._linked -= unused
        self.delete([f"{PINS}/{key}" for key in sorted(unused)])


class StoredCopy(CopyReceiver):
    """One machine's copy of a run, which it either pulls or receives from another copy's `push`.

    Args:
        storage: The host's storage.
        run: The run's name.
        scratch: A folder for a checkpoint in transit, best on the storage's file system.
        cache: The inputs of earlier runs on this host, which need not be downloaded again.

    Attributes:
        stored: The run in that storage.
    """

    def __init__(
        self, storage: Directory, run: str, scratch: Path, cache: CachedBlobs | None = None
    ) -> None:
        super().__init__()
        self.stored = StoredRun(storage, run)
        self._storage = storage
        self._cache = cache
        self._scratch = scratch
        self._downloads: WeakValueDictionary[FilePart, asyncio.Lock] = WeakValueDictionary()
        self._uncommitted: set[str] = set()  # downloaded for a state that was never written

    def close(self) -> None:
        """Release the thread that calls the storage."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def call[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Run a blocking call after all earlier ones, so that a canceled copy cannot overtake it."""
        future = asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)
        seen = None
        try:
            while seen != self._progress:
                seen = self._progress
                await asyncio.wait({future}, timeout=STALL_TIMEOUT)
                if future.done():
                    return future.result()
        finally:
            future.cancel()
        raise StorageFailed(f"{self._storage.location} did not respond for {STALL_TIMEOUT:g} s")

    async def pull(self, source: StoredRuns, directory: Path | None = None) -> None:
        """Replace the copy with the source's newest state. If this raises, the copy is still whole.

        What the logs and the checkpoint in the run's local ``directory`` have is not downloaded again.
        """
        stored = self.stored
        # These are listed first, so that no part goes that `read_part` has stored for a newer state.
        old = set(await self.call(stored.content_sizes, "outputs", "checkpoints"))
        state = await source.state(stored.name, pin="copy")
        if state is None or not await self.call(self._is_news, state):
            return
        await self._fetch(source, filter(None, [state.submission, state.index]))
        files = await self.call(stored.read_index, state)
        await self._fetch(source, files.get(MANIFEST_FILE, ()))
        parts, manifest = await self.call(self._contents, state)
        abandoned = (old & self._uncommitted) - _keys(stored, parts, manifest)
        await self.call(self._storage.delete, sorted(abandoned))
        self._uncommitted -= abandoned
        if directory is not None:
            for name in filter(is_log, files):
                await self._fetch_log(source, files[name], directory / name)
        await self._fetch(source, await self.call(self._lacking, parts))
        if manifest is not None:
            sizes = await self.call(stored.checkpoints.directory.list, "")
            missing = {
                key: one for key, one in manifest.digests.items() if sizes.get(key) != one.size
            }
            self._uncommitted.update(map(stored.checkpoint_key, missing))
            await source.stage_checkpoint(stored.name, missing, self._scratch / STAGING, directory)
        await self.call(self._replace, state, old)

    async def push(self, target: StoredRuns, show: ShowProgress = show_nothing) -> None:
        """Give a daemon that has no driver this copy's state, as if that daemon had pulled it.

        Raises:
            BlobUnavailable, BadCheckpoint, InvalidDocument: This copy is absent or damaged.
            LockLost: The daemon has the state of a later tenure.
            RunUnreachable: It does not answer, or cannot write.
        """
        stored = self.stored
        state = await self.call(stored.state)
        if state is None:
            raise BlobUnavailable(f"{self._storage.location} has no copy of run {stored.name}")
        parts, manifest = await self.call(self._contents, state)
        await target.send_parts(stored.name, parts, stored.read_part, show)
        files = manifest.digests if manifest is not None else {}
        await target.send_state(state, stored.checkpoints.directory, files, show)

    def _contents(self, state: RunState) -> tuple[list[FilePart], Manifest | None]:
        """Return all parts that a copy of ``state`` needs, and its checkpoint."""
        parts, manifest = _read_outputs(self.stored, state)
        if not state.ended:
            document = self.stored.read_part(state.submission)
            parts += _parts(parse(Submission, document, "the submission").files)
        return [state.submission, *parts], manifest

    async def read_part(self, source: StoredRuns, part: FilePart, head: bytes = b"") -> bytes:
        """Like `StoredRuns.complete_part`, but keep the part, so that it is downloaded only once."""
        stored = self.stored
        async with self._downloads.setdefault(part, asyncio.Lock()):
            content = await self.call(find_part, stored, part, self._cache)
            if content is None:
                content = await source.complete_part(stored.name, part, head)
                self._uncommitted.add(stored.part_key(part))
                await self.call(store_part, stored, part, content, self._cache)
        return content

    async def _fetch(self, source: StoredRuns, parts: Iterable[FilePart]) -> None:
        pending = iter(parts)

        async def fetch() -> None:
            for part in pending:
                await self.read_part(source, part)

        await gather_or_cancel(fetch() for _ in range(MAX_REQUESTS))

    async def _fetch_log(self, source: StoredRuns, parts: Sequence[FilePart], local: Path) -> None:
        """Fetch a log's parts, which its writer merges as it grows, without the lines in ``local``."""
        sizes = await self.call(self.stored.content_sizes, "outputs")
        with contextlib.suppress(FileNotFoundError), local.open("rb") as file:
            for part in parts:
                if self.stored.part_key(part) in sizes:
                    file.seek(part.size, os.SEEK_CUR)
                else:
                    await self.read_part(source, part, file.read(part.size))

    def _lacking(self, parts: Iterable[FilePart]) -> list[FilePart]:
        sizes = self.stored.content_sizes("inputs", "outputs")
        return [part for part in parts if sizes.get(self.stored.part_key(part)) != part.size]

    def _is_news(self, state: RunState) -> bool:
        """Return False if the copy has ``state`` already, and raise an error if it must refuse it."""
        if state.run != self.stored.name:
            raise InvalidDocument(f"a host has sent run {state.run} instead of {self.stored.name}")
        try:
            current = self.stored.state()
        except InvalidDocument:
            return True
        if current is not None and current.tenure > state.tenure:
            raise LockLost(
                f"{self._storage.location} has a later driver's state of run {state.run}"
            )
        return state != current

    def _replace(self, state: RunState, old: set[str]) -> None:
        """Commit a state whose files have arrived, and delete the ``old`` keys that are now unused."""
        stored = self.stored
        staging = self._scratch / STAGING
        self._is_news(state)
        parts, manifest = self._contents(state)
        if self._lacking(parts):
            raise BlobUnavailable(f"{self._storage.location} lacks files of run {state.run}")
        if manifest is not None:
            target = stored.checkpoints.directory
            copy_checkpoint_files(manifest, staging / manifest.folder, target, self._advance)
        shutil.rmtree(staging, ignore_errors=True)
        if self._cache is not None and stored.part_key(state.submission) in self._uncommitted:
            self._cache.trim()
        self._uncommitted.clear()
        stored.replace_state(state)
        self._storage.delete(sorted(old - _keys(stored, parts, manifest)))

    async def find_missing(self, path: str, blobs: Sequence[BlobRange]) -> list[str]:
        """Tell a copy that pushes whether it must send the file of a checkpoint at ``path``."""
        _, _, key = path.partition("/")
        sizes = await self.call(self.stored.checkpoints.directory.list, key.partition("/")[0])
        return [blob.digest for blob in blobs if sizes.get(key) != blob.length]

    def _directory(self, copy: str) -> Path:
        return self._scratch

    def _commit(self, document: bytes, directory: Path) -> None:
        old = set(self.stored.content_sizes("outputs", "checkpoints"))
        self._replace(parse(RunState, document, "a run's state"), old)

    async def promote(self, term: int) -> RunState | None:
        """Make the copy the run's storage in ``term``, and return its state, if it has one."""
        return await self.call(self._promote, (term - 1) * TENURES_PER_TERM + 1)

    def _promote(self, first_tenure: int) -> RunState | None:
        stored = self.stored
        if stored.state() is None:
            return None
        tenure = max(first_tenure, stored.latest_tenure()[0] + 1)  # an earlier try may have failed
        state = stored.claim(tenure, Claim(owner=None))
        assert state is not None
        # If the index is damaged, the driver resumes from whatever the log holds, and says so.
        with contextlib.suppress(BlobUnavailable):
            stored.checkpoints.continue_from(_read_outputs(stored, state)[1], tenure)
        stored.write_state(state)
        return state


class SubmitterCopy(StoredCopy):
    """The copy on the machine that has submitted the run, which has its storage to itself.

    It gets the inputs at the submission, and accepts no state with other inputs. A host therefore
    cannot make this machine push another project than the user's to the next host.
    """

    async def submit(
        self,
        runs: StoredRuns,
        recipe: dict[str, Any],
        files: Mapping[str, InputFile],
        show: ShowProgress = show_nothing,
    ) -> RunState:
        """Submit the run like `StoredRuns.submit`, and keep a copy if this machine has room for it."""
        stored = self.stored
        kept: list[FilePart] = []
        has_room = True

        async def keep(part: FilePart, content: bytes | Path) -> None:
            nonlocal has_room
            kept.append(part)
            try:
                if has_room:
                    write = stored.link_part if isinstance(content, Path) else stored.write_part
                    await self.call(write, part, content)
            except StorageFailed:
                has_room = False
                await self.call(self._storage.delete, [*map(stored.part_key, kept)])

        state = await runs.submit(stored.name, recipe, files, show, keep)
        if has_room:
            with contextlib.suppress(ParamserverError):  # the next `pull` repairs or reports it
                await self.call(self._storage.write, SUBMISSION_KEY, kept[-1].digest.encode())
                await self.call(self._replace, state, set())
        return state

    def _is_news(self, state: RunState) -> bool:
        digest = state.submission.digest.encode()
        sent = self._storage.read(SUBMISSION_KEY, len(digest))
        if sent is None:
            raise StorageFailed(f"the run's inputs could not be kept in {self._storage.location}")
        if sent != digest:
            raise InvalidDocument(f"a host has replaced the inputs of run {self.stored.name}")
        return super()._is_news(state)

    def discard(self) -> None:
        """Delete all but the inputs, so that no takeover uses a copy that fell behind. This blocks."""
        shutil.rmtree(self._scratch / STAGING, ignore_errors=True)
        self.stored.replace_state(None)
        self._storage.delete([*self.stored.content_sizes("outputs", "checkpoints")])
