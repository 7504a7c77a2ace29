"""Provides the daemons for a driver that stays on the user's machine.

They ask the driver which peers to run, as all daemons do. But they do nothing else, and each ends with
its login, so that no process outlives the user's command.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace

from paramserver.config import ClusterConfig
from paramserver.errors import NotReady
from paramserver.launch import (
    LOCALHOST,
    LOOPBACK,
    BootstrapInfo,
    LaunchJob,
    Packages,
    PeerStatus,
    SurveyedHost,
)
from paramserver.remote.daemon.job import PeersJob
from paramserver.remote.daemon.launcher import AdmitHost, DaemonLauncher
from paramserver.remote.daemon.login import HostLogin, choose_port
from paramserver.remote.ssh.connection import AgentConnection, log_in

TUNNEL_ATTEMPTS = 3
"""The number of ports that a host must refuse before it is taken to forbid tunnels."""


class LocalDriverLauncher(DaemonLauncher):
    """A `DaemonLauncher` that keeps a login to each host while it is `serving`.

    Attributes:
        job: The peers, and how to log in.
        packages: What the hosts must install.
        cluster: The cluster's name and timeouts.
        variables: The user's environment variables for the peers.
    """

    def __init__(
        self, job: LaunchJob, packages: Packages, cluster: ClusterConfig, variables: dict[str, str]
    ) -> None:
        assert job.hosts is not None
        self._placed = list(dict.fromkeys(job.hosts.placement.values()))
        # A host that reboots gets a new login, so a run that needs it may wait for it.
        super().__init__(job, self._placed, awaited=self._placed)
        self.job = job
        self.packages = packages
        self.cluster = cluster
        self.variables = variables
        self._logins: dict[str, _PeersLogin] = {}

    @contextlib.asynccontextmanager
    async def serving(self, admit: AdmitHost) -> AsyncIterator[None]:
        """Answer the daemons inside the context, and then log out."""
        try:
            async with super().serving(admit):
                yield
        finally:
            await asyncio.gather(*(asyncio.to_thread(one.close) for one in self._logins.values()))

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Have each peer start as soon as its host answers."""
        if not self._logins:
            self._logins = {host.name: _PeersLogin(host, self, bootstrap) for host in self._placed}
        super().start(names, bootstrap)

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each peer's status, with the reason if its host cannot be reached."""
        for host, login in self._logins.items():
            is_blocked = login.has_ended
            error = "logging in" if login.is_first else login.error
            if error is not None:
                self._lose_login(host, str(error), is_blocked=is_blocked)
        return super().poll()


class _PeersLogin(HostLogin):
    """Keeps a daemon with a `PeersJob` on a host, and forwards the driver's port if necessary."""

    def __init__(
        self, host: SurveyedHost, launcher: LocalDriverLauncher, driver: BootstrapInfo
    ) -> None:
        self._launcher = launcher
        self._driver = driver
        self._is_late = not host.is_ready
        submission = f"peers-{secrets.token_hex(4)}"
        super().__init__(host, submission, launcher.job.config.ssh, launcher.packages)

    def _serve_login(self) -> None:
        name = self.host.name
        timeout = self._launcher.cluster.recovery_timeout
        if name == LOCALHOST or self._launcher.plan.driver is not None:
            with log_in(name, self._config, timeout, self._stop) as connection:
                self._check_direct(connection)
                self._run_daemon(connection, self._driver)
            return
        for _ in range(TUNNEL_ATTEMPTS):
            port = choose_port()
            tunnel = replace(self._driver, join=f"{LOOPBACK}:{port}", tunneled=True)
            forward = ["-R", f"{tunnel.join}:{self._driver.join}"]
            with log_in(name, self._config, timeout, self._stop, forward) as connection:
                # ExitOnForwardFailure would also apply to the forwardings in the user's configuration.
                if f"forwarding failed for listen port {port}" not in connection.errors:
                    self._run_daemon(connection, tunnel)
                    return
        raise NotReady(
            "its SSH server refuses `ssh -R`: set AllowTcpForwarding there, or open the firewalls "
            "between the machines"
        )

    def _check_direct(self, connection: AgentConnection) -> None:
        """Raise `NotReady` if a host that was down at the run's start can be reached only by SSH.

        A run that has started with direct connections cannot add a tunnel later.
        """
        address = self._launcher.plan.driver
        if address is None or not self._is_late or self._config.tunnel is False:
            return
        if not connection.is_direct(address, advertised=self._launcher.job.advertise is not None):
            raise NotReady(
                "only SSH reaches it, and this run has started with direct connections: set "
                "launch.ssh.tunnel=true next time"
            )

    def _run_daemon(self, connection: AgentConnection, driver: BootstrapInfo) -> None:
        """Start the daemon, and return once it has exited."""
        self._prepare(connection)
        job = PeersJob(
            host=self.host,
            cluster=self._launcher.cluster,
            templates=self._launcher.plan.templates,
            variables=self._launcher.variables,
            driver=driver.encode(),
        )
        self._start_daemon(connection, job, outlives=False)
        self._record_success()
        exited = connection.wait_for("exited")
        self._check_exit(exited["code"], exited["output"])
