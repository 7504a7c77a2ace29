"""Sends a driver's checkpoints to the `CopyStore` of a peer on another machine."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from paramserver.base import PeerId
from paramserver.checkpoint import (
    Directory,
    FileDigest,
    Manifest,
    RunLog,
    encode_manifest,
    open_directory,
)
from paramserver.config import RunSpec, is_tunneled
from paramserver.coordination import MemberInfo
from paramserver.errors import BlobUnavailable, NotReady, ParamserverError, RequestFailed, TryAgain
from paramserver.files import FileClient, OnProgress, Pending, RangedTransfer, Route, RoutedRequest
from paramserver.files.messages import BlobRange, split_blob
from paramserver.training.context import PeerContext
from paramserver.training.copies.messages import COPIES_STORE, CommitCopy, DeleteCopy


async def send_checkpoint(
    route: Route[Any],
    transfer: RangedTransfer,
    copy: str,
    source: Directory,
    files: Mapping[str, FileDigest],
    document: bytes,
    on_read: Callable[[int], None] = lambda size: None,
) -> str:
    """Send the files that a `CopyReceiver` lacks, wait for its commit, and return the copy's directory.

    Args:
        route: Sends a request to the receiver.
        transfer: Repeats the requests that fail.
        copy: The name of the copy.
        source: Holds the files until this function returns.
        files: The checkpoint's `Manifest.digests`.
        document: The body of `CommitCopy`.
        on_read: Receives the size of each range that is about to be sent, on another thread.
    """
    request = CommitCopy(copy, secrets.token_hex(8))

    def read(key: str, wanted: BlobRange) -> bytes:
        content = source.read(key, wanted.length, wanted.offset)
        if content is None or len(content) != wanted.length:
            raise BlobUnavailable(f"{source.location}/{key} is missing or truncated")
        on_read(wanted.length)
        return content

    async def commit(on_progress: OnProgress) -> str | Pending:
        reply = await route(RoutedRequest(request, on_progress, document))
        return reply.directory or Pending(reply.progress)

    for key, file in files.items():
        client = FileClient(route, f"{COPIES_STORE}/{copy}/{key}", transfer)
        if await client.find_missing({file.hash: file.size}):
            await client.upload(split_blob(file.hash, file.size), partial(read, key))
    return await transfer.request(commit)


@dataclass(eq=False, repr=False)
class CopySender:
    """Keeps one copy of a log that is on the driver's disk, and moves it if its peer is lost.

    Args:
        spec: The attempt's specification.
        peer: The driver's peer.
        log: The run's checkpoints.
        is_own_host: Returns True if an address may be that of the driver's machine.
    """

    spec: RunSpec
    peer: PeerContext
    log: RunLog
    is_own_host: Callable[[str], Awaitable[bool]]

    def __post_init__(self) -> None:
        self._name = f"{self.spec.name}-{self.log.owner[:8]}"
        self._holders: set[str] = set()  # the names of the peers that may have files
        self._sent: tuple[PeerId, str] | None = None  # the last holder, and the checkpoint's folder
        self._place = ""

    async def copy(self, manifest: Manifest) -> str:
        """Send a checkpoint to a peer on another machine, unless one has it; describe where it is.

        Raises:
            NotReady: No peer on another machine can store it.
        """
        members = sorted(
            self.peer.coordinator.members.current.values(),
            # A shard outlives a script's workers, so it is still there to delete the copy.
            key=lambda one: (one.name not in self._holders, "shard" not in one.roles, one.name),
        )
        members = [one for one in members if one.roles and not one.leaving]
        if any(self._sent == (one.id, manifest.folder) for one in members):
            return self._place
        reason = "no peer on another machine accepts connections"
        for member in members:
            if is_tunneled(member.host) or await self.is_own_host(member.host):
                continue
            try:
                directory = await self._send(manifest, member)
            except (ParamserverError, OSError) as error:
                reason = f"{member.name}: {error}"
                continue
            self._sent = (member.id, manifest.folder)
            self._place = f"in {directory} on {member.host}"
            return self._place
        raise NotReady(reason)

    async def _send(self, manifest: Manifest, holder: MemberInfo) -> str:
        self._holders.add(holder.name)
        timeout = self.spec.timeout
        source = Path(self.log.checkpoints.location)

        def is_transient(error: ParamserverError) -> bool:
            is_member = holder.name in self.peer.coordinator.members.current
            return is_member and isinstance(error, RequestFailed)

        async def route(request: RoutedRequest[Any]) -> Any:
            return await request.send(self.peer.blob_pool, holder.address, timeout)

        transfer = RangedTransfer(
            timeout=timeout,
            patience=self.spec.recovery_timeout,
            is_transient=is_transient,
            stalled=TryAgain,
        )
        # On a slow link, the driver may delete the checkpoint before its copy is complete.
        with tempfile.TemporaryDirectory(prefix=".copy-", dir=source.parent) as folder:
            pinned = open_directory(Path(folder))
            files = manifest.digests
            for key in files:
                await asyncio.to_thread(pinned.write_file, key, source / key)
            return await send_checkpoint(
                route, transfer, self._name, pinned, files, encode_manifest(manifest)
            )

    async def delete(self) -> None:
        """Delete the copy from the peers that can still be reached."""
        members = self.peer.coordinator.members.current
        addresses = [members[name].address for name in sorted(self._holders) if name in members]
        for address in addresses:
            with contextlib.suppress(ParamserverError):
                request = DeleteCopy(self._name)
                await self.peer.blob_pool.request(address, request, timeout=self.spec.timeout)
