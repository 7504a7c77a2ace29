"""A worker's requests for a project's files."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Mapping
from typing import Protocol

from nodes.frameworks.project.manifest import FileChanges, FileVersion, ProjectManifest, blob_sizes
from nodes.frameworks.project.messages import (
    CUT_OFF,
    PROJECT_STORE,
    FileList,
    ListProject,
    ListShared,
    MainWorkerTerm,
    ReturnFiles,
)
from nodes.frameworks.project.store import BlobStore
from paramserver.base import content_hash
from paramserver.errors import BadMessage
from paramserver.files import FileClient
from paramserver.files.messages import whole_blobs, write_request
from paramserver.rpc import RequestMessage


class DriverChannel(Protocol):
    """A worker's connection to its driver; see `DriverConnection`."""

    async def request[A](self, message: RequestMessage[A], body: bytes = b"") -> A:
        """Send a request until the driver replies, and return the reply."""

    def files(self, scope: str) -> FileClient:
        """Return a client of the driver's file service."""


class ProjectClient:
    """The client of `ProjectService`. Its methods raise the errors of ``driver``."""

    def __init__(self, driver: DriverChannel) -> None:
        self._driver = driver

    async def fetch_manifest(self, digest: str) -> ProjectManifest:
        """Return the manifest whose ``pinned_hash`` is ``digest``, or raise `BadMessage`.

        The digest comes from the worker's command line. So the worker's launcher decides what it
        executes, and a peer that impersonates the driver cannot.
        """
        text = await self.read_list(await self._list(ListProject()))
        manifest = await asyncio.to_thread(ProjectManifest.decode, text)
        if await asyncio.to_thread(manifest.pinned_hash) != digest:
            raise BadMessage("the driver offers other code than this worker was started for")
        return manifest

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
        reply = await self._driver.request(message)
        while reply.pending:
            reply = await self._driver.request(message)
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
        await self._driver.files(PROJECT_STORE).fetch(sizes, keep)

    async def upload(self, message: ReturnFiles, changes: FileChanges, store: BlobStore) -> None:
        """Send ``changes`` with the blobs that the driver lacks, and wait until it has applied them."""
        files = self._driver.files(f"{PROJECT_STORE}/{message.term.key}")
        sizes = blob_sizes(changes.files.values())
        text = changes.encode()
        while True:
            reply = await self._driver.request(message, text)
            if not reply.pending and not reply.missing:
                break
            missing = whole_blobs({digest: sizes[digest] for digest in reply.missing})
            await files.upload(missing, lambda blob: store.read(blob.digest))

    async def report_cut_off(self, worker: str, paths: list[str]) -> None:
        """Tell the driver which files a main worker was saving when it failed."""
        message = ReturnFiles(MainWorkerTerm(worker, 0, 0), CUT_OFF, "exited")
        await self._driver.request(message, FileChanges(files={}, unfinished=paths).encode())

    async def send_heartbeat(self, term: MainWorkerTerm) -> None:
        """Tell the driver that more files are coming."""
        await self._driver.request(write_request(f"{PROJECT_STORE}/{term.key}", [], b""))
