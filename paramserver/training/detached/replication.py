"""Copies a stored run to a second machine's storage, from which a new term can continue it.

The invariant is that a storage always holds every file of its newest `RunState`, and that a new term
starts from that state and from nothing else. A copy therefore writes the files first, then the state,
and only then deletes what the state does not need. It has no log of checkpoints: `StoredCopy.promote`
writes one that ends with the state's checkpoint. So the run's files are never older than the checkpoint
from which it resumes.

Each term has its own range of tenures, and a tenure is part of the key of everything that a driver
writes. A key thus means the same content on all hosts, and a later term's state outranks an earlier's.

For example, host A is cut off in tenure 1, and trains on to step 90. Host B continues from step 40 in
tenure 1001. A returns and becomes B's standby. Until A writes a state of tenure 1001, its own state
of step 90 is intact. From then on, nothing refers to its steps 41 to 90, even if A crashes before it
has deleted them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from paramserver.base import SerialExecutor, gather_or_cancel
from paramserver.checkpoint import Directory, Manifest, Subdirectory, decode_manifest, digest_of
from paramserver.errors import BadCheckpoint, BlobUnavailable, StorageFailed
from paramserver.training.detached.client import StoredRuns
from paramserver.training.detached.input_cache import InputCache
from paramserver.training.detached.messages import FilePart
from paramserver.training.detached.stored import (
    MANIFEST_FILE,
    Claim,
    RunState,
    StoredRun,
    Submission,
    parse,
)
from paramserver.training.detached.writer import STALL_TIMEOUT
from paramserver.training.transfer import MAX_REQUESTS

T = TypeVar("T")

TENURES_PER_TERM = 1000
PINS = "pins"


def term_of(tenure: int) -> int:
    """Return the term to which a tenure belongs. Tenure 1 is the first of term 1."""
    return (tenure - 1) // TENURES_PER_TERM + 1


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
        except (BlobUnavailable, FileNotFoundError):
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


class StoredCopy:
    """One host's copy of a run.

    Args:
        storage: The host's storage.
        run: The run's name.
        scratch: A folder for the file that is being downloaded, best on the storage's file system.
        cache: The inputs of earlier runs on this host, which need not be downloaded again.

    Attributes:
        stored: The run in that storage.
    """

    def __init__(
        self, storage: Directory, run: str, scratch: Path, cache: InputCache | None = None
    ) -> None:
        self.stored = StoredRun(storage, run)
        self._storage = storage
        self._cache = cache
        self._download = scratch / "download"
        self._thread = SerialExecutor("replica")
        self._present: set[str] = set()
        self._uncommitted: set[str] = set()  # downloaded for a state that was never written

    def close(self) -> None:
        """Release the thread that calls the storage."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def call(self, function: Callable[..., T], *arguments: object) -> T:
        """Run a blocking call after all earlier ones, so that a canceled copy cannot overtake it."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(STALL_TIMEOUT):
                return await loop.run_in_executor(self._thread, function, *arguments)
        except TimeoutError:
            location = self._storage.location
            raise StorageFailed(f"{location} did not respond for {STALL_TIMEOUT:g} s") from None

    async def pull(self, source: StoredRuns) -> None:
        """Replace the copy with the source's newest state. If this raises, the copy is still whole."""
        stored = self.stored
        state = await source.state(stored.name, pin="copy")
        if state is None or state == await self.call(stored.state):
            return
        self._present = await self.call(stored.content_keys)
        await self._fetch(source, filter(None, [state.submission, state.index]))
        files = await self.call(stored.read_index, state)
        await self._fetch(source, files.get(MANIFEST_FILE, ()))
        parts, manifest = await self.call(_read_outputs, stored, state)
        parts.append(state.submission)
        if not state.ended:
            document = await self.call(stored.read_part, state.submission)
            parts += _parts(parse(Submission, document, "the submission").files)
        needed = _keys(stored, parts, manifest)
        await self.call(self._storage.delete, sorted(self._uncommitted - needed))
        self._uncommitted &= needed
        await self._fetch(source, parts)
        if self._cache is not None and stored.part_key(state.submission) in self._uncommitted:
            await self.call(self._cache.trim)
        if manifest is not None:
            await self._fetch_checkpoint(source, manifest)
        self._uncommitted.clear()
        await self.call(stored.write_state, state)
        await self.call(self._storage.delete, sorted(self._present - needed))

    async def _fetch(self, source: StoredRuns, parts: Iterable[FilePart]) -> None:
        pending = iter(parts)

        async def fetch() -> None:
            for part in pending:
                if self._is_new(self.stored.part_key(part)):
                    await self._fetch_part(source, part)

        await gather_or_cancel(fetch() for _ in range(MAX_REQUESTS))

    async def _fetch_part(self, source: StoredRuns, part: FilePart) -> None:
        stored = self.stored
        is_input = part.tenure == 0
        if self._cache is None or not is_input:
            await self.call(stored.write_part, part, await source.read_part(stored.name, part))
        elif await self.call(self._cache.adopt, stored, [part]):
            await self.call(
                self._cache.add, stored, part, await source.read_part(stored.name, part)
            )

    async def _fetch_checkpoint(self, source: StoredRuns, manifest: Manifest) -> None:
        folders = manifest.folders
        path = self._download
        for name, digest in manifest.files.items():
            folder = folders[name]
            key = self.stored.checkpoint_key(f"{folder}/{name}")
            if not self._is_new(key):
                continue
            await source.download_checkpoint_file(self.stored.name, folder, name, digest.size, path)
            if await self.call(digest_of, path) != digest:
                raise BadCheckpoint(f"{folder}/{name} is damaged on {source.place}")
            await self.call(self._storage.write_file, key, path)
            await self.call(path.unlink)

    def _is_new(self, key: str) -> bool:
        """Return True if the caller must download the file ``key``, which then counts as present."""
        if key in self._present:
            return False
        self._present.add(key)
        self._uncommitted.add(key)
        return True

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
