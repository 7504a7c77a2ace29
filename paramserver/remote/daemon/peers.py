"""Runs the peers that the driver wants on this host; `launcher` is the driver's side."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from paramserver.base import Backoff, cancel_and_wait, new_identity
from paramserver.errors import NotReady, ParamserverError
from paramserver.launch import (
    MAX_LOG_BYTES,
    POLL_INTERVAL,
    STOP_TIMEOUT,
    BootstrapInfo,
    Child,
    PeerCommand,
    stop_children,
)
from paramserver.operating_system import kill_group, kill_marked
from paramserver.remote.daemon.job import PeersJob
from paramserver.remote.daemon.peer_messages import (
    SYNC_INTERVAL,
    HostResources,
    ProcessReport,
    ProcessSpec,
    SyncPeers,
)
from paramserver.rpc import ConnectionPool, Identity, TcpNetwork

log = logging.getLogger(__name__)

MARK_VARIABLE = "_PARAMSERVER_PEER"
"""Marks a peer's descendants, so that those that have left its process group are found too."""
DIRECT_TIMEOUT = 2.0
"""Seconds for which a host that has a tunnel tries to connect directly."""
MAX_OUTPUT_BYTES = 512 << 10
"""The most output of all peers in one request."""
DRAIN_PATIENCE = 5
"""The time after which a draining peer counts as hung, as a multiple of ``recovery_timeout``."""


async def run_peers(job: PeersJob, directory: Path, leaving: asyncio.Event) -> None:
    """Run this host's peers for one driver, until the call is cancelled or the host has left.

    The peers and all their descendants are killed at the end, and whenever the driver has been silent
    for ``cluster.recovery_timeout``. They start again if the driver answers later.

    Args:
        job: The driver, and the commands that it may ask for.
        directory: An existing private directory for the peers' logs.
        leaving: Set this to drain the peers, and to tell the driver that the host has left.
    """
    peers = _HostPeers(job, directory)
    try:
        async with asyncio.TaskGroup() as group:
            following = group.create_task(peers.follow())
            await leaving.wait()
            await cancel_and_wait(following)
        await peers.leave()
    finally:
        await peers.close()


class _PeerProcess:
    """One process of a peer, with its descendants. A failure to start it is reported as its exit."""

    def __init__(
        self, restarts: int, command: PeerCommand, bootstrap: BootstrapInfo, file: Path
    ) -> None:
        self.restarts = restarts
        self.child: Child | None = None
        self._file = file
        self._mark = secrets.token_hex(8)
        self._acknowledged = file.stat().st_size if file.exists() else 0
        self._reported = self._acknowledged
        variables = {**command.environment, MARK_VARIABLE: self._mark}
        try:
            self.child = Child(replace(command, environment=variables), file)
            self.child.send_bootstrap(bootstrap)
        except OSError as error:
            self._failure = f"cannot start its process: {error.strerror}\n"

    def report(self, limit: int) -> ProcessReport:
        """Return the process's state, with at most ``limit`` bytes of unacknowledged output."""
        if self.child is None:
            return ProcessReport(self.restarts, NotReady.exit_code, 0, self._failure.encode())
        code = self.child.process.poll()  # first, so that the output of an exit is complete
        output = b""
        with contextlib.suppress(OSError), self._file.open("rb") as file:
            file.seek(max(self._file.stat().st_size - limit, self._acknowledged))
            output = file.read(limit)
            self._reported = file.tell()
        return ProcessReport(self.restarts, code, self._acknowledged, output)

    def acknowledge(self) -> None:
        """Note that the driver has received the latest report."""
        self._acknowledged = self._reported

    def kill(self) -> None:
        """Kill the process and its descendants."""
        if self.child is not None:
            kill_group(self.child.process.pid)
            kill_marked(MARK_VARIABLE, self._mark)
            stop_children([self.child], grace=0.0)


class _HostPeers:
    """The peers of this host. The arguments are those of `run_peers`."""

    def __init__(self, job: PeersJob, directory: Path) -> None:
        host = job.host
        self._job = job
        self._driver = BootstrapInfo.decode(job.driver, "in a daemon's job")
        self._directory = directory
        self._cluster = job.cluster
        self._resources = HostResources(host.cores, host.gpu_variable, host.gpus, host.address)
        self._processes: dict[str, _PeerProcess] = {}
        self._route = self._driver.join
        identity = Identity(job.cluster.name, *new_identity(None, "daemon"))
        # A shared network would take the tunnel for its gateway, and hide that the other route is down.
        self._pools = {
            route: ConnectionPool(TcpNetwork(identity, self._driver.secret))
            for route in filter(None, (self._route, job.tunnel))
        }

    async def follow(self) -> None:
        """Start and stop peers as the driver says, until cancelled."""
        while True:
            try:
                async with asyncio.timeout(self._cluster.recovery_timeout + SYNC_INTERVAL):
                    desired = await self._sync()
            except TimeoutError:
                if self._processes:
                    log.warning("the driver at %s is silent: stopping the peers", self._route)
                desired = {}
            await self._reconcile(desired)

    async def leave(self) -> None:
        """Let the peers hand their slices and work to others, and then tell the driver."""
        children = [one.child for one in self._processes.values() if one.child is not None]
        for child in children:
            child.process.terminate()
        await _wait_for_exit(children, DRAIN_PATIENCE * self._cluster.recovery_timeout)
        await self._reconcile({})
        with contextlib.suppress(TimeoutError):  # the driver then takes the host for absent
            async with asyncio.timeout(self._cluster.timeout):
                await self._sync(has_left=True)

    async def close(self) -> None:
        """Stop all peers, and close the connections."""
        try:
            await self._reconcile({})
        finally:
            await asyncio.gather(*(pool.close() for pool in self._pools.values()))

    async def _sync(self, *, has_left: bool = False) -> Mapping[str, ProcessSpec]:
        """Report to the driver until it answers, and return the processes that it wants."""
        backoff = Backoff()
        timeout = self._cluster.timeout + SYNC_INTERVAL
        while True:
            for route in dict.fromkeys([self._route, *self._pools]):
                if not await self._connect(route):
                    continue
                limit = min(MAX_LOG_BYTES, MAX_OUTPUT_BYTES // max(len(self._processes), 1))
                reports = {name: one.report(limit) for name, one in self._processes.items()}
                request = SyncPeers(self._job.host.name, self._resources, reports, has_left)
                try:
                    reply = await self._pools[route].request(route, request, timeout=timeout)
                except ParamserverError as error:
                    log.info("no answer from the driver at %s: %s", route, error)
                    await self._pools[route].drop(route)  # this machine may have a new address
                    break
                for process in self._processes.values():
                    process.acknowledge()
                return reply.processes
            await backoff.sleep()

    async def _connect(self, route: str) -> bool:
        """Try to reach the driver at the address ``route``, and return True on success.

        If the route has changed, this host's peers are stopped, because they still use the old one.
        """
        timeout = self._cluster.timeout if self._job.tunnel in (None, route) else DIRECT_TIMEOUT
        try:
            await self._pools[route].connection(route, timeout)
        except ParamserverError as error:
            log.debug("cannot reach the driver at %s: %s", route, error)
            return False
        if route != self._route:
            self._route = route
            await self._reconcile({})
        return True

    async def _reconcile(self, desired: Mapping[str, ProcessSpec]) -> None:
        unwanted = [
            self._processes.pop(name)
            for name, process in list(self._processes.items())
            if name not in desired or desired[name].restarts != process.restarts
        ]
        children = [process.child for process in unwanted if process.child is not None]
        try:
            for child in children:
                child.close_lifeline()
            await _wait_for_exit(children, STOP_TIMEOUT)
        finally:
            for process in unwanted:
                process.kill()
        for name, spec in desired.items():
            if name not in self._processes:
                self._processes[name] = self._start(name, spec)

    def _start(self, name: str, spec: ProcessSpec) -> _PeerProcess:
        job = self._job
        command = job.templates.command(name, spec.peer, job.host, job.driver)
        command = replace(command, environment={**command.environment, **job.variables})
        tunneled = self._driver.tunneled or self._route == job.tunnel
        info = replace(self._driver, join=self._route, tunneled=tunneled)
        return _PeerProcess(spec.restarts, command, info, self._directory / f"{name}.log")


async def _wait_for_exit(children: list[Child], timeout: float) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while loop.time() < deadline:
        if all(child.process.poll() is not None for child in children):
            return
        await asyncio.sleep(POLL_INTERVAL)
