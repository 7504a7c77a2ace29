"""Submits, lists, stops, downloads and deletes stored runs through any server that has the storage."""

from __future__ import annotations

import asyncio
import contextlib
import io
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO

from paramserver.base import content_hash, echo, gather_or_cancel, new_identity, open_atomic
from paramserver.cluster import Coordinator, MemberInfo, connect_observer
from paramserver.config import ClusterConfig, ClusterSecret
from paramserver.errors import (
    AuthenticationFailed,
    BlobUnavailable,
    NotReady,
    ParamserverError,
    RequestFailed,
    Unavailable,
    Unsupported,
    UserError,
    VersionMismatch,
)
from paramserver.rpc import ConnectionPool, Identity, RequestMessage, TcpNetwork
from paramserver.training.detached.messages import (
    MAX_ADOPTED_PARTS,
    MAX_PART_BYTES,
    AdoptInputs,
    DeleteStoredRun,
    FilePart,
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
    PART_BYTES,
    Index,
    RunState,
    Submission,
    parse,
    part_of,
    verify,
)
from paramserver.training.transfer import MAX_REQUESTS, OnProgress, RangedTransfer

NOTICE_AFTER = 3.0
"""Seconds after which the user is told about a failing request. A switch of shards takes less."""
MAX_TAIL_BYTES = 256 << 10
"""The most bytes that are read with `ReadTail`, which does not wait behind the transfer of a model."""


class RunUnreachable(NotReady):
    """No server of a detached run has replied for ``cluster.recovery_timeout``."""


@dataclass(frozen=True)
class RunView:
    """One state of a stored run, the parts of the files that it lists, and the client that read it."""

    runs: StoredRuns
    state: RunState
    files: Mapping[str, Sequence[FilePart]]

    async def read(self, name: str, start: int = 0, size: int = MAX_PART_BYTES) -> bytes:
        """Return up to ``size`` bytes of a file from ``start`` on, or none if there is no such file."""
        content = bytearray()
        for part in self.files.get(name, ()):
            if start < part.size and len(content) < size:
                content += await self.runs.read_part(self.state.run, part, max(start, 0))
            start -= part.size
        return bytes(content[:size])


@contextlib.asynccontextmanager
async def connect_stored_runs(
    cluster: ClusterConfig, join: str | None, secret: ClusterSecret
) -> AsyncIterator[ClusterRuns]:
    """Connect to the cluster at ``join``, or at its ZooKeeper, without becoming a member.

    Raises:
        NotReady: The cluster does not exist, is unreachable, or rejects the credentials.
    """
    network = TcpNetwork(Identity(cluster.name, *new_identity(None), "client"), secret, cluster.tls)
    async with connect_observer(cluster, join, network) as coordinator:
        pool = ConnectionPool(network)
        try:
            yield ClusterRuns(coordinator, pool, cluster)
        finally:
            await pool.close()


class StoredRuns:
    """A client of the runs in a storage. It needs no access to the storage itself.

    All methods raise `RunUnreachable` if no server replies for ``cluster.recovery_timeout``.

    Args:
        locate: Returns the addresses that serve the runs now. It is called before the first request and
            after each one, possibly by several tasks at once. It bounds its own wait.
        pool: Connections to those addresses.
        cluster: Supplies the timeouts.
        place: Names the storage in messages.

    Attributes:
        received: The number of bytes downloaded so far.
    """

    def __init__(
        self,
        locate: Callable[[], Awaitable[Sequence[str]]],
        pool: ConnectionPool,
        cluster: ClusterConfig,
        place: str = "the cluster's storage",
    ) -> None:
        self.place = place
        self.received = 0
        self._locate = locate
        self._pool = pool
        self._cluster = cluster
        self._address: str | None = None
        self._failed: set[str] = set()
        self._failing_since: float | None = None
        self._has_told_user = False

    async def submit(
        self,
        run: str,
        recipe: dict[str, Any],
        files: Mapping[str, Callable[[], bytes] | Path],
        on_file: Callable[[], None] = lambda: None,
    ) -> RunState:
        """Upload a run's inputs, and hand the run to the cluster.

        Args:
            run: The run's name.
            recipe: What to train.
            files: The input files by name. Each is a path, or a blocking function that returns its
                content.
            on_file: Called after each file.

        Raises:
            UserError: Another run of this name has not ended.
            TryAgain: The inputs have vanished from the storage.
        """
        cached, uploaded = await self._adopt(run, files)
        pending = iter(files.items())
        blocking = partial(asyncio.get_running_loop().run_in_executor, None)

        async def upload() -> None:
            for name, source in pending:
                if name not in uploaded:
                    uploaded[name] = ()
                    with await blocking(_open_input, source) as file:
                        while content := await blocking(file.read, PART_BYTES):
                            uploaded[name] += (await self._put(run, content, cached),)
                on_file()

        await gather_or_cancel(upload() for _ in range(MAX_REQUESTS))
        document = Submission(recipe=recipe, files=uploaded).model_dump_json().encode()
        if len(document) > MAX_PART_BYTES:
            raise UserError(f"run {run} has too much data to hand to the cluster")
        (state,) = await self._request(SubmitRun(run, await self._put(run, document)))
        return state

    async def _adopt(
        self, run: str, files: Mapping[str, Callable[[], bytes] | Path]
    ) -> tuple[set[FilePart], dict[str, tuple[FilePart, ...]]]:
        """Ask the host to take a run's input files from its cache, so that they need no upload.

        The result is the set of the parts that were in the cache, and the parts of each completely
        cached file by its name.
        """
        loop = asyncio.get_running_loop()
        parts = {name: await loop.run_in_executor(None, _parts_of, files[name]) for name in files}
        cached = {part for one in parts.values() for part in one}
        asked = sorted(cached)

        async def adopt(start: int, on_progress: OnProgress) -> None:
            request = AdoptInputs(run, asked[start : start + MAX_ADOPTED_PARTS])
            cached.difference_update((await self._send(request, (), None, on_progress)).missing)

        await self._transfer().move(range(0, len(asked), MAX_ADOPTED_PARTS), adopt)
        return cached, {name: one for name, one in parts.items() if cached.issuperset(one)}

    async def _put(self, run: str, content: bytes, cached: Container[FilePart] = ()) -> FilePart:
        part = part_of(content, 0)
        if part not in cached:
            await self._request(PutInput(run, part), [content])
        return part

    async def states(self) -> list[RunState]:
        """Return the states of the open and of the most recent runs, the oldest first."""
        return await self._request(ReadStates(None))

    async def state(self, run: str, pin: str = "") -> RunState | None:
        """Return a run's state; None if the storage has no such run. `ReadStates` explains ``pin``."""
        return next(iter(await self._request(ReadStates(run, pin))), None)

    async def stop(self, run: str) -> None:
        """Ask the run's current driver, and any later one, to stop the run gracefully."""
        await self._request(StopStoredRun(run))

    async def delete(self, run: str) -> None:
        """Delete a run's files; raise `UserError` if it has not ended, or has none."""
        await self._request(DeleteStoredRun(run))

    async def read_part(self, run: str, part: FilePart, start: int = 0) -> bytearray:
        """Download one piece of a run's file from ``start`` on. A whole piece is verified.

        Raises `BlobUnavailable` if the run's driver has replaced that piece.
        """
        if part.size - start <= MAX_TAIL_BYTES:
            content = bytearray(part.size - start)
            await self._request(ReadTail(run, part, start), into=[memoryview(content)])
        else:
            content = bytearray(part.size)
            await self._request(ReadPart(run, part), into=[memoryview(content)])
            del content[:start]
        self.received += len(content)
        if not start:
            verify(part, content, run)
        return content

    async def complete_part(self, run: str, part: FilePart, head: bytes) -> bytes:
        """Return a verified piece of a file. If it begins with ``head``, only the rest is sent."""
        if len(head) < part.size:
            head += await self.read_part(run, part, len(head))
        if content_hash(head) == part.digest:
            return head
        return bytes(await self.read_part(run, part))

    async def view(self, run: str, previous: RunView | None = None, pin: str = "") -> RunView:
        """Return a run's current state with its files, which is ``previous`` if nothing has changed.

        Raises:
            UserError: The storage has no such run.
            BlobUnavailable: The run's index is damaged.
        """
        stale = None
        while (state := await self.state(run, pin)) is not None:
            if previous is not None and previous.state == state:
                return previous
            try:
                content = await self.read_part(run, state.index) if state.index else b"{}"
            except BlobUnavailable:
                if state != stale:  # the driver has just replaced the index
                    stale = state
                    pin = pin or "index"
                    continue
                if state.ended or previous is None:
                    raise
                return previous
            return RunView(self, state, parse(Index, content, f"the index of run {run}").files)
        raise UserError(f"there is no run {run} on {self.place}: `paramserver runs` lists the runs")

    async def download_file(self, run: str, parts: Sequence[FilePart], path: Path) -> None:
        """Replace ``path`` with the verified content of ``parts``; raises like `read_part`."""
        await self._download_file(path, [ReadPart(run, part) for part in parts])

    async def download_checkpoint_file(
        self, run: str, folder: str, name: str, size: int, path: Path
    ) -> None:
        """Copy one file of a run's checkpoint to ``path``, without verifying it."""
        requests = [
            ReadCheckpointFile(run, folder, name, offset, min(PART_BYTES, size - offset))
            for offset in range(0, size, PART_BYTES)
        ]
        await self._download_file(path, requests)

    async def _download_file(
        self, path: Path, requests: Sequence[ReadPart | ReadCheckpointFile]
    ) -> None:
        """Write a file whose content is the replies to ``requests``, in their order."""
        sizes = [one.part.size if isinstance(one, ReadPart) else one.size for one in requests]
        offsets = [0, *accumulate(sizes)]
        with open_atomic(path) as file:

            async def fetch(index: int, on_progress: OnProgress) -> None:
                request = requests[index]
                content = bytearray(sizes[index])
                await self._send(request, (), [memoryview(content)], on_progress)
                if isinstance(request, ReadPart):
                    verify(request.part, content, request.run)
                file.seek(offsets[index])
                file.write(content)
                self.received += len(content)

            await self._transfer().move(range(len(requests)), fetch)

    def _transfer(self) -> RangedTransfer:
        return RangedTransfer(
            timeout=self._cluster.timeout,
            patience=self._cluster.recovery_timeout,
            is_transient=_is_transient,
            stalled=self._give_up,
        )

    def _give_up(self, reason: str) -> NotReady:
        self._failing_since = None
        return RunUnreachable(f"cannot reach {self.place}: {reason}")

    async def _request(
        self,
        message: RequestMessage[StoredStates],
        body: Sequence[bytes] = (),
        into: Sequence[memoryview] | None = None,
    ) -> list[RunState]:
        """Send a request until a shard replies, and return the states in its reply."""
        send = partial(self._send, message, body, into)
        reply: StoredStates = await self._transfer().request(send)
        return [parse(RunState, text, "a run's state") for text in reply.states]

    async def _send(
        self,
        message: RequestMessage[StoredStates],
        body: Sequence[bytes],
        into: Sequence[memoryview] | None,
        on_progress: OnProgress,
    ) -> StoredStates:
        """Send a request once: to the shard that replied last or, after a failure, to the next one."""
        started = asyncio.get_running_loop().time()
        address = self._address
        try:
            if address is None:
                address = await self._next_host()
                self._address = address
            reply = await self._pool.request(
                address,
                message,
                body,
                timeout=self._cluster.timeout,
                into=into,
                on_progress=on_progress,
            )
            await self._confirm(address)
        except ParamserverError as error:
            if _is_transient(error):
                self._record_failure(address, started, error)
            raise
        self._failing_since = None
        return reply

    async def _confirm(self, address: str) -> None:
        """Reject the reply of a host that was deposed, even while the request was under way."""
        if address not in await self._locate():
            raise NotReady("another host has taken the run over")

    def _record_failure(self, address: str | None, started: float, error: ParamserverError) -> None:
        """Avoid the shard at ``address``, and tell the user once if the failures last."""
        if address is not None:
            self._failed.add(address)
        if address == self._address:
            self._address = None
        if self._failing_since is None:
            self._failing_since = started
            self._has_told_user = False
        waited = asyncio.get_running_loop().time() - self._failing_since
        remaining = self._cluster.recovery_timeout - waited
        if waited > NOTICE_AFTER and remaining > 0 and not self._has_told_user:
            self._has_told_user = True
            echo(f"waiting up to {remaining:.0f} s for {self.place}: {error}")

    async def _next_host(self) -> str:
        hosts = await self._locate()
        if not hosts:
            raise NotReady("nothing serves it")
        if self._failed.issuperset(hosts):
            self._failed.clear()
        # At random, because the shard that accepts a run is likely to drive it.
        return random.choice([address for address in hosts if address not in self._failed])


class ClusterRuns(StoredRuns):
    """A client of the runs in a standing cluster's storage, which any shard with storage serves.

    Attributes:
        coordinator: Lists the cluster's members.
    """

    def __init__(
        self, coordinator: Coordinator, pool: ConnectionPool, cluster: ClusterConfig
    ) -> None:
        super().__init__(self._locate_shards, pool, cluster)
        self.coordinator = coordinator

    async def hosts(self) -> list[str]:
        """Return the addresses of the shards with storage; empty if the cluster has none."""
        return [member.address for member in await self._shards()]

    async def _shards(self) -> list[MemberInfo]:
        return [member for member in await self.coordinator.members.read() if member.storage]

    async def _confirm(self, address: str) -> None:
        """Accept any shard's reply, because all shards read the same storage."""

    async def _adopt(
        self, run: str, files: Mapping[str, Callable[[], bytes] | Path]
    ) -> tuple[set[FilePart], dict[str, tuple[FilePart, ...]]]:
        """Adopt nothing, because a standing cluster has no cache of inputs."""
        return set(), {}

    async def _locate_shards(self) -> list[str]:
        shards = await self._shards()
        if not (hosts := [shard.address for shard in shards]):
            raise NotReady("no shard has cluster.storage")
        # The wrong one would deny that a run exists, or accept a run that the others never see.
        if len({shard.storage for shard in shards}) > 1:
            raise NotReady("the shards have different storages: `paramserver status` names them")
        return hosts


def _open_input(source: Callable[[], bytes] | Path) -> BinaryIO:
    return source.open("rb") if isinstance(source, Path) else io.BytesIO(source())


def _parts_of(source: Callable[[], bytes] | Path) -> tuple[FilePart, ...]:
    with _open_input(source) as file:
        return tuple(part_of(content, 0) for content in iter(partial(file.read, PART_BYTES), b""))


def _is_transient(error: ParamserverError) -> bool:
    """Return True if another shard, or the same one later, may answer a request that has failed."""
    if isinstance(error, AuthenticationFailed | VersionMismatch):
        return False
    return isinstance(error, RequestFailed | NotReady | Unsupported | Unavailable)
