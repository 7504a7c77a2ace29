"""Connects a command to the daemons of a run that lives on SSH hosts."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress
from operator import attrgetter
from urllib.parse import quote

from nodes.run.detached.handle import ProjectWriter
from nodes.run.detached.output import REMOTE_PREFIX
from nodes.run.detached.ssh.ending import delete_from_hosts
from nodes.run.detached.ssh.record import RunRecord
from nodes.run.progress_bar import show_transfer
from paramserver.base import (
    POLL_INTERVAL,
    announce,
    connect_to,
    echo,
    gather_or_cancel,
    new_identity,
    replace_in_echo,
)
from paramserver.checkpoint import open_directory
from paramserver.cli import ClusterTarget
from paramserver.config import split_address
from paramserver.errors import NotReady, ParamserverError, TryAgain, UserError
from paramserver.launch import LOCALHOST, LOOPBACK, register_local_run
from paramserver.remote import (
    SUBMISSION_KEY,
    TUNNEL_TIMEOUT,
    DaemonLogin,
    DriverSpec,
    Failover,
    Membership,
    Relays,
    StoredRuns,
    SubmitterCopy,
    voters,
)
from paramserver.remote.daemon.messages import Appointment, DaemonReport, DriverEndpoint
from paramserver.rpc import ConnectionPool, Identity, Routes, TcpNetwork, relay_connections

CHECK_INTERVAL = 0.05
"""Seconds between checks while waiting for an SSH login, which runs on another thread."""


class SshRun:
    """A `DetachedRun` on SSH hosts. Get an instance from `connect`.

    It logs in to a host only when it first needs that host.

    Attributes:
        record: The run's record.
        copy: This machine's copy of the run, from which a takeover can continue it.
        failover: Finds and replaces the driver's host.
        logins: The logins that were started, by host.
    """

    def __init__(self, record: RunRecord, receiver: ProjectWriter | None) -> None:
        info = record.read()
        info.require_compatible()
        self.record = record
        self.name = info.daemons.run
        self.directory = info.short_directory
        self.options: Sequence[str] = ()
        self.receiver = receiver
        self.logins: dict[str, DaemonLogin] = {}
        self._cluster = info.daemons.cluster
        self._secret = bytes.fromhex(info.daemons.secret)
        self._cleanup = contextlib.AsyncExitStack()
        storage = open_directory(record.folder, needs_links=False).sub(record.copy.name)
        self.copy = SubmitterCopy(storage, self.name, record.copy)
        self._cleanup.callback(self.copy.close)
        self._relays: Relays
        identity = Identity(self._cluster.name, *new_identity(None), "client")
        network = TcpNetwork(identity, self._secret, idle_timeout=TUNNEL_TIMEOUT)
        # A heartbeat must not wait behind a checkpoint.
        self._control = ConnectionPool(network)
        self._transfers = ConnectionPool(network)
        self.failover = Failover(
            daemons=lambda: {name: one.address for name, one in self.logins.items() if one.address},
            load=lambda: record.read().appointment,
            save=self._save,
            desired=self._membership,
            pool=self._control,
            cluster=self._cluster,
            echo=echo,
            is_logging_in=self._is_logging_in,
            is_down=lambda host: host in self.logins and self.logins[host].is_down,
        )
        patient = self._cluster.model_copy(
            update={"timeout": max(self._cluster.timeout, TUNNEL_TIMEOUT)}
        )
        self.runs = StoredRuns(
            self._locate, self._transfers, patient, "the driver's host", self.find_driver
        )

    @classmethod
    @contextlib.asynccontextmanager
    async def connect(
        cls, record: RunRecord, receiver: ProjectWriter | None = None
    ) -> AsyncIterator[SshRun]:
        """Yield a connection to a recorded run, whose returned files go to ``receiver``."""
        run = cls(record, receiver)
        async with run._cleanup:
            run._cleanup.push_async_callback(run._close)
            run._relays = Relays(
                daemon=await run._relay(run._connect_to_daemon),
                driver=await run._relay(partial(run._connect_to_driver, attrgetter("address"))),
                submitted=record.copy / SUBMISSION_KEY,
            )
            # A message about the run is one line, so any further line comes from a host's text.
            try:
                with replace_in_echo("\n", f"\n{REMOTE_PREFIX}"):
                    yield run
            except ParamserverError as error:
                error.text = error.text.replace("\n", f"\n{REMOTE_PREFIX}")
                raise

    async def _close(self) -> None:
        await asyncio.gather(self._control.close(), self._transfers.close())
        await asyncio.gather(*(asyncio.to_thread(one.close) for one in self.logins.values()))

    def log_in(self, host: str) -> DaemonLogin:
        """Return the login to one of the run's hosts, and start it if necessary."""
        info = self.record.read()
        login = self.logins.get(host)
        is_back = (
            login is not None and login.has_ended and not login.restarts and host in info.hosts
        )
        if login is None or is_back:
            surveyed = (info.removed | info.hosts)[host]
            login = DaemonLogin(surveyed, info.daemons, info.config, info.packages, self._relays)
            self.logins[host] = login
        return login

    async def wait_for_logins(self, hosts: Iterable[str]) -> None:
        """Log in to ``hosts``, and wait until each first attempt has succeeded, failed or timed out."""
        names = [self.log_in(host).host.name for host in hosts]
        while any(map(self._is_logging_in, names)):  # noqa: ASYNC110 (a thread ends each attempt)
            await asyncio.sleep(CHECK_INTERVAL)

    def _is_logging_in(self, host: str) -> bool:
        login = self.logins.get(host)
        return login is not None and login.is_first and not login.has_ended

    async def find_driver(self) -> Mapping[str, DaemonReport]:
        """Log in to the hosts if they can hold an election; see `Failover.find_driver`."""
        info = self.record.read()
        if info.is_closed or info.appointment is None:
            return {}
        for host in voters(info.appointment) & info.hosts.keys():
            self.log_in(host)
        return await self.failover.find_driver()

    async def confirm_end(self) -> None:
        """See `Failover.confirm_end`."""
        await self.find_driver()
        info = self.record.read()
        if not info.is_closed and info.appointment is not None:
            await self.failover.confirm_end()

    async def wait_for_driver_host(self) -> None:
        """Wait for the first attempt to log in to the driver's host.

        The method raises `TryAgain` if that has failed and no remote login is still active, and
        `UserError` if the run is not on its hosts.
        """
        if self.record.read().is_closed:
            raise UserError(f"run {self.name} is no longer on its hosts")
        appointment = self.record.read().appointment
        if appointment is None:
            raise UserError(f"run {self.name} has not reached its hosts")
        await self.wait_for_logins([appointment.host])
        remote = [login for name, login in self.logins.items() if name != LOCALHOST]
        error = self.logins[appointment.host].error
        if error is not None and all(login.has_ended for login in remote):
            raise TryAgain(f"cannot reach run {self.name} on {appointment.host}: {error}")

    async def _locate(self) -> list[str]:
        await self.wait_for_driver_host()
        return await self.failover.locate()

    def _save(self, appointment: Appointment) -> None:
        with self.record.editing() as info:
            if info.appointment is None or appointment.version >= info.appointment.version:
                info.appointment = appointment

    def _membership(self) -> Membership:
        info = self.record.read()
        hosts = []
        for name, surveyed in info.hosts.items():
            login = self.logins.get(name)
            is_connected = login is not None and login.error is None
            host = login.host if login is not None else surveyed
            hosts.append(replace(host, is_ready=host.is_ready and is_connected))
        outbound = tuple(host.name for host in hosts if host.address is None)
        job = DriverSpec(hosts=tuple(hosts)).model_dump_json()
        return Membership(tuple(info.hosts), outbound, job, info.proposers)

    async def supervise(self) -> None:
        """Keep the run going, and serve its status page on this machine, until cancelled."""
        await gather_or_cancel([self.manage_hosts(), self._expose_driver()])

    async def manage_hosts(self) -> None:
        """Keep a daemon on each host, and replace a lost driver. It needs the directory's lock."""
        push = partial(self.copy.push, self.runs, show_transfer)
        await gather_or_cancel(
            [self._follow_hosts(), self.failover.supervise(self.copy.stored, push)]
        )

    async def _follow_hosts(self) -> None:
        while True:
            info = self.record.read()
            if info.is_closed:
                return
            needed = [*info.hosts, *([info.appointment.host] if info.appointment else [])]
            for host in needed:
                self.log_in(host)
            for host, login in self.logins.items():
                login.restarts = host in needed
                if host in info.hosts and login.host != info.hosts[host]:  # it has come up late
                    with self.record.editing() as edited:
                        if host in edited.hosts:
                            edited.hosts[host] = login.host
            await asyncio.sleep(CHECK_INTERVAL)

    async def _endpoint(self) -> DriverEndpoint | None:
        report = await self.failover.report()
        return report.endpoint if report is not None else None

    async def operator_target(self) -> ClusterTarget:
        """Return the cluster of the run's current driver, or raise `NotReady` if it has none."""
        state = await self.runs.state(self.name)
        if state is None or state.ended:
            raise NotReady(f"run {self.name} has ended")
        if state.is_starting:
            raise NotReady(f"run {self.name} is still waiting for {state.waits_for}")
        endpoint = await self._endpoint()
        if endpoint is None:
            raise NotReady(
                f"run {self.name} has no driver now: `paramserver runs attach` waits for one"
            )
        return ClusterTarget(self._cluster, endpoint.secret, self._relays.driver, self.name)

    async def _expose_driver(self) -> None:
        """Let a browser, and commands such as ``status``, reach the run as if it were local."""
        connect = partial(self._connect_to_driver, attrgetter("status_address"))
        try:
            address = await self._relay(connect, self.record.read().status_port)
        except OSError as error:
            echo(f"warning: the status page gets another port than status.port: {error.strerror}")
            address = await self._relay(connect)
        shown = None
        with contextlib.ExitStack() as registration:
            while True:
                endpoint = await self._endpoint()
                if endpoint is not None and endpoint != shown:  # each driver has its own secrets
                    shown = endpoint
                    registration.close()
                    registration.enter_context(
                        register_local_run(
                            self.name, self._cluster.name, self._relays.driver, endpoint.secret
                        )
                    )
                    token = quote(str(endpoint.status_token), safe="")
                    announce(f"status page: http://{address}/?token={token}")
                await asyncio.sleep(POLL_INTERVAL)

    async def _relay(self, connect: Callable[[], Awaitable[socket.socket]], port: int = 0) -> str:
        """Listen on a loopback port that forwards to ``connect()``, and return its address."""
        listener = self._cleanup.enter_context(socket.create_server((LOOPBACK, port)))
        listener.setblocking(False)
        await self._cleanup.enter_async_context(relay_connections(listener, connect))
        return f"{LOOPBACK}:{listener.getsockname()[1]}"

    async def _tunnel(self) -> str:
        try:
            (address,) = await self.failover.locate()
        except NotReady as error:
            raise OSError(str(error)) from None
        return address

    async def _connect_to_daemon(self) -> socket.socket:
        return await connect_to(*split_address(await self._tunnel()), timeout=self._cluster.timeout)

    async def _connect_to_driver(
        self, choose: Callable[[DriverEndpoint], str | None]
    ) -> socket.socket:
        endpoint = await self._endpoint()
        target = choose(endpoint) if endpoint is not None else None
        if target is None:
            raise OSError("the run has no driver")
        return await Routes(self._secret, await self._tunnel()).connect(
            target, self._cluster.timeout
        )

    async def require_ended(self) -> None:
        """Raise `UserError` if the driver's host says that the run has not ended."""
        info = self.record.read()
        if not (info.is_closed or info.is_submitting) and info.appointment is not None:
            state = await self.runs.state(self.name)
            if state is not None and not state.ended:
                # A host that cannot write cannot record a stop either.
                raise UserError(
                    f"run {self.name} has not ended: `paramserver runs stop` ends it, and --force "
                    "deletes it as it is"
                )

    async def on_downloaded(self) -> None:
        """Free the hosts' disks, now that the results are here."""
        await self.delete()

    async def delete(self) -> None:
        """Delete the run from the hosts that answer, and warn of the others. The caches keep its data.

        Open logins are reused, because a new one takes time, and may need a touch of a hardware key.
        """
        self.record.close()
        logins = self.logins
        lost = [name for name, login in logins.items() if isinstance(login.error, TryAgain)]
        deleted = await gather_or_cancel(
            asyncio.to_thread(one.delete_run) for one in logins.values()
        )
        self.record.forget_hosts([*compress(logins, deleted)])
        try:
            await delete_from_hosts(self.record, purge=False, lost=lost)
        except TryAgain as error:
            echo(f"warning: {error}")
