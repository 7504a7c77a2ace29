"""Submits, lists, stops, downloads and deletes stored runs through any server that has the storage."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Mapping,
    Sequence,
)
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from paramserver.base import content_hash, echo, new_identity
from paramserver.checkpoint import (
    CHECKPOINTS_DIR,
    Directory,
    FileDigest,
    digest_of,
    newest_manifest,
    stage_range,
)
from paramserver.config import ClusterConfig, ClusterSecret
from paramserver.coordination import Coordinator, MemberInfo, connect_observer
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
from paramserver.files import FileClient, OnProgress, RangedTransfer, RoutedRequest
from paramserver.files.messages import BlobRange, Chunks, split_blob, whole_blobs
from paramserver.remote.detached.messages import (
    MAX_PART_BYTES,
    RUNS_STORE,
    DeleteStoredRun,
    FilePart,
    ReadStates,
    StopStoredRun,
    StoredStates,
    SubmitRun,
)
from paramserver.remote.detached.stored import (
    Index,
    RunState,
    parse,
    verify,
)
from paramserver.remote.detached.submission import InputFile, InputParts, KeepPart
from paramserver.rpc import ConnectionPool, Identity, RequestMessage, TcpNetwork
from paramserver.training import send_checkpoint

NOTICE_AFTER = 3.0
"""Seconds after which the user is told about a failing request. A switch of shards takes less."""
MAX_TAIL_BYTES = 256 << 10
"""The most bytes that are read urgently, which means without waiting behind the transfer of a model."""

ShowProgress = Callable[[str, int | None], contextlib.AbstractContextManager[OnProgress]]
"""Shows a stage of work, given its name and its total bytes. Any thread may report the progress."""


def show_nothing(stage: str, total: int | None) -> contextlib.AbstractContextManager[OnProgress]:
    """Ignore the progress; see `ShowProgress`."""
    return contextlib.nullcontext(lambda _: None)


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
        search: Finds out whether the runs have moved. It is called before the first request, and after
            each that has failed. It bounds its own wait.

    Attributes:
        received: The number of bytes downloaded so far.
    """

    def __init__(
        self,
        locate: Callable[[], Awaitable[Sequence[str]]],
        pool: ConnectionPool,
        cluster: ClusterConfig,
        place: str = "the cluster's storage",
        search: Callable[[], Awaitable[object]] | None = None,
    ) -> None:
        self.place = place
        self.received = 0
        self._locate = locate
        self._search = search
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
        files: Mapping[str, InputFile],
        show: ShowProgress = show_nothing,
        keep: KeepPart | None = None,
    ) -> RunState:
        """Upload a run's inputs, and hand the run to the cluster.

        Args:
            run: The run's name.
            recipe: What to train.
            files: The input files by name.
            show: Shows the progress.
            keep: Receives each part before any is sent. The last one contains the `Submission`.

        Raises:
            UserError: Another run of this name has not ended.
            TryAgain: The inputs have vanished from the storage.
        """
        with show("hashing the run's files", None) as on_progress:
            inputs = InputParts(on_progress, keep)
            submission = await inputs.split(recipe, files)
        await self.send_parts(run, inputs.places, inputs.read, show)
        (state,) = await self._request(SubmitRun(run, submission))
        return state

    async def send_parts(
        self,
        run: str,
        parts: Collection[FilePart],
        read: Callable[[FilePart], bytes],
        show: ShowProgress,
    ) -> None:
        """Upload those of a run's parts that the storage lacks; ``read`` runs on other threads."""

        def read_blob(tenure: int, blob: BlobRange) -> bytes:
            on_progress(blob.length)
            return read(FilePart(tenure, blob.digest, blob.length))

        for tenure in sorted({part.tenure for part in parts}):
            client = self._files(run, tenure)
            sizes = {part.digest: part.size for part in parts if part.tenure == tenure}
            missing = await self._find_missing(client, sizes)
            with show(f"copying to {self.place}", sum(missing.values())) as on_progress:
                await client.upload(whole_blobs(missing), partial(read_blob, tenure))

    async def _find_missing(self, client: FileClient, sizes: dict[str, int]) -> dict[str, int]:
        return await client.find_missing(sizes)

    async def send_state(
        self,
        state: RunState,
        source: Directory,
        files: Mapping[str, FileDigest],
        show: ShowProgress,
    ) -> None:
        """Send the ``files`` of a state's checkpoint to a daemon that has its parts, and commit it."""
        document = state.model_dump_json().encode()
        size = sum(file.size for file in files.values())
        transfer = self._transfer()
        with show(f"copying the checkpoint to {self.place}", size) as on_read:
            await send_checkpoint(self._send, transfer, state.run, source, files, document, on_read)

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

    async def read_part(self, run: str, part: FilePart, start: int = 0) -> bytes:
        """Download one piece of a run's file from ``start`` on. A whole piece is verified.

        Raises `BlobUnavailable` if the run's driver has replaced that piece.
        """
        wanted = BlobRange(part.digest, start, part.size - start)
        is_urgent = wanted.length <= MAX_TAIL_BYTES
        content = bytes(await self._files(run, part.tenure).read(wanted, is_urgent=is_urgent))
        self.received += len(content)
        if not start:
            verify(part, content, run)
        return content

    async def complete_part(self, run: str, part: FilePart, head: bytes) -> bytes:
        """Return a verified piece of a file. If it begins with ``head``, only the rest is sent."""
        if 0 < len(head) < part.size:
            head += await self.read_part(run, part, len(head))
        if content_hash(head) == part.digest:
            return head
        return await self.read_part(run, part)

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

    async def stage_checkpoint(
        self, run: str, files: Mapping[str, FileDigest], staging: Path, directory: Path | None
    ) -> None:
        """Download files of a run's checkpoint for `copy_checkpoint_files`, which verifies them.

        Args:
            run: The run's name.
            files: The files that are needed, by their keys.
            staging: The staging folder. An interrupted download continues with its files.
            directory: A run's local directory, whose newest checkpoint may have some of the files.
        """

        async def write(path: Path, chunks: Chunks) -> None:
            for one, content in chunks:
                stage_range(path, one.offset, content)
                self.received += one.length

        for key in await asyncio.to_thread(_prepare_staging, files, staging, directory):
            ranges = split_blob(files[key].hash, files[key].size)
            await self._files(run, key).download(ranges, partial(write, staging / key))

    def _files(self, run: str, path: int | str) -> FileClient:
        return FileClient(self._send, f"{RUNS_STORE}/{run}/{path}", self._transfer())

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

    async def _request(self, message: RequestMessage[StoredStates]) -> list[RunState]:
        """Send a request until a shard replies, and return the states in its reply."""
        reply: StoredStates = await self._transfer().request(
            lambda on_progress: self._send(RoutedRequest(message, on_progress))
        )
        return [parse(RunState, text, "a run's state") for text in reply.states]

    async def _send[A](self, request: RoutedRequest[A]) -> A:
        """Send a request once: to the shard that replied last or, after a failure, to the next one."""
        started = asyncio.get_running_loop().time()
        address = self._address
        try:
            if address is None:
                address = await self._next_host()
                self._address = address
            reply = await request.send(self._pool, address, self._cluster.timeout)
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
        if self._search is not None:
            await self._search()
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
        return [one for one in await self.coordinator.members.read() if one.has_cluster_storage]

    async def _confirm(self, address: str) -> None:
        """Accept any shard's reply, because all shards read the same storage."""

    async def _find_missing(self, client: FileClient, sizes: dict[str, int]) -> dict[str, int]:
        """Do not ask, because a standing cluster keeps no inputs of earlier runs."""
        return sizes

    async def _locate_shards(self) -> list[str]:
        shards = await self._shards()
        if not (hosts := [shard.address for shard in shards]):
            raise NotReady("no shard has cluster.storage")
        # The wrong one would deny that a run exists, or accept a run that the others never see.
        if len({shard.storage for shard in shards}) > 1:
            raise NotReady("the shards have different storages: `paramserver status` names them")
        return hosts


def _prepare_staging(
    files: Mapping[str, FileDigest], staging: Path, directory: Path | None
) -> list[str]:
    """Leave only intact ``files`` in a staging folder, and return the keys that are left to download.

    Files from ``directory`` are copied and not linked, or damage to one would ruin two checkpoints.
    """
    local = {}
    if directory is not None and (newest := newest_manifest(directory)) is not None:
        local = {file: directory / CHECKPOINTS_DIR / key for key, file in newest.digests.items()}
    for key, file in files.items():
        if file in local and not (staging / key).exists():
            with contextlib.suppress(OSError):
                (staging / key).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(local[file], staging / key)
    missing = dict(files)
    for path in staging.glob("*/*"):
        key = str(path.relative_to(staging))
        if key in files and digest_of(path) == files[key]:
            del missing[key]
        else:
            path.unlink()
    return [*missing]


def _is_transient(error: ParamserverError) -> bool:
    """Return True if another shard, or the same one later, may answer a request that has failed."""
    if isinstance(error, AuthenticationFailed | VersionMismatch):
        return False
    return isinstance(error, RequestFailed | NotReady | Unsupported | Unavailable)
