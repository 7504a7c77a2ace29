"""The client through which a script's worker sends requests to its driver."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import tempfile
from pathlib import Path
from typing import TypeVar

from nodes.frameworks.messages import (
    MAX_BYTES_PER_FETCH,
    MAX_WEIGHTS_PER_FETCH,
    FetchFinalWeights,
    FetchModelFile,
    ModelFilePart,
    ReportScript,
    ScriptDirective,
    ScriptEnd,
)
from nodes.frameworks.worker.output import Output
from paramserver.base import POLL_INTERVAL, Backoff, Floats, PauseAwareClock, aligned
from paramserver.checkpoint import MappedRows
from paramserver.errors import NotReady, RequestFailed, TryAgain, Unsupported
from paramserver.peer import Peer
from paramserver.rpc import RequestMessage, byte_view

A = TypeVar("A")


class DriverLink:
    """Finds the driver of a script's run, and reports to it.

    Args:
        peer: The worker's running peer.
        run: The run's name; None for the first run of a script that is found.
        output: The script's output, whose lines are sent with the reports.

    Attributes:
        run: The run's name, once `connect` has returned.
    """

    def __init__(self, peer: Peer, run: str | None, output: Output) -> None:
        self._peer, self.run, self._output = peer, run, output
        self._cluster = peer.config.cluster
        self._address = ""
        self._loop = asyncio.get_running_loop()

    async def connect(self) -> ScriptDirective:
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
                        self._address, self._report(None), timeout=cluster.timeout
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

    def _report(self, end: ScriptEnd | None) -> ReportScript:
        peer, output = self._peer, self._output
        lines = output.peek()
        where = socket.gethostname(), peer.address
        end = end if len(lines) == len(output) else None  # the driver ignores lines after the end
        return ReportScript(self.run, *peer.me, *where, output.sent, lines, output.status, end)

    async def report(
        self, description: bytes = b"", end: ScriptEnd | None = None
    ) -> ScriptDirective:
        """Send the script's new output lines to the driver, and return the driver's directive.

        If ``description`` or ``end`` is given, it is sent too. All remaining lines are sent before
        ``end``.

        Raises:
            TryAgain: The driver has exited, or was unreachable for ``cluster.recovery_timeout``.
        """
        while True:
            report = self._report(end)
            reply = await self._request(report, description)
            self._output.acknowledge(len(report.lines))
            if report.end is end:
                return reply

    async def fetch_weights(self, size: int) -> Floats:
        """Download the run's final weights from the driver, as float32 [size]."""
        weights = aligned(size)
        for start in range(0, size, MAX_WEIGHTS_PER_FETCH):
            part = weights[start : start + MAX_WEIGHTS_PER_FETCH]
            await self._request(FetchFinalWeights(start, part.size), into=byte_view(part.data))
        return weights

    async def fetch_rows(self) -> dict[str, MappedRows]:
        """Memory-map the final rows of the sparse tables, and return them by table name.

        The driver's model file is mapped directly if this machine can see it. Otherwise it is first
        downloaded to a temporary file.

        Raises:
            NotReady: The temporary file cannot be written. See `report` for the other errors.
        """
        model = await self._request(FetchModelFile(0, 0))
        if await asyncio.to_thread(_is_visible, model):
            return await asyncio.to_thread(MappedRows.open, Path(model.path), writable=True)
        buffer = memoryview(bytearray(MAX_BYTES_PER_FETCH))
        try:
            with tempfile.TemporaryFile() as file:  # nameless, so it never outlives the process
                for start in range(0, model.size, len(buffer)):
                    part = buffer[: model.size - start]
                    await self._request(FetchModelFile(start, len(part)), into=part)
                    await asyncio.to_thread(file.write, part)
                file.flush()
                return MappedRows.open(Path(f"/dev/fd/{file.fileno()}"), writable=True)
        except OSError as error:
            raise NotReady(
                f"cannot keep the final rows ({model.size:,} bytes) in a temporary file: "
                f"{error.strerror}; set TMPDIR to a directory with more space"
            ) from None

    async def _request(
        self, message: RequestMessage[A], body: bytes = b"", into: memoryview | None = None
    ) -> A:
        cluster, backoff = self._cluster, Backoff()
        started = self._loop.time()
        clock = PauseAwareClock(started, 2 * cluster.timeout)
        while True:
            try:
                return await self._peer.pool.request(
                    self._address,
                    message,
                    [body] if body else (),
                    timeout=cluster.timeout,
                    into=[into] if into is not None else None,
                )
            except (RequestFailed, NotReady, Unsupported) as error:
                driver = f"the driver of run {self.run} at {self._address}"
                refused = isinstance(error.__cause__, ConnectionRefusedError)
                if refused or isinstance(error, Unsupported):
                    raise TryAgain(f"{driver} has exited") from None
                if clock.read(self._loop.time()) - started > cluster.recovery_timeout:
                    raise TryAgain(
                        f"{driver} was unreachable for {cluster.recovery_timeout:g} s: {error}"
                    ) from None
            await backoff.sleep()


def _is_visible(model: ModelFilePart) -> bool:
    """Return True if the driver's model file is visible here, as on a shared file system."""
    with contextlib.suppress(OSError, ValueError), open(model.path, "rb") as file:
        own = os.fstat(file.fileno())
        return (own.st_size, own.st_ino, own.st_mtime_ns) == (
            model.size,
            model.inode,
            model.modified,
        )
    return False
