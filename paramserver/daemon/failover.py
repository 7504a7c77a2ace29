"""Decides, in the user's command, which SSH host runs the driver, and replaces a lost one.

The hosts hold no election. The command that has the lock of the run's directory is the only arbiter;
its record is the only authority. The invariant is that each term has one host, and that a command
accepts a reply only from the host of the recorded term. A term is therefore recorded durably before any
daemon hears of it, and `Failover.locate` reads the record again for each reply.

For example, host A is cut off in term 1. A command records term 2 for host B, and is killed before it
has told B. The next command repeats that appointment, or begins term 3 if B is gone too, but it never
gives term 2 to another host. Meanwhile, A may train on and even finish. Nobody reads its result, and
as soon as B or a command reaches it, A ends its driver and becomes an ordinary host.

The invariant depends on no timeout. A needless takeover only repeats the steps since the last copy. But
those can be a night's work if the copy is on the user's machine, so that machine's failure to reach a
host is no evidence by itself: it may just be offline.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping
from typing import NamedTuple, TypeVar

from paramserver.base import POLL_INTERVAL, Backoff, gather_or_cancel
from paramserver.config import ClusterConfig
from paramserver.daemon.messages import (
    Appoint,
    Appointment,
    CopyInfo,
    DaemonReport,
    DismissDaemon,
    ListenForDaemons,
)
from paramserver.errors import LockLost, NotReady, ParamserverError
from paramserver.launch import LOCALHOST
from paramserver.rpc import ConnectionPool, RequestMessage

A = TypeVar("A")
Reports = Mapping[str, DaemonReport]

MAX_REPORT_TIMEOUT = 5.0
"""The most seconds to wait for a host's report.

A silent host must not delay the next poll for long, because the other daemons exit if nobody contacts
them.
"""
MAX_EARLIER_TERMS = 16


class Membership(NamedTuple):
    """The hosts and the job that the user wants a run to have. `Appointment` describes the fields."""

    hosts: tuple[str, ...]
    outbound: tuple[str, ...] = ()
    job: str = ""


class Failover:
    """Finds the driver's host, and replaces it if it is lost. Create it on the event loop.

    Only the holder of the lock of the run's directory may call `start` and `supervise`.

    Args:
        daemons: Returns the address of each daemon to which there is a connection now, by host.
        load: Reads the recorded appointment, which another command may have replaced.
        save: Records an appointment durably.
        desired: Returns the hosts that the run should have.
        pool: Connections to the daemons.
        cluster: Supplies the timeouts.
        echo: Shows a line to the user.
        is_logging_in: Returns True while this command's first attempt to reach a host is under way.
        is_down: Returns True if there is evidence that a host is down, and this machine is not offline.
    """

    def __init__(
        self,
        daemons: Callable[[], Mapping[str, str]],
        load: Callable[[], Appointment | None],
        save: Callable[[Appointment], None],
        desired: Callable[[], Membership],
        pool: ConnectionPool,
        cluster: ClusterConfig,
        echo: Callable[[str], None],
        is_logging_in: Callable[[str], bool],
        is_down: Callable[[str], bool],
    ) -> None:
        self._daemons = daemons
        self._load = load
        self._save = save
        self._desired = desired
        self._pool = pool
        self._echo = echo
        self._is_logging_in = is_logging_in
        self._is_down = is_down
        self._patience = cluster.recovery_timeout
        self._timeout = min(cluster.timeout, MAX_REPORT_TIMEOUT)
        self._now = asyncio.get_running_loop().time
        self._reports: Reports = {}
        self._logging_in: set[str] = set()
        self._hands_over = False
        self._heard_at = -math.inf  # when the driver's host last answered this command
        self._missed_since = self._now()  # restarts when this machine wakes or goes online
        self._warnings: set[str] = set()  # since the run was last healthy

    async def locate(self) -> list[str]:
        """Return a list with the address of the driver's host, or raise `NotReady` if there is none."""
        appointment = self._load()
        if appointment is None:
            raise NotReady("the run has not been started")
        return [self._address(appointment.host)]

    async def report(self, host: str | None = None) -> DaemonReport | None:
        """Ask the daemon on ``host``, by default the driver's host, for its report.

        The result is None if the daemon does not answer, or is in another term.
        """
        appointment = self._load()
        if appointment is not None:
            host = host or appointment.host
            report = (await self._ask({host: Appoint()})).get(host)
            if report is not None and report.version[0] == appointment.term:
                return report
        return None

    async def start(self, host: str) -> None:
        """Make ``host`` the driver's host of a new run, which the caller then submits."""
        timeout = self._patience
        reply = await self._pool.request(self._address(host), ListenForDaemons(), timeout=timeout)
        appointment = Appointment(1, 0, host, reply.address, *self._desired())
        self._save(appointment)
        await self._pool.request(self._address(host), Appoint(appointment), timeout=timeout)
        await self._ask(dict.fromkeys(self._daemons(), Appoint(appointment)))

    async def wait_for_copy(self) -> str | None:
        """Wait until a second remote host could continue the run, and return it; None if none can.

        The wait is as long as the copy makes progress, because a standby that stalls reports a problem.
        """
        backoff = Backoff()
        copying_at = self._now()
        while self._now() - copying_at < self._patience:
            appointment = self._load()
            if appointment is None or not set(appointment.hosts) - {appointment.host, LOCALHOST}:
                return None
            report = await self.report()
            if report is not None and report.problem is not None:
                self._warn(report.problem)
                return None
            if report is not None and report.copy is not None and report.copy.ended:
                return None
            if report is not None and report.standby not in (None, LOCALHOST):
                if report.safe_step is not None:
                    return report.standby
                copying_at = self._now()
            await backoff.sleep()
        self._warn("no second host has copied the run")
        return None

    async def delete(self) -> list[str]:
        """End the run's processes and delete its files, and return the hosts that were not reached.

        The caller must have stopped restarting the daemons.
        """
        replies = await self._ask(dict.fromkeys(self._daemons(), DismissDaemon()))
        return [host for host in self._desired().hosts if host not in replies]

    async def supervise(self) -> None:
        """Keep the daemons alive and informed, and replace the driver's host if needed, until canceled.

        Raises:
            LockLost: A daemon knows a later term than the record.
        """
        self._missed_since = self._now()
        while True:
            started = self._now()
            was_online = self._is_online
            appointment = self._revise()
            # This comes first, because a host whose login ends during the round was not asked.
            hosts = (appointment.host, *appointment.hosts) if appointment is not None else ()
            self._logging_in = set(filter(self._is_logging_in, hosts))
            requests = {host: self._request_for(host, appointment) for host in self._daemons()}
            self._reports = await self._ask(requests)
            if self._has_slept(started) or self._is_online != was_online or not self._reports:
                self._missed_since = self._now()
            if appointment is not None and not self._has_slept(started):
                reason = self._reason_to_move(appointment)
                if reason is not None and await self._take_over(appointment, reason, started):
                    continue
            await asyncio.sleep(POLL_INTERVAL)
            if self._has_slept(started):
                self._missed_since = self._now()

    @property
    def _is_online(self) -> bool:
        return any(host != LOCALHOST for host in self._reports)

    def _has_slept(self, started: float) -> bool:
        """Return True if this process seems to have been suspended since the time ``started``.

        Polling the hosts has then taken longer than its timeouts allow, so their reports are stale.
        """
        return self._now() - started > 2 * (self._timeout + POLL_INTERVAL)

    def _revise(self) -> Appointment | None:
        """Update the saved `Appointment` to the hosts that the user wants, and return it, if any."""
        appointment = self._load()
        if appointment is None:
            return None
        revised = appointment._replace(**self._desired()._asdict())
        if revised != appointment:
            revised = revised._replace(revision=appointment.revision + 1)
            self._save(revised)
        return revised

    def _request_for(self, host: str, appointment: Appointment | None) -> Appoint:
        report = self._reports.get(host)
        if appointment and report and report.is_appointed and report.version == appointment.version:
            return Appoint(None, self._hands_over)
        return Appoint(appointment)

    def _reason_to_move(self, appointment: Appointment) -> str | None:
        """Return the reason why the driver must move to another host now, or None if it need not."""
        for host, one in self._reports.items():
            if one.version[0] > appointment.term:
                raise LockLost(f"{host} obeys a command that uses a copy of this run's directory")
        host = appointment.host
        report = self._reports.get(host)
        self._hands_over = False
        if report is None:
            return self._judge_silence(appointment)
        has_run = report.copy is not None and report.copy.term == appointment.term
        if report.drives or has_run:
            self._heard_at = self._now()
            self._missed_since = self._now()
        elif not self._knows_all_copies(appointment):
            return None
        if has_run and report.copy is not None and report.copy.ended:
            return None
        if not report.drives:
            return f"the run's processes on {host} have ended"
        if report.problem is None:
            self._warnings.clear()
        elif not self._warnings:  # its text may change with every attempt
            self._warn(report.problem)
        standby = self._reports.get(report.standby or "")
        if host not in appointment.hosts and standby is not None and report.safe_step is not None:
            self._hands_over = report.problem is None
            if not report.has_driver and standby.copy == report.copy:
                return f"{host} has handed the run over"
        return None

    def _judge_silence(self, appointment: Appointment) -> str | None:
        """Return the reason to replace a driver's host that does not answer, if there is one."""
        host = appointment.host
        if not self._knows_all_copies(appointment):
            return None
        if host not in appointment.hosts:
            return f"{host} was removed"
        reports = {
            name: one for name, one in self._reports.items() if one.version[0] == appointment.term
        }
        is_heard = self._now() - self._heard_at < self._patience or any(
            one.has_heard and one.silence < self._patience for one in reports.values()
        )
        is_witnessed = any(
            one.silence >= self._patience and (name != LOCALHOST or self._is_down(host))
            for name, one in reports.items()
        )
        has_result = any(
            one.copy and one.copy.ended and one.copy.term == appointment.term
            for one in reports.values()
        )
        if has_result or (is_witnessed and not is_heard):
            return f"{host} does not answer"
        if self._now() - self._missed_since > self._patience + 3 * self._timeout:
            self._warn(
                f"this machine cannot reach {host}, which may still be training: if it is gone, "
                "`paramserver runs remove-host` continues the run without it"
            )
        return None

    def _knows_all_copies(self, appointment: Appointment) -> bool:
        """Return True once every host that may hold a better copy has had its time to answer."""
        missing = {appointment.host, *appointment.hosts} - self._reports.keys()
        if not self._reports or missing & self._logging_in:
            return False
        waited = self._now() - self._missed_since
        return waited >= (self._patience if missing - {appointment.host} else self._timeout)

    async def _take_over(self, old: Appointment, reason: str, started: float) -> bool:
        """Record a new term for the host with the best copy, and return True if that was done."""
        copies = {host: one.copy for host, one in self._reports.items() if one.copy is not None}
        if not copies:
            self._warn(f"{reason}, and no reachable host has a copy of the run")
            return False
        host = _best_host(copies, old)
        reply = (await self._ask({host: ListenForDaemons()})).get(host)
        if reply is None:
            self._warn(f"{reason}, and {host} cannot accept the other hosts' connections")
        if reply is None or self._has_slept(started):
            return False
        earlier = (*old.earlier, old.address)[-MAX_EARLIER_TERMS:]
        new = old._replace(
            term=old.term + 1, revision=0, host=host, address=reply.address, earlier=earlier
        )
        self._save(new)
        self._heard_at = self._now()
        self._missed_since = self._now()
        if copies[host].ended:
            self._echo(f"{reason}: the run has ended, and {host} has its result")
        else:
            origin = f"step {copies[host].step}"
            if not copies[host].step:  # a resumed run has its checkpoint among its inputs
                origin = "the step at which it was submitted"
            self._echo(f"{reason}: the run continues on {host} from {origin}")
            if host == LOCALHOST:
                self._echo("the run now trains only while this command is attached")
        return True

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self._echo(f"warning: {text}")
        self._warnings.add(text)

    def _address(self, host: str) -> str:
        address = self._daemons().get(host)
        if address is None:
            raise NotReady(f"there is no connection to {host}")
        return address

    async def _ask(self, requests: Mapping[str, RequestMessage[A]]) -> dict[str, A]:
        """Send each host its request, and return the replies of those that answer in time."""
        replies: dict[str, A] = {}

        async def ask(host: str) -> None:
            with contextlib.suppress(ParamserverError):
                replies[host] = await self._pool.request(
                    self._address(host), requests[host], timeout=self._timeout
                )

        await gather_or_cancel(map(ask, requests))
        return replies


def _best_host(copies: Mapping[str, CopyInfo], appointment: Appointment) -> str:
    """Return the host that has the most advanced copy of the run.

    A later term takes precedence over a later step. The steps of a deposed driver are therefore used
    only if no later driver has left a copy.
    """

    def rank(host: str) -> tuple[int, ...]:
        copy = copies[host]
        is_wanted = host in appointment.hosts
        is_reachable = host not in appointment.outbound
        return copy.term, copy.ended, copy.step, is_wanted, is_reachable, host == appointment.host

    return max(sorted(copies), key=rank)
