"""The `Launcher` for SSH, which keeps one login to each host for as long as the run lasts."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import replace
from typing import NoReturn

from paramserver.base import echo
from paramserver.errors import NotReady, TryAgain
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.children import POLL_INTERVAL
from paramserver.launch.launcher import (
    LOCALHOST,
    MAX_LOG_BYTES,
    HostPlan,
    LaunchJob,
    PeerStatus,
)
from paramserver.launch.managers.local import LOOPBACK
from paramserver.launch.managers.ssh.connection import AgentConnection, log_in
from paramserver.launch.managers.ssh.survey import describe_failure, prepare_host

RETRY_INTERVAL = 7.0
"""Seconds between logins to a host that is down. ``ufw limit`` bans six connections in 30 s."""
SUSPECT_AFTER = 5.0
"""Seconds of silence after which a host's peers no longer count as running."""
TUNNEL_PORTS = range(16_384, 32_768)
"""The ports for a host's end of a tunnel, which are below those that systems assign by themselves.

``ssh`` could let the server choose, but does not report that choice on a shared connection.
"""
TUNNEL_ATTEMPTS = 3
"""The number of ports that a host must refuse before it is taken to forbid tunnels."""


class SshLauncher:
    """A `Launcher` for the hosts in ``job.hosts``, which `survey_hosts` has prepared."""

    poll_interval = POLL_INTERVAL

    def __init__(self, job: LaunchJob) -> None:
        assert job.hosts is not None
        self._plan = plan = job.hosts
        self._stop = threading.Event()
        self._hosts = {name: _Host(name, job, plan, self._stop) for name in plan.placement.values()}
        self._threads = ThreadPoolExecutor(len(self._hosts), "ssh")
        self._serving: list[Future[None]] = []

    def connect(self) -> str:
        """Return this machine's address as the hosts see it, or loopback if they use SSH tunnels."""
        return self._plan.driver or LOOPBACK

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Have each peer start as soon as its host answers."""
        for name in names:
            self._hosts[self._plan.placement[name]].request(name)
        if not self._serving:
            self._serving = [
                self._threads.submit(copy_context().run, host.serve, bootstrap)
                for host in self._hosts.values()
            ]

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each peer's status."""
        for future in filter(Future.done, self._serving):
            future.result()  # raises what a thread did not expect
        statuses: dict[str, PeerStatus] = {}
        for host in self._hosts.values():
            statuses |= host.statuses()
        return statuses

    def logs(self, name: str) -> str:
        """Return the end of a peer's output."""
        return self._hosts[self._plan.placement[name]].output.get(name, "")

    def stop(self) -> None:
        """Close all SSH connections, which makes the agent on each host stop its peers."""
        self._stop.set()
        self._threads.shutdown()


class _Host:
    """The peers of one host. `serve` runs on a thread of its own.

    That thread changes the status only of a pending or running peer, and `request` only that of a new
    or exited one, so they need no lock.

    Attributes:
        output: The end of each peer's output.
    """

    def __init__(self, name: str, job: LaunchJob, plan: HostPlan, stop: threading.Event) -> None:
        self._name = name
        self._job = job
        self._plan = plan
        self._stop = stop
        self._peers: dict[str, PeerStatus] = {}
        self._waiting = PeerStatus("pending", f"logging in to {name}", host=name)
        self._is_down = name in plan.down
        self._is_silent = False
        self.output: dict[str, str] = {}

    def request(self, peer: str) -> None:
        """Ask for a peer to be started."""
        self._peers[peer] = PeerStatus("pending")

    def statuses(self) -> dict[str, PeerStatus]:
        """Return the status of each peer that was requested."""
        statuses = self._peers.copy()
        for peer, status in statuses.items():
            if status.state == "pending":
                statuses[peer] = self._waiting
            elif status.state == "running" and self._is_silent:
                statuses[peer] = PeerStatus("pending", f"{self._name} is silent", host=self._name)
        return statuses

    def serve(self, bootstrap: BootstrapInfo) -> None:
        """Run the requested peers until the launcher stops, and log in again whenever necessary."""
        while not self._stop.is_set():
            try:
                self._serve_login(bootstrap)
            except (NotReady, TryAgain) as error:
                if self._stop.is_set():
                    return
                self._record_failure(error)
                if isinstance(error, NotReady):
                    return
            self._stop.wait(RETRY_INTERVAL)

    def _record_failure(self, error: NotReady | TryAgain) -> None:
        name = self._name
        blocked = isinstance(error, NotReady)
        if blocked or not self._is_down:
            echo(describe_failure(name, error))
        self._is_down = True
        self._waiting = PeerStatus("pending", f"{name}: {error}", host=name, blocked=blocked)
        for peer, status in self._peers.items():
            if status.state == "running":
                self._peers[peer] = PeerStatus("exited", host=name)

    def _serve_login(self, bootstrap: BootstrapInfo) -> None:
        """Log in, and run the peers until the connection raises an error."""
        name = self._name
        plan = self._plan
        config = self._job.config.ssh
        if name == LOCALHOST or plan.driver is not None:
            with log_in(name, config, plan.timeout, self._stop) as connection:
                self._check_direct(connection)
                self._run_peers(connection, bootstrap)
        for _ in range(TUNNEL_ATTEMPTS):
            port = secrets.choice(TUNNEL_PORTS)
            entrance = f"{LOOPBACK}:{port}"
            forward = ["-R", f"{entrance}:{bootstrap.join}"]
            with log_in(name, config, plan.timeout, self._stop, forward) as connection:
                # ExitOnForwardFailure would also apply to the forwardings in the user's configuration.
                if f"forwarding failed for listen port {port}" not in connection.errors:
                    self._run_peers(connection, replace(bootstrap, join=entrance, tunneled=True))
        raise NotReady(
            "its SSH server refuses `ssh -R`: set AllowTcpForwarding there, or open the firewalls "
            "between the machines"
        )

    def _check_direct(self, connection: AgentConnection) -> None:
        """Raise `NotReady` if a host that was down at the run's start can be reached only by SSH.

        A run that has started with direct connections cannot add a tunnel later.
        """
        driver = self._plan.driver
        job = self._job
        if driver is None or self._name not in self._plan.down or job.config.ssh.tunnel is False:
            return
        if not connection.is_direct(driver, advertised=job.advertise is not None):
            raise NotReady(
                "only SSH reaches it, and this run has started with direct connections: set "
                "launch.ssh.tunnel=true next time"
            )

    def _run_peers(self, connection: AgentConnection, bootstrap: BootstrapInfo) -> NoReturn:
        prepare_host(self._name, connection, self._job.config.ssh, self._plan.packages)
        if self._is_down:
            echo(f"{self._name}: ready, and joining the run")
        self._is_down = False
        while True:
            self._is_silent = connection.silence > SUSPECT_AFTER
            for peer, status in self._peers.items():
                if status.state == "pending":
                    self._start_peer(peer, connection, bootstrap)
            match connection.receive():
                case {"kind": "output", "name": peer, "text": text}:
                    self.output[peer] = (self.output[peer] + text)[-MAX_LOG_BYTES:]
                case {"kind": "exited", "name": peer, "code": code}:
                    self._peers[peer] = PeerStatus("exited", exit_code=code, host=self._name)

    def _start_peer(self, peer: str, connection: AgentConnection, bootstrap: BootstrapInfo) -> None:
        command = self._job.commands[peer]
        connection.send(
            "start",
            name=peer,
            arguments=["-P", "-m", command.module, *command.with_options("--lifeline")],
            variables=command.environment,
            bootstrap=bootstrap.encode().decode(),
        )
        self.output[peer] = ""
        self._peers[peer] = PeerStatus("running", host=self._name)
