"""Appoints, in the user's command, the SSH host that runs the driver, and replaces a lost one.

The invariant is that each term has one host, and that a command accepts a reply only from the host of
the recorded term. Only the command that has the lock of the run's directory begins a term. It records
that durably before any daemon hears of it, and `Failover.locate` reads the record again for each reply.

For example, host A is cut off. A command records a new term for host B, and is killed before it has
told B. The next command repeats that appointment, or begins another term if B is gone too, but it never
gives B's term to another host. Meanwhile, A may train on and even finish. Nobody reads its result, and
as soon as B or a command reaches it, A ends its driver and becomes an ordinary host.

Three or more hosts can also hold an `election` without a command. Every command therefore asks them for
a later term before it reads the run, and records that term; see `Failover.find_driver`.

The invariant depends on no timeout. `takeover` decides when a new term is worth the steps that it
repeats; this module polls the daemons for it, and carries out its decisions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from paramserver.base import (
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    Backoff,
    cancel_and_wait,
    join_first,
)
from paramserver.config import ClusterConfig
from paramserver.errors import (
    BadCheckpoint,
    BlobUnavailable,
    LockLost,
    NotReady,
    ParamserverError,
    TryAgain,
)
from paramserver.launch import LOCALHOST
from paramserver.remote.daemon.lifecycle import DaemonRole
from paramserver.remote.daemon.messages import (
    Appoint,
    Appointment,
    CopyInfo,
    DaemonReport,
    ListenForDaemons,
)
from paramserver.remote.daemon.polling import ask_daemons, report_timeout
from paramserver.remote.daemon.service import describe_copy
from paramserver.remote.daemon.takeover import Poll, Takeover, TakeoverState
from paramserver.remote.daemon.terms import adopt_latest, begin_term, is_majority, next_term, voters
from paramserver.remote.detached.stored import StoredRun
from paramserver.rpc import ConnectionPool, RequestMessage

Reports = Mapping[str, DaemonReport]


class Membership(NamedTuple):
    """The hosts and the job that the user wants a run to have. `Appointment` describes the fields."""

    hosts: tuple[str, ...]
    outbound: tuple[str, ...] = ()
    job: str = ""
    proposers: tuple[str, ...] = ()


@dataclass(eq=False, repr=False)
class Failover:
    """Finds the driver's host, and replaces it if it is lost. Create it on the event loop.

    Only the holder of the lock of the run's directory may call `start` and `supervise`.

    Args:
        daemons: Returns the address of each daemon to which there is a connection now, by host.
        load: Reads the recorded appointment, which another command may have replaced.
        save: Records an appointment durably, unless the record has a later version by now.
        desired: Returns the hosts that the run should have.
        pool: Connections to the daemons.
        cluster: Supplies the timeouts.
        echo: Shows a line to the user.
        is_logging_in: Returns True while this command's first attempt to reach a host is under way.
        is_down: Returns True if there is evidence that a host is down, and this machine is not offline.
    """

    daemons: Callable[[], Mapping[str, str]]
    load: Callable[[], Appointment | None]
    save: Callable[[Appointment], None]
    desired: Callable[[], Membership]
    pool: ConnectionPool
    cluster: ClusterConfig
    echo: Callable[[str], None]
    is_logging_in: Callable[[str], bool]
    is_down: Callable[[str], bool]

    def __post_init__(self) -> None:
        self._patience = self.cluster.recovery_timeout
        self._timeout = report_timeout(self.cluster)
        self._now = asyncio.get_running_loop().time
        self._damaged: CopyInfo | None = None  # this machine's copy, if it could not be sent
        self._warnings: set[str] = set()  # since the run was last healthy

    async def locate(self) -> list[str]:
        """Return a list with the address of the driver's host, or raise `NotReady` if there is none."""
        return [self._address(self._recorded().host)]

    async def find_driver(self) -> Reports:
        """Record the term of any election that the hosts have held, and return their reports.

        A majority has obeyed each elected host. So the method returns as soon as the hosts that have
        not answered are no majority, or else once the first login to each of them has failed.
        """
        while (appointment := self.load()) is not None and (everyone := voters(appointment)):
            is_logging_in = any(map(self.is_logging_in, everyone))
            reports = await self._ask(dict.fromkeys(self.daemons(), Appoint()))
            self._learn(reports, None)
            silent = sorted(everyone - reports.keys())
            if not is_majority(appointment, silent):
                return reports
            if not is_logging_in:
                if reports:  # otherwise this machine is offline, which its logins report
                    self._warn(f"{join_first(silent)} do not answer, and may have elected a driver")
                return reports
            await asyncio.sleep(MIN_RETRY_DELAY)
        return {}

    async def confirm_end(self) -> None:
        """Wait until the hosts that do not know that the run has ended are too few to continue it.

        The end of its driver is not enough. If that host is cut off from the others, they take it for
        lost, and elect a successor.

        Raises:
            TryAgain: A majority is silent, or has not heard of the end within ``cluster.timeout``.
        """
        deadline = self._now() + self.cluster.timeout
        while True:
            reports = await self.find_driver()
            appointment = self._recorded()
            told = {
                host
                for host, report in reports.items()
                if not (report.may_elect or report.has_driver)
            }
            others = sorted(voters(appointment) - told)
            if not is_majority(appointment, others):
                return
            if self._now() >= deadline:
                raise TryAgain(f"{join_first(others)} were not told to stop, and may train on")
            await asyncio.sleep(POLL_INTERVAL)

    async def report(self, host: str | None = None) -> DaemonReport | None:
        """Ask the daemon on ``host``, by default the driver's host, for its report.

        The result is None if the daemon does not answer, or is in another term.
        """
        appointment = self.load()
        if appointment is not None:
            host = host or appointment.host
            report = (await self._ask({host: Appoint()})).get(host)
            if report is not None and report.version[0] == appointment.term:
                return report
        return None

    async def start(self, host: str) -> None:
        """Make ``host`` the driver's host of a new run, which the caller then submits."""
        timeout = self._patience
        reply = await self.pool.request(self._address(host), ListenForDaemons(), timeout=timeout)
        appointment = Appointment(1, 0, host, reply.address, *self.desired(), sends_run=True)
        self.save(appointment)
        await self.pool.request(self._address(host), Appoint(appointment), timeout=timeout)
        await self._ask(dict.fromkeys(self.daemons(), Appoint(appointment)))

    async def wait_for_copy(self) -> str | None:
        """Wait until a second remote host could continue the run, and return it; None if none can.

        The wait is as long as the copy makes progress, because a standby that stalls reports a problem.
        """
        backoff = Backoff()
        copying_at = self._now()
        while self._now() - copying_at < self._patience:
            appointment = self.load()
            if appointment is None or not set(appointment.hosts) - {appointment.host, LOCALHOST}:
                return None
            report = await self.report()
            if report is not None and (problem := report.write_error or report.copy_problem):
                self._warn(problem)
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

    async def supervise(self, copy: StoredRun, push: Callable[[], Awaitable[None]]) -> None:
        """Keep the daemons informed, and replace the driver's host if needed, until canceled.

        Args:
            copy: This machine's copy of the run.
            push: Sends that copy to the driver's host; see `StoredCopy.push`.

        Raises:
            LockLost: A daemon knows a later term than the record, and no host has begun it.
            NotReady: The run has stopped, because no host can write.
        """
        takeover = Takeover(self._patience, self._timeout, self._now())
        reports: Reports = {}
        sending: list[asyncio.Task[None]] = []
        try:
            while True:
                was_sending = (
                    bool(sending) and not sending[0].done()
                )  # so a report may predate its end
                poll = await self._poll(copy, reports, takeover.state is TakeoverState.HANDING_OVER)
                reports = poll.reports
                takeover.step(poll, self._now())
                if takeover.state is not TakeoverState.SENDING:
                    await cancel_and_wait(*sending)
                    sending.clear()
                elif not was_sending:
                    await asyncio.gather(*sending)  # raises what `_send` did not expect
                    sending = [asyncio.create_task(self._send(poll.local, push))]
                if takeover.state is TakeoverState.STOPPED:
                    raise NotReady(str(takeover.reason))
                if takeover.state is TakeoverState.APPOINTING:
                    if await self._appoint(poll.appointment, takeover):
                        continue
                elif takeover.reason is not None:
                    self._warn(takeover.reason)
                elif takeover.state is TakeoverState.WATCHING:
                    self._warnings.clear()
                await asyncio.sleep(POLL_INTERVAL)
        finally:
            await cancel_and_wait(*sending)

    async def _poll(self, copy: StoredRun, last: Reports, hand_over: bool) -> Poll:
        """Ask all daemons for their reports, and record the newest checkpoint that they know of.

        A daemon gets the appointment too, unless its ``last`` report shows that it obeys that.
        """
        recorded = self._revise()
        # This comes first, because a host whose login ends during the round was not asked.
        logging_in = set(filter(self.is_logging_in, (recorded.host, *recorded.hosts)))
        requests = dict.fromkeys(self.daemons(), Appoint(recorded))
        for host, report in last.items():
            if report.role is not DaemonRole.IDLE and report.version == recorded.version:
                requests[host] = Appoint(None, hand_over)
        reports = await self._ask(requests)
        local = await asyncio.to_thread(describe_copy, copy)
        appointment = self._learn(reports, local)
        for host, report in reports.items():
            if report.version[0] > appointment.term:
                raise LockLost(f"{host} obeys a command that uses a copy of this run's directory")
        if (
            appointment.term > self._recorded().term
        ):  # a removed host was elected, and must be replaced
            reports.pop(appointment.host, None)
        if local == self._damaged:
            local = None
        return Poll(appointment, reports, local, logging_in, self.is_down(appointment.host))

    def _learn(self, reports: Reports, local: CopyInfo | None) -> Appointment:
        """Return the appointment with the latest term and the newest checkpoint that anybody knows.

        It is also recorded, unless its term is that of a host that the user has removed.
        """
        recorded = self._recorded()
        appointment = adopt_latest(recorded, reports.values())
        for report in reports.values():
            appointment = appointment.with_checkpoint(report.version[0], report.checkpoint_seconds)
        for one in filter(None, [local, *(report.copy for report in reports.values())]):
            appointment = appointment.with_checkpoint(one.term, one.checkpoint_seconds)
        if appointment.term > recorded.term:
            if appointment.host not in self.desired().hosts:
                return appointment
            # With a new revision, the daemons take the hosts and the job from this record again.
            appointment = appointment._replace(revision=recorded.revision + 1)
            self.echo(f"the hosts have elected {appointment.host} to drive the run")
        if appointment != recorded:
            self.save(appointment)
        return appointment

    def _recorded(self) -> Appointment:
        appointment = self.load()
        if appointment is None:
            raise NotReady("the run has not been started")
        return appointment

    def _revise(self) -> Appointment:
        """Update the saved `Appointment` to the hosts that the user wants, and return it."""
        appointment = self._recorded()
        revised = appointment._replace(**self.desired()._asdict())
        if revised != appointment:
            self.save(revised._replace(revision=appointment.revision + 1))
        return self._recorded()

    async def _appoint(self, old: Appointment, takeover: Takeover) -> bool:
        """Record a new term for the chosen successor, and return True if that was done."""
        host, copy, is_sent = takeover.successor
        reason = takeover.reason
        reply = (await self._ask({host: ListenForDaemons()})).get(host)
        if reply is None:
            self._warn(f"{reason}, and {host} cannot accept the other hosts' connections")
        if reply is None or takeover.has_slept(self._now()):
            return False
        new = begin_term(old, next_term(old), host, reply.address)
        new = new._replace(sends_run=is_sent, checkpoint_seconds=copy.checkpoint_seconds)
        self.save(new)
        if self._recorded().term != new.term:  # the hosts have just held an election
            return False
        takeover.record_activity(new.term, self._now())
        if copy.ended:
            self.echo(f"{reason}: the run has ended, and {host} has its result")
            return True
        # A resumed run has its first checkpoint among its inputs.
        origin = f"step {copy.step}" if copy.step else "the step at which it was submitted"
        source = ", which this machine is sending there" if is_sent else ""
        self.echo(f"{reason}: the run continues on {host} from {origin}{source}")
        if host == LOCALHOST:
            self.echo("the run now trains only while this command is attached")
        return True

    async def _send(self, copy: CopyInfo | None, push: Callable[[], Awaitable[None]]) -> None:
        """Try to send this machine's copy to the driver's host, whose next report shows the outcome."""
        try:
            await push()
        except ParamserverError as error:
            if isinstance(error, BlobUnavailable | BadCheckpoint):
                self._damaged = copy
            self._warn(f"cannot send this machine's copy of the run: {error}")

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self.echo(f"warning: {text}")
        self._warnings.add(text)

    def _address(self, host: str) -> str:
        address = self.daemons().get(host)
        if address is None:
            raise NotReady(f"there is no connection to {host}")
        return address

    async def _ask[A](self, requests: Mapping[str, RequestMessage[A]]) -> dict[str, A]:
        """Send each host its request, and return the replies of those that answer in time."""
        return await ask_daemons(self.pool, self.daemons(), requests, self._timeout)
