"""Answers clients' requests about the detached runs in a storage."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from paramserver.checkpoint import Directory, StorageCalls
from paramserver.errors import (
    BadMessage,
    BlobUnavailable,
    LockLost,
    NotReady,
    TryAgain,
    UserError,
)
from paramserver.files import CachedBlobs, FileServer, FileStore
from paramserver.files.messages import BlobRange, Chunks
from paramserver.remote.detached.messages import (
    RUNS_STORE,
    DeleteStoredRun,
    FilePart,
    ReadStates,
    StopStoredRun,
    StoredStates,
    SubmitRun,
)
from paramserver.remote.detached.stored import (
    RunState,
    StoredRun,
    recent_states,
    verify,
)
from paramserver.rpc import Handler, Request, Response, collect_handlers, handles


@dataclass(eq=False, repr=False)
class StoredRunService(FileStore):
    """Serves the requests in `paramserver.remote.detached.messages`. It starts no driver.

    Args:
        storage: Holds the runs.
        patience: The seconds after which a call to the storage fails.
        on_change: Called after a run was submitted, asked to stop, or deleted.
        is_live: Returns True if a run of this name is training, even if the storage has no state of it.
        cache: The inputs of earlier runs, if this machine keeps them.
    """

    storage: Directory
    patience: float
    on_change: Callable[[], None]
    is_live: Callable[[str], bool] = lambda _: False
    cache: CachedBlobs | None = None

    def __post_init__(self) -> None:
        self._calls = StorageCalls(self.storage, self.patience)

    def serve(self, files: FileServer) -> dict[type, Handler]:
        """Add the `RUNS_STORE` to a file service, and return the handlers of the other requests."""
        files.stores[RUNS_STORE] = self
        return collect_handlers(self)

    def close(self) -> None:
        """Release the threads that call the storage."""
        self._calls.close()

    def _stored(self, run: str) -> StoredRun:
        return StoredRun(self.storage, run)

    def _part(self, path: str, blob: BlobRange) -> tuple[StoredRun, FilePart]:
        """Return the run and the part that a blob at the path ``RUN/TENURE`` is."""
        found = re.fullmatch(r"([^/]+)/([0-9]{1,10})", path)
        if found is None:
            raise BadMessage(f"{path!r:.100} names no tenure of a run")
        return self._stored(found[1]), FilePart(int(found[2]), blob.digest, blob.length)

    async def read_blobs(self, path: str, ranges: Sequence[BlobRange]) -> bytes:
        """Read ranges of parts, or of a checkpoint's file."""

        def read(wanted: BlobRange) -> bytes:
            name, _, file = path.partition("/")
            if "/" in file:
                key = self._stored(name).checkpoint_key(file)
            else:
                run, part = self._part(path, wanted)
                key = run.part_key(part)
            content = self.storage.read(key, wanted.length, wanted.offset)
            if content is None or len(content) != wanted.length:
                raise BlobUnavailable(f"{self.storage.location}/{key} is missing or damaged")
            return content

        return await self._calls.run(b"".join, map(read, ranges))

    async def write_blobs(self, path: str, chunks: Chunks) -> None:
        """Verify and store whole parts."""
        for blob, content in chunks:
            run, part = self._part(path, blob)
            await self._calls.run(verify, part, content, run.name)
            await self._calls.run(store_part, run, part, bytes(content), self.cache)

    async def find_missing(self, path: str, blobs: Sequence[BlobRange]) -> list[str]:
        """Return the parts of which neither the storage nor the cache has an intact copy."""
        return [
            blob.digest
            for blob in blobs
            if await self._calls.run(find_part, *self._part(path, blob), self.cache) is None
        ]

    @handles(SubmitRun)
    async def _submit(self, request: Request[SubmitRun]) -> Response:
        message = request.message
        run = self._stored(message.run)
        call = self._calls.run
        if not await call(run.has_inputs, message.submission):
            state = await call(run.state)
            if state is not None and state.submission == message.submission:
                return _states(state)  # a repeated request, for a run that has ended meanwhile
            raise TryAgain(
                f"the data of run {run.name} is missing from {self.storage.location}: check that "
                "all shards share that storage, and submit the run again"
            )
        try:
            state = await call(run.submit, message.submission, time.time())
        except LockLost as error:  # probably to an earlier copy of this request
            raise NotReady(str(error)) from None
        self.on_change()
        if self.cache is not None:
            await call(self.cache.trim)
        return _states(state)

    @handles(ReadStates)
    async def _read_states(self, request: Request[ReadStates]) -> Response:
        if request.message.run is None:
            return _states(*await self._calls.run(recent_states, self.storage))
        return _states(await self._calls.run(self._stored(request.message.run).state))

    @handles(StopStoredRun)
    async def _stop(self, request: Request[StopStoredRun]) -> Response:
        run = self._stored(request.message.run)
        state = await self._calls.run(run.state)
        if state is not None and not state.ended:
            await self._calls.run(run.request_stop)
            self.on_change()
        return _states(state)

    @handles(DeleteStoredRun)
    async def _delete(self, request: Request[DeleteStoredRun]) -> Response:
        name = request.message.run
        is_live = self.is_live(name)
        if is_live and await self._calls.run(self._stored(name).state) is None:  # a script's run
            raise UserError(f"run {name} has not ended: `paramserver runs stop` ends it")
        try:
            await self._calls.run(self._stored(request.message.run).delete)
        except LockLost as error:
            raise NotReady(str(error)) from None
        self.on_change()
        return _states()


def find_part(run: StoredRun, part: FilePart, cache: CachedBlobs | None) -> bytes | None:
    """Return a part if it is stored intact, or is an input that the run can adopt from ``cache``."""
    with contextlib.suppress(BlobUnavailable):
        return run.read_part(part)
    if cache is not None and not part.tenure:
        with contextlib.suppress(OSError, BlobUnavailable):
            cache.reuse({part.digest: part.size})
            content = cache.read(part.digest)
            run.link_part(part, Path(cache.path(part.digest)))
            return content
    return None


def store_part(run: StoredRun, part: FilePart, content: bytes, cache: CachedBlobs | None) -> None:
    """Store a verified part, and keep it in ``cache`` too if it is an input."""
    if cache is not None and not part.tenure:
        with contextlib.suppress(OSError):  # the storage may be on a disk with more room
            cache.add(content)
            if find_part(run, part, cache) is not None:
                return
    run.write_part(part, content)


def _states(*states: RunState | None) -> Response:
    return Response(StoredStates([one.model_dump_json() for one in states if one is not None]))
