"""The `Launcher` of a run over SSH. As kubelets do, the daemons ask it what to run."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from paramserver.base import Notifier, echo
from paramserver.errors import NotReady, TryAgain
from paramserver.launch import (
    KILL_TIMEOUT,
    LOOPBACK,
    MAX_LOG_BYTES,
    POLL_INTERVAL,
    STOP_TIMEOUT,
    BootstrapInfo,
    LaunchJob,
    PeerSpec,
    PeerStatus,
    SurveyedHost,
)
from paramserver.remote.daemon.peer_messages import (
    SYNC_INTERVAL,
    DesiredPeers,
    ProcessReport,
    ProcessSpec,
    SyncPeers,
)
from paramserver.rpc import Handler, Request, Response

SILENT_AFTER = 3.0
"""Seconds of silence after which a host's peers no longer count as running."""
ABSENT_AFTER = 15.0
"""Seconds of silence after which the run no longer waits for a host."""
_NO_REPORT = ProcessReport(-1, None, 0, b"")

AdmitHost = Callable[[SurveyedHost], Mapping[str, PeerSpec]]
"""Adds a host to the run, and returns its peers, whose names no earlier peer has had."""


@dataclass(slots=True)
class _Host:
    """The launcher's record of a host. A host that is removed and added again gets a new record."""

    name: str
    is_planned: bool  # False if its peers are placeholders, because its resources are unknown
    heard_at: float = 0.0
    running: set[str] = field(default_factory=set)
    failure: PeerStatus | None = None  # that of its peers while it has no login


@dataclass(slots=True)
class _Process:
    """The specification and the last reported state of the process that should run a peer."""

    host: _Host
    spec: PeerSpec
    restarts: int = 0
    was_cut_off: bool = False
    is_lost: bool = False
    report: ProcessReport = _NO_REPORT
    earlier_output: bytes = b""

    @property
    def has_exited(self) -> bool:
        return self.is_lost or self.report.exit_code is not None

    @property
    def output(self) -> bytes:
        return (self.earlier_output + self.report.output)[-MAX_LOG_BYTES:]

    def record(self, report: ProcessReport) -> None:
        if report.restarts != self.restarts or self.has_exited:
            return
        if report.offset != self.report.offset:  # otherwise, it repeats the last report's output
            self.earlier_output = self.output
        self.report = report


class DaemonLauncher:
    """A `Launcher` for the given hosts, and for any other host whose daemon asks.

    Use it inside `serving`. The supervisor's thread changes only the records of exited peers and of
    silent hosts, which the event loop leaves alone, so they need no lock.

    The peers of a silent host do not count as exited. They are still wanted, so its daemon keeps them
    or starts them anew when it returns, however often that happens.

    Args:
        job: The peers.
        hosts: The hosts with which the run starts.
        awaited: Those that never count as absent.

    Attributes:
        plan: The placement of the job's peers.
        handlers: The handlers to add to the driver's peer.
    """

    poll_interval = POLL_INTERVAL

    def __init__(
        self, job: LaunchJob, hosts: Sequence[SurveyedHost], awaited: Sequence[SurveyedHost]
    ) -> None:
        assert job.hosts is not None
        self.plan = job.hosts
        self._hosts = {host.name: _Host(host.name, host.is_ready) for host in hosts}
        self._awaited = {host.name for host in awaited}
        self._processes = {
            name: _Process(self._hosts[job.hosts.placement[name].name], spec)
            for name, spec in job.hosts.specs.items()
        }
        self._is_stopped = False
        self._changes = Notifier()
        self.handlers: dict[type, Handler] = {SyncPeers: self._sync}

    @contextlib.asynccontextmanager
    async def serving(self, admit: AdmitHost) -> AsyncIterator[None]:
        """Answer the daemons inside the context, and then wait briefly until their peers have ended."""
        self._admit = admit
        self._loop = asyncio.get_running_loop()
        for host in self._hosts.values():
            host.heard_at = self._loop.time()

        def have_ended() -> bool:
            hosts = self._hosts.values()
            return not any(host.running and self._silence(host) < SILENT_AFTER for host in hosts)

        try:
            yield
        finally:
            self.stop()
            self._changes.notify()
            await self._changes.until(have_ended, STOP_TIMEOUT + KILL_TIMEOUT)

    def connect(self) -> str:
        """Return the address at which the other hosts reach this one, or loopback behind tunnels."""
        return self.plan.driver or LOOPBACK

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Ask for new processes for the peers that have exited. The daemons know ``bootstrap``."""
        for name in names:
            old = self._processes[name]
            if old.has_exited:
                self._processes[name] = _Process(old.host, old.spec, old.restarts + 1)
        self._loop.call_soon_threadsafe(self._changes.notify)

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each peer's status."""
        return {name: self._status(name, one) for name, one in self._processes.copy().items()}

    def logs(self, name: str) -> str:
        """Return the end of a peer's output."""
        return self._processes[name].output.decode(errors="replace")

    def stop(self) -> None:
        """Have the daemons stop all peers."""
        self._is_stopped = True

    def _lose_login(self, name: str, reason: str, *, is_blocked: bool) -> None:
        """Record why a host has no login. Its peers have ended with that, unless it is still heard."""
        host = self._hosts.get(name)
        if host is not None and self._silence(host) > SILENT_AFTER:
            host.failure = PeerStatus("pending", f"{name}: {reason}", host=name, blocked=is_blocked)
            for peer in host.running:
                self._processes[peer].is_lost = True
            host.running = set()

    def _silence(self, host: _Host) -> float:
        return self._loop.time() - host.heard_at

    def _status(self, name: str, process: _Process) -> PeerStatus:
        host = process.host
        code = process.report.exit_code
        if self._hosts.get(host.name) is not host:
            return PeerStatus("exited", "its host has left the run", host=host.name, final=True)
        if process.has_exited:
            excused = process.was_cut_off and code in (TryAgain.exit_code, NotReady.exit_code)
            return PeerStatus("exited", exit_code=code, host=host.name, excused=excused)
        silence = self._silence(host)
        if host.name not in self._awaited and (silence > ABSENT_AFTER or not host.is_planned):
            return PeerStatus("absent", host=host.name)
        if host.failure is not None:
            return host.failure
        if silence > SILENT_AFTER:
            return PeerStatus("pending", f"{host.name} is silent", host=host.name)
        return PeerStatus("running" if name in host.running else "pending", host=host.name)

    async def _sync(self, request: Request[SyncPeers]) -> Response:
        message = request.message
        if message.has_left:
            if self._hosts.pop(message.host, None) is not None:
                echo(f"{message.host} has left the run")
            return Response(DesiredPeers({}))
        host = self._hosts.get(message.host)
        if host is None or not host.is_planned:
            host = self._add_host(message)
        self._record(host, message.processes)
        self._changes.notify()
        reported = {name: report.restarts for name, report in message.processes.items()}

        def has_news() -> bool:
            return reported != {name: spec.restarts for name, spec in self._desired(host).items()}

        await self._changes.until(has_news, SYNC_INTERVAL)
        return Response(DesiredPeers(self._desired(host)))

    def _add_host(self, message: SyncPeers) -> _Host:
        host = _Host(message.host, is_planned=True, heard_at=self._loop.time())
        specs = self._admit(SurveyedHost(host.name, True, **message.resources._asdict()))
        self._hosts[host.name] = host
        self._processes |= {name: _Process(host, spec) for name, spec in specs.items()}
        return host

    def _record(self, host: _Host, reports: Mapping[str, ProcessReport]) -> None:
        running = set()
        for name, report in reports.items():
            process = self._processes.get(name)
            if process is not None and process.host is host:
                process.was_cut_off |= self._silence(host) > SILENT_AFTER
                process.record(report)
                if report.exit_code is None and report.restarts == process.restarts:
                    running.add(name)
        host.running = running
        host.failure = None
        host.heard_at = self._loop.time()

    def _desired(self, host: _Host) -> dict[str, ProcessSpec]:
        return {
            name: ProcessSpec(one.restarts, one.spec)
            for name, one in self._processes.items()
            if one.host is host and not one.has_exited and not self._is_stopped
        }
