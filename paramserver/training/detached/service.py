"""Answers clients' requests about the detached runs in a storage."""

from __future__ import annotations

import time
from collections.abc import Callable

from paramserver.checkpoint import Directory, StorageCalls
from paramserver.errors import (
    BlobUnavailable,
    LockLost,
    NotReady,
    TryAgain,
    UserError,
)
from paramserver.rpc import Request, Response, collect_handlers, handles
from paramserver.training.detached.input_cache import InputCache
from paramserver.training.detached.messages import (
    AdoptInputs,
    DeleteStoredRun,
    PutInput,
    ReadCheckpointFile,
    ReadPart,
    ReadStates,
    ReadTail,
    StopStoredRun,
    StoredStates,
    SubmitRun,
)
from paramserver.training.detached.stored import (
    RunState,
    StoredRun,
    recent_states,
    verify,
)


class StoredRunService:
    """Serves the requests in `paramserver.training.detached.messages`. It starts no driver.

    Args:
        storage: Holds the runs.
        patience: The seconds after which a call to the storage fails.
        on_change: Called after a run was submitted, asked to stop, or deleted.
        is_live: Returns True if a run of this name is training, even if the storage has no state of it.
        cache: The inputs of earlier runs, if this machine keeps them.

    Attributes:
        handlers: The handlers, which the owner adds to its server.
    """

    def __init__(
        self,
        storage: Directory,
        patience: float,
        on_change: Callable[[], None],
        is_live: Callable[[str], bool] = lambda _: False,
        cache: InputCache | None = None,
    ) -> None:
        self._storage = storage
        self._calls = StorageCalls(storage, patience)
        self._on_change = on_change
        self._cache = cache
        self._is_live = is_live
        self.handlers = collect_handlers(self)

    def close(self) -> None:
        """Release the threads that call the storage."""
        self._calls.close()

    def _stored(self, run: str) -> StoredRun:
        return StoredRun(self._storage, run)

    @handles(PutInput)
    async def _put_input(self, request: Request[PutInput]) -> Response:
        run = self._stored(request.message.run)
        part = request.message.part._replace(tenure=0)
        content = bytes(request.body)
        await self._calls.run(verify, part, content, run.name)
        if self._cache is None:
            await self._calls.run(run.write_part, part, content)
        else:
            await self._calls.run(self._cache.add, run, part, content)
        return _states()

    @handles(AdoptInputs)
    async def _adopt_inputs(self, request: Request[AdoptInputs]) -> Response:
        run = self._stored(request.message.run)
        missing = [part._replace(tenure=0) for part in request.message.parts]
        if self._cache is not None:
            missing = await self._calls.run(self._cache.adopt, run, missing)
        return Response(StoredStates(missing=missing))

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
                f"the data of run {run.name} is missing from {self._storage.location}: check that "
                "all shards share that storage, and submit the run again"
            )
        try:
            state = await call(run.submit, message.submission, time.time())
        except LockLost as error:  # probably to an earlier copy of this request
            raise NotReady(str(error)) from None
        self._on_change()
        if self._cache is not None:
            await call(self._cache.trim)
        return _states(state)

    @handles(ReadStates)
    async def _read_states(self, request: Request[ReadStates]) -> Response:
        if request.message.run is None:
            return _states(*await self._calls.run(recent_states, self._storage))
        return _states(await self._calls.run(self._stored(request.message.run).state))

    @handles(ReadPart)
    async def _read_part(self, request: Request[ReadPart]) -> Response:
        run = self._stored(request.message.run)
        part = request.message.part
        return Response(StoredStates(), [await self._calls.run(run.read_part, part)])

    @handles(ReadTail)
    async def _read_tail(self, request: Request[ReadTail]) -> Response:
        message = request.message
        content = await self._calls.run(self._stored(message.run).read_part, message.part)
        return Response(StoredStates(), [content[message.offset :]])

    @handles(ReadCheckpointFile)
    async def _read_checkpoint_file(self, request: Request[ReadCheckpointFile]) -> Response:
        message = request.message
        directory = self._stored(message.run).checkpoints.directory
        key = f"{message.folder}/{message.name}"
        content = await self._calls.run(directory.read, key, message.size, message.offset)
        if content is None or len(content) != message.size:
            raise BlobUnavailable(f"{directory.location}/{key} is missing or damaged")
        return Response(StoredStates(), [content])

    @handles(StopStoredRun)
    async def _stop(self, request: Request[StopStoredRun]) -> Response:
        run = self._stored(request.message.run)
        state = await self._calls.run(run.state)
        if state is not None and not state.ended:
            await self._calls.run(run.request_stop)
            self._on_change()
        return _states(state)

    @handles(DeleteStoredRun)
    async def _delete(self, request: Request[DeleteStoredRun]) -> Response:
        name = request.message.run
        is_live = self._is_live(name)
        if is_live and await self._calls.run(self._stored(name).state) is None:  # a script's run
            raise UserError(f"run {name} has not ended: `paramserver runs stop` ends it")
        try:
            await self._calls.run(self._stored(request.message.run).delete)
        except LockLost as error:
            raise NotReady(str(error)) from None
        self._on_change()
        return _states()


def _states(*states: RunState | None) -> Response:
    return Response(StoredStates([one.model_dump_json() for one in states if one is not None]))
