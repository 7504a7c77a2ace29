"""A worker's requests for a project's files."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Mapping
from typing import Protocol, TypeVar

from nodes.frameworks.project.manifest import FileChanges, FileVersion, ProjectManifest, blob_sizes
from nodes.frameworks.project.messages import (
    FileList,
    ListProject,
    ListShared,
    MainWorkerTerm,
    PutBatch,
    ReturnFiles,
)
from nodes.frameworks.project.store import BlobStore
from paramserver.base import content_hash
from paramserver.errors import BadMessage
from paramserver.rpc import RequestMessage
from paramserver.training import split_batch, transfer_in_batches
from paramserver.training.blobs.messages import Blob, FetchBatch

A = TypeVar("A")


class SendRequest(Protocol):
    """Sends a request to the driver until that replies; see `DriverLink.request`."""

    async def __call__(
        self, message: RequestMessage[A], body: bytes = b"", into: memoryview | None = None
    ) -> A:
        """Return the reply, whose body is written to ``into``."""


class ProjectClient:
    """The client of `ProjectService`. Its methods raise the errors of ``request``."""

    def __init__(self, request: SendRequest) -> None:
        self._request = request

    async def fetch_manifest(self, digest: str) -> ProjectManifest:
        """Return the manifest with the hash ``digest``, or raise `BadMessage`.

        The digest comes from the worker's command line. So the worker's launcher decides what it
        executes, and a peer that impersonates the driver cannot.
        """
        text = await self.read_list(await self._list(ListProject()))
        if content_hash(text) != digest:
            raise BadMessage("the driver offers other code than this worker was started for")
        return await asyncio.to_thread(ProjectManifest.decode, text)

    async def begin_term(self, term: MainWorkerTerm) -> FileChanges:
        """Announce this worker as the main one, and return the files that its predecessors wrote.

        From then on, the driver refuses files from those workers. The method raises `Fenced` if there
        already is a newer main worker.
        """
        reply = await self._list(ListProject(term, socket.gethostname()))
        return await asyncio.to_thread(FileChanges.decode, await self.read_list(reply))

    async def list_shared(self, *, at_barrier: bool) -> FileList:
        """Return the driver's reply to `ListShared`."""
        return await self._list(ListShared(at_barrier))

    async def _list(self, message: RequestMessage[FileList]) -> FileList:
        reply = await self._request(message)
        while reply.pending:
            reply = await self._request(message)
        return reply

    async def read_list(self, reply: FileList) -> bytes:
        """Download the list to which ``reply`` refers."""
        blobs: dict[str, memoryview] = {}
        sizes = blob_sizes([FileVersion(reply.size, reply.blobs)])
        await self.download(sizes, lambda content: blobs.update({content_hash(content): content}))
        return b"".join(blobs[digest] for digest in reply.blobs)

    async def download(
        self, sizes: Mapping[str, int], keep: Callable[[memoryview], object]
    ) -> None:
        """Download and verify blobs, and call ``keep`` with each one's content on another thread.

        ``sizes`` has the size in bytes of each wanted blob, by digest.
        """

        def unpack(batch: list[Blob], body: memoryview) -> None:
            for content in split_batch(batch, body):
                keep(content)

        async def fetch(batch: list[Blob]) -> None:
            body = memoryview(bytearray(sum(blob.size for blob in batch)))
            await self._request(FetchBatch(batch), into=body)
            await asyncio.to_thread(unpack, batch, body)

        await transfer_in_batches(sizes, fetch)

    async def upload(self, message: ReturnFiles, changes: FileChanges, store: BlobStore) -> None:
        """Send ``changes`` with the blobs that the driver lacks, and wait until it has applied them."""

        async def put(batch: list[Blob]) -> None:
            body = await asyncio.to_thread(b"".join, (store.read(blob.digest) for blob in batch))
            await self._request(PutBatch(message.term, batch), body)

        sizes = blob_sizes(changes.files.values())
        text = changes.encode()
        while True:
            reply = await self._request(message, text)
            if not reply.pending and not reply.missing:
                break
            await transfer_in_batches({digest: sizes[digest] for digest in reply.missing}, put)

    async def send_heartbeat(self, term: MainWorkerTerm) -> None:
        """Tell the driver that more files are coming."""
        await self._request(PutBatch(term, []))
