"""Answers the requests of the file service from a peer's stores."""

from __future__ import annotations

from collections.abc import Sequence

from xxhash import xxh3_64_intdigest

from paramserver.errors import BlobUnavailable, Unsupported
from paramserver.files.messages import (
    BlobRange,
    BlobReply,
    Chunks,
    FindMissingBlobs,
    ReadBlobs,
    WriteBlobs,
    body_size,
    split_body,
)
from paramserver.files.transfer import Pending
from paramserver.rpc import Request, Response, collect_handlers, handles


class FileStore:
    """Blobs that a `FileServer` offers. A subclass overrides the methods that it supports.

    Each method gets the ``path`` that follows the store's name in the request's scope. It must return
    within the timeout of a request, and may be called again with the same arguments.
    """

    async def read_blobs(self, path: str, ranges: Sequence[BlobRange]) -> bytes | Pending:
        """Return the concatenation of ``ranges``, or raise `BlobUnavailable`."""
        raise Unsupported("these files cannot be read")

    async def write_blobs(self, path: str, chunks: Chunks) -> None:
        """Store ranges of blobs. Only the store knows when a blob is whole, so it must verify them."""
        raise Unsupported("these files cannot be written")

    async def find_missing(self, path: str, blobs: Sequence[BlobRange]) -> list[str]:
        """Return the digests of those whole ``blobs`` that a client must write."""
        return [blob.digest for blob in blobs]


class FileServer:
    """Passes each request to the store that its scope names.

    Attributes:
        stores: The stores by name. A component adds its own.
        handlers: The handlers, which the owner adds to its server.
    """

    def __init__(self) -> None:
        self.stores: dict[str, FileStore] = {}
        self.handlers = collect_handlers(self)

    def _resolve(self, scope: str) -> tuple[FileStore, str]:
        name, _, path = scope.partition("/")
        if name not in self.stores:
            raise Unsupported(f"this peer does not serve the files of {scope}")
        return self.stores[name], path

    @handles(ReadBlobs)
    async def _read(self, request: Request[ReadBlobs]) -> Response:
        message = request.message
        store, path = self._resolve(message.scope)
        size = body_size(message.ranges)
        body = await store.read_blobs(path, message.ranges)
        if isinstance(body, Pending):
            return Response(BlobReply(pending=body.progress))
        if len(body) != size:
            raise BlobUnavailable(f"a file of {message.scope} is missing or truncated")
        return Response(BlobReply(xxh3_64_intdigest(body)), [body] if body else ())

    @handles(WriteBlobs)
    async def _write(self, request: Request[WriteBlobs]) -> Response:
        message = request.message
        store, path = self._resolve(message.scope)
        body = memoryview(bytes(request.body))  # a store's thread may outlive the request's buffer
        await store.write_blobs(path, split_body(message.ranges, body, message.checksum))
        return Response(BlobReply())

    @handles(FindMissingBlobs)
    async def _find_missing(self, request: Request[FindMissingBlobs]) -> Response:
        store, path = self._resolve(request.message.scope)
        return Response(BlobReply(missing=await store.find_missing(path, request.message.ranges)))
