"""The client through which a script's worker sends reports and state files to its driver."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from xxhash import xxh3_64_intdigest

from nodes.frameworks.messages import (
    PIECE_BYTES,
    FetchState,
    FindScriptRun,
    PublishState,
    PutState,
    ScriptSetup,
    StatePiece,
)
from nodes.frameworks.project.messages import PutBatch, ReturnFiles
from paramserver.base import POLL_INTERVAL, Backoff, PauseAwareClock, content_hash
from paramserver.config import ClusterConfig, ScriptRunSpec
from paramserver.errors import (
    BadMessage,
    NotReady,
    RequestFailed,
    StorageFailed,
    TryAgain,
    Unsupported,
)
from paramserver.peer import Peer
from paramserver.rpc import ConnectionPool, RequestMessage
from paramserver.training import SavedState, link
from paramserver.training.blobs.messages import FetchBatch

A = TypeVar("A")


@dataclass(frozen=True, slots=True)
class DriverConnection:
    """Sends requests through ``pool`` to the driver of ``run``, which listens at ``address``."""

    pool: ConnectionPool
    cluster: ClusterConfig
    address: str
    run: str | None

    async def request(
        self, message: RequestMessage[A], body: bytes = b"", into: memoryview | None = None
    ) -> A:
        """Send a request until the driver replies, and return the reply.

        Raises:
            TryAgain: The driver has exited, or was unreachable for ``cluster.recovery_timeout``.
        """
        loop = asyncio.get_running_loop()
        cluster, backoff = self.cluster, Backoff()
        started = loop.time()
        clock = PauseAwareClock(started, 2 * cluster.timeout)
        while True:
            try:
                return await self.pool.request(
                    self.address,
                    message,
                    [body] if body else (),
                    timeout=cluster.timeout,
                    into=[into] if into is not None else None,
                )
            except (RequestFailed, NotReady, Unsupported) as error:
                if isinstance(error, StorageFailed):
                    raise
                driver = f"the driver of run {self.run} at {self.address}"
                refused = isinstance(error.__cause__, ConnectionRefusedError)
                if refused or isinstance(error, Unsupported):
                    raise TryAgain(f"{driver} has exited") from None
                if clock.read(loop.time()) - started > cluster.recovery_timeout:
                    raise TryAgain(
                        f"{driver} was unreachable for {cluster.recovery_timeout:g} s: {error}"
                    ) from None
            await backoff.sleep()


class DriverLink:
    """Finds the driver of a script's run, and sends it requests.

    Args:
        peer: The worker's running peer.
        run: The run's name; None for the first run of a script that is found.

    Attributes:
        run: The run's name, once `connect` has returned.
    """

    def __init__(self, peer: Peer, run: str | None) -> None:
        self._peer, self.run = peer, run
        self._cluster = peer.config.cluster
        self._address = ""
        self._loop = asyncio.get_running_loop()

    async def connect(self) -> ScriptSetup:
        """Ask the cluster's drivers until one accepts this worker, and return its reply.

        Raises:
            NotReady: No driver accepted this worker within ``cluster.timeout``.
        """
        peer, cluster = self._peer, self._cluster
        deadline, problem = self._loop.time() + cluster.timeout, ""
        while True:
            for member in [m for m in peer.coordinator.members.current.values() if m.driver]:
                # A driver that hosts the coordinator may advertise an address of another network.
                hosts = peer.join is not None and member.name == "launcher"
                self._address = peer.join if hosts and peer.join else member.address
                try:
                    reply = await peer.pool.request(
                        self._address, FindScriptRun(self.run), timeout=cluster.timeout
                    )
                except Unsupported:
                    continue
                except (RequestFailed, NotReady) as error:
                    problem = f" ({error}; for other machines, its driver needs --listen)"
                else:
                    self.run = reply.run
                    return reply
            if self._loop.time() > deadline:
                wanted = f"run {self.run}" if self.run else "run of a script"
                raise NotReady(
                    f"cluster {cluster.name} has no {wanted}{problem}: start it with `paramserver run`"
                )
            await asyncio.sleep(POLL_INTERVAL / 4)

    async def request(
        self, message: RequestMessage[A], body: bytes = b"", into: memoryview | None = None
    ) -> A:
        """See `DriverConnection.request`."""
        is_file = isinstance(message, PutState | FetchState | FetchBatch | PutBatch | ReturnFiles)
        pool = self._peer.blob_pool if is_file else self._peer.pool
        driver = DriverConnection(pool, self._cluster, self._address, self.run)
        return await driver.request(message, body, into)


class WorkerFiles:
    """Names a worker's state files, which are in the driver's folder if this machine can see that.

    Attributes:
        shared: True if this machine shares that folder with the driver.
        lock: The lock file that the run's workers on this machine share.
        fetched_step: The step of the state that was fetched last.
    """

    def __init__(self, setup: ScriptSetup, worker: str) -> None:
        self.shared, temporary = os.access(setup.states, os.W_OK), Path(tempfile.gettempdir())
        self._folder = Path(setup.states) if self.shared else temporary
        self._prefix = content_hash(f"{setup.states} {worker}".encode())[:16]
        self.lock = temporary / f"paramserver-{content_hash(setup.states.encode())[:16]}.lock"
        self.fetched_step = 0
        self.clear()  # an earlier process of this worker may have been killed

    def new(self) -> Path:
        """Return a path for a new state file."""
        return self._folder / f"{self._prefix}-{secrets.token_hex(8)}"

    def clear(self) -> None:
        """Delete all of the worker's state files."""
        with contextlib.suppress(OSError):
            for file in self._folder.glob(f"*{self._prefix}-*"):
                if file.name.lstrip(".").startswith(self._prefix):
                    file.unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class DriverStore:
    """Uploads and downloads a script's state files through the driver; implements `StateStore`.

    ``spec`` identifies the attempt. Before it publishes a checkpoint, the store awaits
    ``return_outputs``, which uploads the files that the script has written so far. A run that resumes
    from the checkpoint would not write them again.
    """

    driver: DriverLink
    files: WorkerFiles
    return_outputs: Callable[[], Awaitable[None]]
    spec: ScriptRunSpec

    async def _poll(self, message: PublishState | FetchState) -> StatePiece:
        while (reply := await self.driver.request(message)).pending:
            pass
        return reply

    async def publish(self, state: SavedState) -> None:
        """See `StateStore.publish`."""
        name, purposes = state.file.name, (state.generation, state.checkpoint, state.outcome)
        try:
            with state.file.open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                if not self.files.shared:
                    for offset in range(0, size, PIECE_BYTES):
                        piece = await asyncio.to_thread(file.read, PIECE_BYTES)
                        await self.driver.request(
                            PutState(name, offset, xxh3_64_intdigest(piece)), piece
                        )
            if state.checkpoint:
                await self.return_outputs()
            await self._poll(PublishState(self.spec.attempt, name, size, state.step, *purposes))
        except OSError as error:
            raise NotReady(f"cannot read the script's state: {error}") from None
        finally:
            state.file.unlink(missing_ok=True)

    async def fetch(self, generation: int | None) -> Path | None:
        """See `StateStore.fetch`."""
        request = FetchState(self.spec.attempt, generation)
        if not (state := await self._poll(request)).file:
            return None
        self.files.clear()
        path, self.files.fetched_step = self.files.new(), state.step
        try:
            if self.files.shared:
                await asyncio.to_thread(link, path.with_name(state.file), path)
            if not path.exists():
                await self._download(request, state, path)
        except OSError as error:
            raise NotReady(
                f"cannot keep the script's state ({state.size:,} bytes) in {path.parent}: "
                f"{error.strerror}; set TMPDIR to a directory with more space"
            ) from None
        return path

    async def _download(self, request: FetchState, state: StatePiece, path: Path) -> None:
        buffer = memoryview(bytearray(PIECE_BYTES))
        with path.open("xb") as file:
            for offset in range(0, state.size, PIECE_BYTES):
                piece = buffer[: state.size - offset]
                part = replace(request, offset=offset, count=len(piece))
                reply = await self.driver.request(part, into=piece)
                if (reply.file, reply.checksum) != (state.file, xxh3_64_intdigest(piece)):
                    raise BadMessage("the script's state was damaged on its way from the driver")
                await asyncio.to_thread(file.write, piece)
