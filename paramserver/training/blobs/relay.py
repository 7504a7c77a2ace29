"""Passes chunks from a driver to workers that cannot connect to it.

A driver or a worker needs only outgoing connections: by default both listen on loopback, and they may
be behind a NAT. The only peer that both are sure to reach is the peer that hosts the run's scheduler,
so the relay runs there. The relay's state is not replicated: after a failover, the workers ask the new
primary.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from paramserver.base import Notifier
from paramserver.cluster import MapView
from paramserver.errors import BadMessage, BlobUnavailable, NotReady, UnknownTable
from paramserver.files import FileStore, Pending
from paramserver.files.messages import BlobRange, BlobReply, Chunks
from paramserver.rpc import Request, Response, collect_handlers, handles
from paramserver.training.blobs.messages import (
    MAX_PENDING_CHUNKS,
    AwaitWantedChunks,
    RefuseChunk,
    WantedChunks,
    only_chunk,
)

MAX_CACHED_CHUNKS = 64
"""The number of recent chunks that the relay keeps.

Workers need the same data at about the same time, so the driver usually uploads it only once.
"""


@dataclass(slots=True)
class _Delivery:
    """The content of a chunk, or the driver's reason for refusing it; None until either arrives."""

    result: bytes | str | None = None


@dataclass(slots=True)
class _RelayedRun:
    """The relay's state for one run: the chunks that workers want, and the driver's progress."""

    wanted: dict[BlobRange, _Delivery] = field(default_factory=dict)
    cached: dict[BlobRange, _Delivery] = field(default_factory=dict)
    progress: int = 0


class BlobRelay(FileStore):
    """Holds workers' requests for chunks until the run's driver has uploaded them.

    The path of a scope is ``RUN/ATTEMPT``.

    Args:
        view: The cluster map; only its runs are served.
        wait: Seconds for which a long poll is held.
    """

    def __init__(self, view: MapView, *, wait: float) -> None:
        self._view = view
        self._wait = wait
        self._runs: dict[tuple[str, int], _RelayedRun] = {}
        self._changes = Notifier()
        self.handlers = collect_handlers(self)
        view.changes.subscribe(self._forget_ended_runs)

    def _forget_ended_runs(self) -> None:
        self._runs = {key: run for key, run in self._runs.items() if self._view.map.has_run(*key)}

    def _run(self, name: str, attempt: int) -> _RelayedRun:
        if not self._view.map.has_run(name, attempt):
            raise UnknownTable(f"the cluster has no attempt {attempt} of run {name!r} now")
        return self._runs.setdefault((name, attempt), _RelayedRun())

    def _run_at(self, path: str) -> _RelayedRun:
        name, _, attempt = path.partition("/")
        if not attempt.isdecimal():
            raise BadMessage(f"{path} does not name an attempt of a run")
        return self._run(name, int(attempt))

    async def read_blobs(self, path: str, ranges: Sequence[BlobRange]) -> bytes | Pending:
        """Return a chunk for a worker, once the driver has uploaded it."""
        run = self._run_at(path)
        chunk = only_chunk(ranges)
        delivery = run.cached.get(chunk) or run.wanted.get(chunk) or _Delivery()
        if delivery.result is None and chunk not in run.wanted:
            if len(run.wanted) >= MAX_PENDING_CHUNKS:
                raise NotReady(f"{MAX_PENDING_CHUNKS} chunks are already waiting for the driver")
            run.wanted[chunk] = delivery
            self._changes.notify()
        await self._changes.until(lambda: delivery.result is not None, self._wait)
        if delivery.result is None:
            return Pending(run.progress)
        if isinstance(delivery.result, str):
            raise BlobUnavailable(delivery.result)
        return delivery.result

    @handles(AwaitWantedChunks)
    async def _await_wanted(self, request: Request[AwaitWantedChunks]) -> Response:
        run = self._run(request.message.run, request.attempt)
        known = {*request.message.uploading}
        run.progress = request.message.progress
        await self._changes.until(lambda: not known.issuperset(run.wanted), self._wait)
        return Response(WantedChunks([chunk for chunk in run.wanted if chunk not in known]))

    async def write_blobs(self, path: str, chunks: Chunks) -> None:
        """Pass the driver's chunks to the workers that want them, which verify the whole blob."""
        run = self._run_at(path)
        for chunk, content in chunks:
            if chunk in run.wanted:
                run.cached[chunk] = run.wanted.pop(chunk)
                run.cached[chunk].result = bytes(content)
            if len(run.cached) > MAX_CACHED_CHUNKS:
                del run.cached[next(iter(run.cached))]
        self._changes.notify()

    @handles(RefuseChunk)
    def _refuse(self, request: Request[RefuseChunk]) -> Response:
        message = request.message
        run = self._run(message.run, request.attempt)
        if message.chunk in run.wanted:
            run.wanted.pop(message.chunk).result = message.reason
            self._changes.notify()
        return Response(BlobReply())
