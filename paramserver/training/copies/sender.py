"""Sends a driver's checkpoints to the `CopyStore` of a peer on another machine."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

from paramserver.base import PeerId
from paramserver.checkpoint import Manifest, RunLog, encode_manifest
from paramserver.cluster import MemberInfo
from paramserver.config import RunSpec, is_tunneled
from paramserver.errors import NotReady, ParamserverError, RequestFailed, TryAgain
from paramserver.training.context import PeerContext
from paramserver.training.copies.messages import CommitCopy, DeleteCopy, WriteCopy
from paramserver.training.driver.best_model import link
from paramserver.training.transfer import OnProgress, Pending, RangedTransfer

RANGE_BYTES = 1 << 20


class CopySender:
    """Keeps one copy of a log that is on the driver's disk, and moves it if its peer is lost.

    Args:
        spec: The attempt's specification.
        peer: The driver's peer.
        log: The run's checkpoints.
        is_own_host: Returns True if an address may be that of the driver's machine.
    """

    def __init__(
        self,
        spec: RunSpec,
        peer: PeerContext,
        log: RunLog,
        is_own_host: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._spec = spec
        self._peer = peer
        self._log = log
        self._is_own_host = is_own_host
        self._name = f"{spec.name}-{log.owner[:8]}"
        self._number = 0
        self._holders: set[str] = set()  # the names of the peers that may have files
        self._sent: tuple[PeerId, str] | None = None  # the last holder, and the checkpoint's folder
        self._place = ""

    async def copy(self, manifest: Manifest) -> str:
        """Send a checkpoint to a peer on another machine, unless one has it; describe where it is.

        Raises:
            NotReady: No peer on another machine can store it.
        """
        members = sorted(
            self._peer.coordinator.members.current.values(),
            # A shard outlives a script's workers, so it is still there to delete the copy.
            key=lambda one: (one.name not in self._holders, "shard" not in one.roles, one.name),
        )
        members = [one for one in members if one.roles and not one.leaving]
        if any(self._sent == (one.id, manifest.folder) for one in members):
            return self._place
        reason = "no peer on another machine accepts connections"
        for member in members:
            if is_tunneled(member.host) or await self._is_own_host(member.host):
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
        self._number += 1
        self._holders.add(holder.name)
        pool = self._peer.blob_pool
        timeout = self._spec.timeout
        source = Path(self._log.checkpoints.location)

        def is_transient(error: ParamserverError) -> bool:
            is_member = holder.name in self._peer.coordinator.members.current
            return is_member and isinstance(error, RequestFailed)

        async def write(request: WriteCopy, on_progress: OnProgress) -> None:
            body = await asyncio.to_thread(_read, Path(pinned, request.name), request.offset)
            await pool.request(
                holder.address, request, [body], timeout=timeout, on_progress=on_progress
            )

        async def commit(_: OnProgress) -> str | Pending:
            request = CommitCopy(self._name, self._number)
            body = [encode_manifest(manifest)]
            reply = await pool.request(holder.address, request, body, timeout=timeout)
            return reply.directory or Pending(0)

        transfer = RangedTransfer(
            timeout=timeout,
            patience=self._spec.recovery_timeout,
            is_transient=is_transient,
            stalled=TryAgain,
        )
        writes = (
            WriteCopy(self._name, self._number, name, offset)
            for name, file in manifest.files.items()
            for offset in range(0, max(file.size, 1), RANGE_BYTES)
        )
        # On a slow link, the driver may delete the checkpoint before its copy is complete.
        with tempfile.TemporaryDirectory(prefix=".copy-", dir=source.parent) as pinned:
            for name, folder in manifest.folders.items():
                await asyncio.to_thread(link, source / folder / name, Path(pinned, name))
            await transfer.move(writes, write)
        return await transfer.request(commit)

    async def delete(self) -> None:
        """Delete the copy from the peers that can still be reached."""
        members = self._peer.coordinator.members.current
        addresses = [members[name].address for name in sorted(self._holders) if name in members]
        for address in addresses:
            with contextlib.suppress(ParamserverError):
                request = DeleteCopy(self._name)
                await self._peer.blob_pool.request(address, request, timeout=self._spec.timeout)


def _read(path: Path, offset: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(RANGE_BYTES)
