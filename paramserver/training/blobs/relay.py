"""Passes chunks from a driver to workers that cannot connect to it.

A driver or a worker needs only outgoing connections: by default both listen on loopback, and they may
be behind a NAT. The only peer that both are sure to reach is the peer that hosts the run's scheduler,
so the relay runs there. The relay's state is not replicated: after a failover, the workers ask the new
primary.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from paramserver.base import Notifier
from paramserver.cluster import MapView
from paramserver.errors import BadMessage, BlobUnavailable, NotReady, UnknownTable
from paramserver.rpc import Request, Response, collect_handlers, handles
from paramserver.training.blobs.messages import (
    MAX_PENDING_CHUNKS,
    AwaitWantedChunks,
    BlobRange,
    ChunkPending,
    ChunkReply,
    FetchChunk,
    UploadChunk,
    UploadChunkReply,
    WantedChunks,
)

MAX_CACHED_CHUNKS = 64
"""The number of recent chunks that the relay keeps.

Workers need the same data at about the same time, so the driver usually uploads it only once.
"""


@dataclass(slots=True)
class _Delivery:
    """The driver's reply to a request for a chunk. ``upload`` is None until that reply arrives."""

    upload: UploadChunk | None = None
    body: bytes = b""


@dataclass(slots=True)
class _RelayedRun:
    """The relay's state for one run: the chunks that workers want, and the driver's progress."""

    wanted: dict[BlobRange, _Delivery] = field(default_factory=dict)
    cached: dict[BlobRange, _Delivery] = field(default_factory=dict)
    progress: int = 0


class BlobRelay:
    """Holds workers' requests for chunks until the run's driver has uploaded them.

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

    @handles(FetchChunk)
    async def _fetch(self, request: Request[FetchChunk]) -> Response:
        run = self._run(request.message.run, request.attempt)
        chunk = request.message.chunk
        delivery = run.cached.get(chunk) or run.wanted.get(chunk) or _Delivery()
        if delivery.upload is None and chunk not in run.wanted:
            if len(run.wanted) >= MAX_PENDING_CHUNKS:
                raise NotReady(f"{MAX_PENDING_CHUNKS} chunks are already waiting for the driver")
            run.wanted[chunk] = delivery
            self._changes.notify()
        await self._changes.until(lambda: delivery.upload is not None, self._wait)
        if delivery.upload is None:
            return Response(ChunkPending(run.progress))
        if delivery.upload.error is not None:
            raise BlobUnavailable(delivery.upload.error)
        return Response(ChunkReply(delivery.upload.size), [delivery.body] if delivery.body else ())

    @handles(AwaitWantedChunks)
    async def _await_wanted(self, request: Request[AwaitWantedChunks]) -> Response:
        run = self._run(request.message.run, request.attempt)
        known = {*request.message.uploading}
        run.progress = request.message.progress
        await self._changes.until(lambda: not known.issuperset(run.wanted), self._wait)
        return Response(WantedChunks([chunk for chunk in run.wanted if chunk not in known]))

    @handles(UploadChunk)
    def _upload(self, request: Request[UploadChunk]) -> Response:
        upload = request.message
        run = self._run(request.message.run, request.attempt)
        expected = upload.chunk.length if upload.error is None else 0
        if len(request.body) != expected:
            raise BadMessage(f"a chunk of {expected} bytes has a body of {len(request.body)}")
        if (delivery := run.wanted.pop(upload.chunk, None)) is not None:
            delivery.upload = upload
            delivery.body = bytes(request.body)
            if upload.error is None:
                run.cached[upload.chunk] = delivery
            if len(run.cached) > MAX_CACHED_CHUNKS:
                del run.cached[next(iter(run.cached))]
            self._changes.notify()
        return Response(UploadChunkReply())
