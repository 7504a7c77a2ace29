"""The `Launcher` of a driver that runs on a host. As kubelets do, the daemons ask it what to run."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from paramserver.base import Notifier, echo
from paramserver.daemon.peer_messages import (
    SYNC_INTERVAL,
    DesiredPeers,
    ProcessReport,
    ProcessSpec,
    SyncPeers,
)
from paramserver.errors import NotReady, TryAgain
from paramserver.launch import (
    KILL_TIMEOUT,
    MAX_LOG_BYTES,
    POLL_INTERVAL,
    STOP_TIMEOUT,
    BootstrapInfo,
    LaunchJob,
    PeerCommand,
    PeerStatus,
    SurveyedHost,
)
from paramserver.rpc import Request, Response, collect_handlers, handles

SILENT_AFTER = 3.0
"""Seconds of silence after which a host's peers no longer count as running."""
ABSENT_AFTER = 15.0
"""Seconds of silence after which the run no longer waits for a host."""
_NO_REPORT = ProcessReport(-1, None, 0, b"")

AdmitHost = Callable[[SurveyedHost], Mapping[str, PeerCommand]]
"""Adds a host to the run, and returns its peers, whose names no earlier peer has had."""


@dataclass(slots=True)
class _Host:
    """The launcher's record of a host. A host that is removed and added again gets a new record."""

    name: str
    is_planned: bool  # False if its peers are placeholders, because its resources are unknown
    heard_at: float = 0.0
    running: set[str] = field(default_factory=set)


@dataclass(slots=True)
class _Process:
    """The command and the last reported state of the process that should run a peer."""

    host: _Host
    command: PeerCommand
    restarts: int = 0
    was_cut_off: bool = False
    report: ProcessReport = _NO_REPORT
    earlier_output: bytes = b""

    @property
    def output(self) -> bytes:
        return (self.earlier_output + self.report.output)[-MAX_LOG_BYTES:]

    def record(self, report: ProcessReport) -> None:
        if report.restarts != self.restarts or self.report.exit_code is not None:
            return
        if report.offset != self.report.offset:  # otherwise, it repeats the last report's output
            self.earlier_output = self.output
        self.report = report


class DaemonLauncher:
    """A `Launcher` for the hosts in ``job.hosts``, and for any other host whose daemon asks.

    Use it inside `serving`. The supervisor's thread only replaces the record of a peer that has exited,
    which the event loop no longer changes, so they need no lock.

    The peers of a silent host do not count as exited. They are still wanted, so its daemon keeps them
    or starts them anew when it returns, however often that happens.

    Attributes:
        handlers: The handlers to add to the driver's peer.
    """

    poll_interval = POLL_INTERVAL

    def __init__(self, job: LaunchJob, hosts: Sequence[SurveyedHost], address: str) -> None:
        assert job.hosts is not None
        self._address = address
        self._hosts = {host.name: _Host(host.name, host.is_ready) for host in hosts}
        self._own = hosts[0].name
        self._processes = {
            name: _Process(self._hosts[job.hosts.placement[name]], command)
            for name, command in job.commands.items()
        }
        self._is_stopped = False
        self._changes = Notifier()
        self.handlers = collect_handlers(self)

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
        """Return the address at which the other hosts reach this one."""
        return self._address

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Ask for new processes for the peers that have exited. The daemons know ``bootstrap``."""
        for name in names:
            old = self._processes[name]
            if old.report.exit_code is not None:
                self._processes[name] = _Process(old.host, old.command, old.restarts + 1)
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

    def _silence(self, host: _Host) -> float:
        return self._loop.time() - host.heard_at

    def _status(self, name: str, process: _Process) -> PeerStatus:
        host = process.host
        code = process.report.exit_code
        if self._hosts.get(host.name) is not host:
            return PeerStatus("exited", "its host has left the run", host=host.name, final=True)
        if code is not None:
            excused = process.was_cut_off and code in (TryAgain.exit_code, NotReady.exit_code)
            return PeerStatus("exited", exit_code=code, host=host.name, excused=excused)
        silence = self._silence(host)
        if not host.is_planned or (silence > ABSENT_AFTER and host.name != self._own):
            return PeerStatus("absent", host=host.name)
        if silence > SILENT_AFTER:
            return PeerStatus("pending", f"{host.name} is silent", host=host.name)
        return PeerStatus("running" if name in host.running else "pending", host=host.name)

    @handles(SyncPeers)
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
        unchanged = {name: ProcessSpec(one.restarts, "") for name, one in message.processes.items()}
        await self._changes.until(lambda: self._desired(host) != unchanged, SYNC_INTERVAL)
        return Response(DesiredPeers(self._desired(host)))

    def _add_host(self, message: SyncPeers) -> _Host:
        host = _Host(message.host, is_planned=True, heard_at=self._loop.time())
        commands = self._admit(SurveyedHost(host.name, True, **message.resources._asdict()))
        self._hosts[host.name] = host
        self._processes |= {name: _Process(host, command) for name, command in commands.items()}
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
        host.heard_at = self._loop.time()

    def _desired(self, host: _Host) -> dict[str, ProcessSpec]:
        return {
            name: ProcessSpec(one.restarts, "" if name in host.running else one.command.encode())
            for name, one in self._processes.items()
            if one.host is host and one.report.exit_code is None and not self._is_stopped
        }
