"""The file service batches small blobs, splits large ones, and never delivers damaged content."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from paramserver.base.files import content_hash
from paramserver.errors import BadMessage, BlobUnavailable, TryAgain, Unsupported
from paramserver.files.client import FileClient, RoutedRequest
from paramserver.files.messages import (
    CHUNK_SIZE,
    BlobRange,
    BlobReply,
    Chunks,
    ReadBlobs,
    whole_blobs,
)
from paramserver.files.server import FileServer, FileStore
from paramserver.files.transfer import RangedTransfer
from paramserver.rpc.inprocess import LoopbackChannel
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.wire.handshake import Identity
from paramserver.rpc.wire.registry import RequestMessage, decode, encode


class Remote(FileStore):
    """A server that keeps whole blobs in memory. Its link damages the next ``flips`` replies."""

    def __init__(self) -> None:
        self.blobs: dict[str, bytes] = {}
        self.requests: list[RequestMessage[BlobReply]] = []
        self.flips = 0
        server = FileServer()
        server.stores["memory"] = self
        self._channel = LoopbackChannel(
            Identity("cluster", "peer", 1, "peer"),
            lambda request: server.handlers[type(request.message)](request),
            ReceiveBudget(1 << 30),
        )

    async def read_blobs(self, path: str, ranges: Sequence[BlobRange]) -> bytes:
        return b"".join(self.blobs[digest][at : at + size] for digest, at, size in ranges)

    async def write_blobs(self, path: str, chunks: Chunks) -> None:
        self.blobs.update({blob.digest: bytes(content) for blob, content in chunks})

    async def find_missing(self, path: str, blobs: Sequence[BlobRange]) -> list[str]:
        return [blob.digest for blob in blobs if blob.digest not in self.blobs]

    def client(self, scope: str = "memory") -> FileClient:
        transfer = RangedTransfer(
            timeout=30,
            patience=30,
            is_transient=lambda error: isinstance(error, BadMessage),
            stalled=TryAgain,
        )
        return FileClient(self._route, scope, transfer)

    async def _route(self, request: RoutedRequest[BlobReply]) -> BlobReply:
        message = request.message
        body = [request.body] if request.body else ()
        into = [request.into] if request.into else None
        assert decode(*encode(message)) == message
        self.requests.append(message)
        reply = await self._channel.request(message, body, timeout=30, into=into)
        if into and self.flips:
            self.flips -= 1
            into[0][0] ^= 1
        return reply


async def test_many_small_blobs_take_few_requests(rng: np.random.Generator) -> None:
    remote = Remote()
    client = remote.client()
    blobs = {content_hash(one): one for one in (rng.bytes(100) for _ in range(1000))}
    sizes = dict.fromkeys(blobs, 100)
    remote.blobs.update(list(blobs.items())[:600])
    missing = await client.find_missing(sizes)
    assert len(missing) == 400
    await client.upload(whole_blobs(missing), lambda blob: blobs[blob.digest])
    fetched: set[bytes] = set()
    await client.fetch(sizes, lambda content: fetched.add(bytes(content)))
    assert fetched == {*blobs.values()}
    assert len(remote.requests) == 2 + 1 + 2


async def test_damage_is_repaired_or_reported(rng: np.random.Generator) -> None:
    remote = Remote()
    client = remote.client()
    content = rng.bytes(2 * CHUNK_SIZE + 5)
    digest = content_hash(content)
    remote.blobs[digest] = content
    remote.flips = 2
    kept: list[memoryview] = []
    await client.fetch({digest: len(content)}, kept.append)
    for damaged in (content[::-1], content[:-1]):
        remote.blobs[digest] = damaged
        with pytest.raises(BlobUnavailable):
            await client.fetch({digest: len(content)}, kept.append)
    assert [*map(bytes, kept)] == [content]


async def test_only_an_urgent_read_takes_the_control_connection() -> None:
    remote = Remote()
    tail = BlobRange(content_hash(b"log"), 1, 2)
    remote.blobs[tail.digest] = b"log"
    for is_urgent in (False, True):
        assert bytes(await remote.client().read(tail, is_urgent=is_urgent)) == b"og"
        assert remote.requests[-1].control == is_urgent


async def test_a_scope_names_a_store_and_cannot_leave_it() -> None:
    with pytest.raises(Unsupported, match="other/run"):
        await Remote().client("other/run").find_missing({content_hash(b"x"): 1})
    for scope in ("memory/..", "memory//etc", "/memory"):
        with pytest.raises(BadMessage):
            decode(*encode(ReadBlobs(scope, [])))
