"""The process of a daemon. It reads its job, and keeps the run in its working directory."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from paramserver.base import (
    POLL_INTERVAL,
    TERMINATION_SIGNALS,
    new_identity,
    reachable_address,
    run_loop,
)
from paramserver.checkpoint import open_directory
from paramserver.config import split_address
from paramserver.errors import AddressInUse, NotReady, ParamserverError, Unsupported
from paramserver.files import Cache, CachedBlobs, run_variables
from paramserver.launch import LOOPBACK, BootstrapInfo
from paramserver.operating_system import die_with_parent
from paramserver.remote.daemon.job import (
    PORT_TAKEN,
    TUNNEL_TIMEOUT,
    DaemonJob,
    DriverSpec,
    Job,
    PeersJob,
    Relays,
)
from paramserver.remote.daemon.messages import Appointment, DriverEndpoint
from paramserver.remote.daemon.peers import run_peers
from paramserver.remote.daemon.service import Daemon
from paramserver.remote.detached.stored import RunState
from paramserver.remote.driver_process import HostedJob, run_hosted_driver
from paramserver.remote.ssh.daemonize import CACHED_FOLDER, announce_port, is_watched
from paramserver.rpc import (
    ConnectionPool,
    Gateway,
    HandlerResult,
    Identity,
    ReceiveBudget,
    Request,
    TcpNetwork,
)

RECEIVE_BYTES = 256 << 20
"""The memory for the bodies of requests."""


class DaemonProcess:
    """Gives a `Daemon` its sockets, its disk and its child processes. Create it on the event loop."""

    def __init__(self, job: DaemonJob, directory: Path) -> None:
        settings = job.settings
        self._job = job
        self._cluster = settings.cluster
        self._secret = bytes.fromhex(settings.secret)
        self._directory = directory
        self._storage = directory / "storage"
        self._scratch = directory / "scratch"
        self._address = job.host.address or reachable_address()
        self._budget = ReceiveBudget(RECEIVE_BYTES)
        self._cleanup = contextlib.AsyncExitStack()
        # A killed daemon leaves files. Their folder stays, as a full disk may have no room for another.
        for path in self._scratch.glob("*"):
            shutil.rmtree(path, ignore_errors=True)
            with contextlib.suppress(OSError):
                path.unlink()
        for folder in (self._storage, self._scratch):
            folder.mkdir(exist_ok=True)
        identity = Identity(self._cluster.name, *new_identity(None, "daemon"))
        gateway = Gateway(self._secret, self._locate_driver, self._cluster.timeout)
        self._tunneled = TcpNetwork(
            identity, self._secret, idle_timeout=TUNNEL_TIMEOUT, gateway=gateway
        )
        direct = TcpNetwork(identity, self._secret)
        pool = ConnectionPool(direct if job.relays is None else self._tunneled)
        self._cleanup.push_async_callback(pool.close)
        self._daemon = Daemon(
            settings.run,
            job.host.name,
            open_directory(self._storage),
            self._scratch,
            pool,
            self._cluster,
            lambda: self._listen(direct, self._address, 0),
            self._run_driver,
            self._run_peers,
            self._route,
            lambda: is_watched(directory),
            _open_cache(),
        )

    async def run(self) -> None:
        """Serve until the daemon is done, and delete its directory unless that holds the run."""
        # This replaces the handler of `_serve`. A command of any release can stop the run this way.
        asyncio.get_running_loop().add_signal_handler(signal.SIGINT, self._daemon.request_stop)
        async with self._cleanup:
            await self._listen(self._tunneled, LOOPBACK, self._job.port)
            announce_port(self._directory, self._job.port)
            is_dismissed = await self._daemon.run()
        if is_dismissed or not any(self._storage.iterdir()):
            shutil.rmtree(self._directory, ignore_errors=True)

    async def _listen(self, network: TcpNetwork, host: str, port: int) -> str:
        address, server = await network.listen(host, port, self._handle, self._budget)
        self._cleanup.push_async_callback(server.close, POLL_INTERVAL)
        return address

    def _handle(self, request: Request[Any]) -> HandlerResult:
        handler = self._daemon.handlers.get(type(request.message))
        if handler is None:
            raise Unsupported(f"a daemon does not serve {type(request.message).__name__}")
        return handler(request)

    async def _locate_driver(self, address: str) -> str | None:
        """Return ``address`` if the user's command may connect to it, and otherwise None.

        Only the driver and its status page are allowed.
        """
        endpoint = self._daemon.endpoint
        if endpoint is not None and address in (endpoint.address, endpoint.status_address):
            return address
        return None

    def _route(self, appointment: Appointment) -> str:
        relays = self._job.relays
        return relays.daemon if relays is not None else appointment.address

    async def _run_driver(self, state: RunState, appointment: Appointment) -> str | None:
        if self._job.relays is not None and not _was_submitted(state, self._job.relays):
            return "this machine has no record of having submitted the inputs that the hosts hold"
        spec = DriverSpec.model_validate_json(appointment.job)
        own = self._job.host
        # Only a command updates the job, so after an election it lists the lost host as ready.
        absent = self._daemon.absent_hosts
        others = [
            replace(host, is_ready=False) if host.name in absent else host
            for host in spec.hosts
            if host.name != own.name
        ]
        job = HostedJob(
            module=self._job.settings.module,
            storage=self._storage,
            directory=self._scratch,
            state=state,
            cluster=self._cluster,
            hosts=(own, *others),
            address=self._address,
        )
        daemon = f"{LOOPBACK}:{self._job.port}"
        return await run_hosted_driver(job, self._secret, daemon)

    async def _run_peers(self, endpoint: DriverEndpoint, leaving: asyncio.Event) -> None:
        job = self._job
        # A host that has taken the driver over has its shards, even if the others cannot reach it.
        has_driver = split_address(endpoint.address)[0] == self._address
        tunneled = job.host.address is None and not has_driver
        driver = BootstrapInfo(endpoint.secret, endpoint.address, remote=True, tunneled=tunneled)
        peers = PeersJob(
            host=job.host,
            cluster=self._cluster,
            templates=job.settings.templates,
            variables=job.settings.variables,
            driver=driver.encode(),
            tunnel=job.relays.driver if job.relays is not None and not has_driver else None,
        )
        await run_peers(peers, self._directory, leaving)


def _was_submitted(state: RunState, relays: Relays) -> bool:
    """Return True if ``state``, which a host may have forged, has the inputs that the user has sent."""
    with contextlib.suppress(OSError):
        return relays.submitted.read_bytes() == state.submission.digest.encode()
    return False


def _open_cache() -> CachedBlobs | None:
    """Return the run's entry in the cache, or None. Results must be served even on a full disk."""
    cache = Cache.default()
    with contextlib.suppress(NotReady):
        if cache.run_entry is not None:
            return CachedBlobs(cache, cache.run_entry)
    return None


async def _run(job: Job, directory: Path) -> None:
    if isinstance(job, DaemonJob):
        os.environ.update(run_variables(job.settings.submission, directory / CACHED_FOLDER))
        await DaemonProcess(job, directory).run()
        return
    with contextlib.suppress(asyncio.CancelledError):  # the login has ended
        await run_peers(job, directory, asyncio.Event())
    shutil.rmtree(directory, ignore_errors=True)


async def _serve(job: Job, directory: Path) -> None:
    serving = asyncio.create_task(_run(job, directory))
    for number in TERMINATION_SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, serving.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await serving


def main() -> int:
    """Run the daemon, and return the exit code. The last line of its output explains a failure."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    job: Job = TypeAdapter(Job).validate_json(sys.stdin.buffer.read())
    if isinstance(job, PeersJob) or job.relays is not None:
        die_with_parent()
    try:
        run_loop(_serve(job, Path.cwd()))
    except AddressInUse:
        return PORT_TAKEN
    except (ParamserverError, OSError) as error:
        print(error, file=sys.stderr)
        return NotReady.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
