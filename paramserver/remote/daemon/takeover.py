"""The state machine that decides whether and where a run's driver moves. It does no I/O.

`failover` polls the daemons for the user's command, and `election` does so for a host. Both pass the
reports to `Takeover.step`, and do what the new state asks for. Four rules decide:

1. **A driver is lost if it cannot make progress**: its host has rebooted, cannot write, or is silent to
   a second machine too. This machine's own failure to reach a host is no evidence, because it may
   just be offline.
2. **The run continues from its newest copy**, on a host or on this machine.
3. **If that copy is more than `MAX_LAG` behind the newest known checkpoint, the takeover waits for as
   long as the lost steps would take.** The run thus loses at most twice what the better choice would
   have cost. No wait counts while the hosts that do not answer could be training by themselves.
4. **A host decides only while it reaches a majority.** Without one it counts as offline, so after an
   outage of the network, the driver's host has its full time to answer again.

For example, host C was the standby in the first hour of a run, and B has been since. In the eighth
hour, this machine and C lose the driver's host and B. C has heard of every checkpoint, so its copy is
known to be seven hours behind, and the command waits. The user may know that the hosts are gone for
good, and forces the takeover by removing the driver's host.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from paramserver.base import POLL_INTERVAL, join_first
from paramserver.launch import LOCALHOST
from paramserver.remote.daemon.lifecycle import DRIVER_ROLES, DaemonRole
from paramserver.remote.daemon.terms import is_majority, voters

if TYPE_CHECKING:
    from paramserver.remote.daemon.messages import Appointment, CopyInfo, DaemonReport

MAX_LAG = 5
"""The most training time that a takeover discards without a wait, in units of ``recovery_timeout``."""


class TakeoverState(Enum):
    """The states of a command that supervises a run, or of a host in its place."""

    WATCHING = auto()
    """The driver's host keeps the run going."""
    SENDING = auto()
    """The command must send this machine's copy to the driver's host."""
    HANDING_OVER = auto()
    """The command must ask a removed host to stop its driver, and waits for the standby's copy."""
    WAITING = auto()
    """The command waits for a host, or for a copy from which the run may continue."""
    CHOOSING = auto()
    """The driver is lost. `Takeover.step` never ends in this state."""
    APPOINTING = auto()
    """The command must begin a term for `Takeover.successor`."""
    STOPPED = auto()
    """No host can write, so the command must end with an error."""


class PollEvent(Enum):
    """What a poll shows about the driver's host, and then about its possible successors."""

    DRIVER_HEALTHY = auto()
    DRIVER_LACKS_RUN = auto()
    DRIVER_LEAVING = auto()
    DRIVER_SUSPECTED = auto()
    DRIVER_LOST = auto()
    SUCCESSOR_FOUND = auto()
    COPY_AWAITED = auto()
    NO_HOST_CAN_WRITE = auto()


_POLLING = (
    TakeoverState.WATCHING,
    TakeoverState.SENDING,
    TakeoverState.HANDING_OVER,
    TakeoverState.WAITING,
    TakeoverState.APPOINTING,
    TakeoverState.STOPPED,  # a host polls on
)

TRANSITIONS: dict[tuple[TakeoverState, PollEvent], TakeoverState] = {
    (state, event): target
    for states, event, target in (
        (_POLLING, PollEvent.DRIVER_HEALTHY, TakeoverState.WATCHING),
        (_POLLING, PollEvent.DRIVER_LACKS_RUN, TakeoverState.SENDING),
        (_POLLING, PollEvent.DRIVER_LEAVING, TakeoverState.HANDING_OVER),
        (_POLLING, PollEvent.DRIVER_SUSPECTED, TakeoverState.WAITING),
        # A large copy may delay a report on its link, and must not start over for that.
        ([TakeoverState.SENDING], PollEvent.DRIVER_SUSPECTED, TakeoverState.SENDING),
        (_POLLING, PollEvent.DRIVER_LOST, TakeoverState.CHOOSING),
        ([TakeoverState.CHOOSING], PollEvent.SUCCESSOR_FOUND, TakeoverState.APPOINTING),
        ([TakeoverState.CHOOSING], PollEvent.COPY_AWAITED, TakeoverState.WAITING),
        ([TakeoverState.CHOOSING], PollEvent.NO_HOST_CAN_WRITE, TakeoverState.STOPPED),
    )
    for state in states
}
"""The next state, by state and event. A later row overrides an earlier one."""


class Poll(NamedTuple):
    """What one round of requests to the daemons has shown.

    Attributes:
        appointment: The recorded appointment, with the newest checkpoint that anybody knows.
        reports: The reports of the hosts that have answered.
        local: This machine's copy of the run, if it has an intact one.
        logging_in: The hosts that were not asked, because the first login was under way.
        is_driver_down: True if the network says that the driver's host is down.
    """

    appointment: Appointment
    reports: Mapping[str, DaemonReport]
    local: CopyInfo | None
    logging_in: Collection[str]
    is_driver_down: bool


class HostChoice(NamedTuple):
    """A ``host`` that could continue a run from ``copy``, which is this machine's if ``is_sent``."""

    host: str
    copy: CopyInfo
    is_sent: bool


class Takeover:
    """Judges the driver's host after each poll. All times are monotonic seconds.

    Args:
        patience: ``cluster.recovery_timeout``.
        timeout: The longest time that a poll takes.
        now: The time of the first poll's start.
        judge: The host that decides, or None for the user's command.

    Attributes:
        state: The current state.
        reason: What the user should know about that state, if anything.
        successor: The host to appoint, in `TakeoverState.APPOINTING`.
    """

    successor: HostChoice

    def __init__(
        self, patience: float, timeout: float, now: float, judge: str | None = None
    ) -> None:
        self.state = TakeoverState.WAITING
        self.reason: str | None = None
        self._patience = patience
        self._timeout = timeout
        self._judge = judge
        self._polled_at = now
        self._was_online = False
        self._heard_at = -math.inf  # when the driver's host last answered this command
        self._missed_since = now  # restarts when this machine wakes or goes online
        self._lost_since: float | None = None  # while every poll finds the driver lost
        self._active_term = 0  # the last term that this command has begun, or seen at work
        # A host that could not write is tried again by the next command, or once the run has a newer
        # checkpoint than the one that is noted here. Two full disks would otherwise take turns forever.
        self._failed_at: dict[str, float] = {}

    def has_slept(self, now: float) -> bool:
        """Return True if this process was suspended since the last poll, so that reports are stale."""
        return now - self._polled_at > 2 * (self._timeout + POLL_INTERVAL)

    def record_activity(self, term: int, now: float) -> None:
        """Note that the host of ``term`` has just been appointed, or has been seen at work."""
        self._active_term = term
        self._heard_at = now
        self._missed_since = now

    def step(self, poll: Poll, now: float) -> None:
        """Move to the state that a poll calls for."""
        is_stale = self.has_slept(now)
        if self._judge is None:
            is_online = any(host != LOCALHOST for host in poll.reports)
        else:
            is_online = is_majority(poll.appointment, poll.reports)
        if is_stale or is_online != self._was_online or not poll.reports:
            self._missed_since = now
        self._was_online = is_online
        self._polled_at = now
        if is_stale:
            self._apply(PollEvent.DRIVER_SUSPECTED, None)
        elif poll.appointment.host in poll.reports:
            self._apply(*self._judge_report(poll, now))
        else:
            self._apply(*self._judge_silence(poll, now))
        if self.state is TakeoverState.CHOOSING:
            self._apply(*self._choose_successor(poll, self._count_wait(poll, now)))
        else:
            self._lost_since = None

    def _count_wait(self, poll: Poll, now: float) -> float | None:
        """Return the seconds for which the run has had no driver, or None if it may have one."""
        if is_majority(poll.appointment, voters(poll.appointment) - poll.reports.keys()):
            self._lost_since = None
            return None
        if self._lost_since is None:
            self._lost_since = now
        return now - max(self._lost_since, self._missed_since)

    def _apply(self, event: PollEvent, reason: str | None) -> None:
        self.state = TRANSITIONS[self.state, event]
        self.reason = reason

    def _judge_report(self, poll: Poll, now: float) -> tuple[PollEvent, str | None]:
        """Judge a driver's host that has answered."""
        appointment = poll.appointment
        host = appointment.host
        report = poll.reports[host]
        problem = report.write_error or report.copy_problem
        if report.has_run and report.copy is not None and report.copy.ended:
            self.record_activity(appointment.term, now)
            return PollEvent.DRIVER_HEALTHY, None
        if report.role not in DRIVER_ROLES:
            if report.role is DaemonRole.RESIGNED and appointment.term == self._active_term:
                self._failed_at[host] = appointment.checkpoint_seconds
            # A host that has rebooted with the run on its disk has the newest copy itself, unless the
            # others have elected its successor meanwhile.
            has_rebooted = report.role is DaemonRole.IDLE and report.has_run
            if (has_rebooted and not voters(appointment)) or self._knows_all_copies(poll, now):
                return PollEvent.DRIVER_LOST, problem or f"the run's processes on {host} have ended"
            return PollEvent.DRIVER_SUSPECTED, problem
        self.record_activity(appointment.term, now)
        if report.role is DaemonRole.RECEIVING and self._judge is None:
            if poll.local is None:
                return PollEvent.DRIVER_LOST, "this machine's copy of the run is damaged"
            return PollEvent.DRIVER_LACKS_RUN, None
        standby = poll.reports.get(report.standby or "")
        if host in appointment.hosts or standby is None or report.safe_step is None or problem:
            return PollEvent.DRIVER_HEALTHY, problem
        if report.has_driver or standby.copy != report.copy:
            return PollEvent.DRIVER_LEAVING, None
        return PollEvent.DRIVER_LOST, f"{host} has handed the run over"

    def _judge_silence(self, poll: Poll, now: float) -> tuple[PollEvent, str | None]:
        """Judge a driver's host that has not answered, by what the other hosts say."""
        appointment = poll.appointment
        host = appointment.host
        if not self._knows_all_copies(poll, now):
            return PollEvent.DRIVER_SUSPECTED, None
        if host not in appointment.hosts:
            return PollEvent.DRIVER_LOST, f"{host} was removed"
        is_heard = now - self._heard_at < self._patience
        is_witnessed = False
        for name, report in poll.reports.items():
            if report.version[0] != appointment.term:
                continue
            if report.copy and report.copy.ended and report.copy.term == appointment.term:
                # This copy has the run's result, so nothing is lost with the host.
                return PollEvent.DRIVER_LOST, f"{host} does not answer"
            if report.silence < self._patience:
                is_heard |= report.has_heard
            elif name != LOCALHOST or poll.is_driver_down:
                is_witnessed = True
        if is_witnessed and not is_heard:
            return PollEvent.DRIVER_LOST, f"{host} does not answer"
        if self._judge or now - self._missed_since <= self._patience + 3 * self._timeout:
            return PollEvent.DRIVER_SUSPECTED, None  # the other hosts may be about to miss it too
        return PollEvent.DRIVER_SUSPECTED, (
            f"this machine cannot reach {host}, which may still be training: if it is gone, "
            "`paramserver runs remove-host` continues the run without it"
        )

    def _knows_all_copies(self, poll: Poll, now: float) -> bool:
        """Return True once every host that may hold a better copy has had its time to answer."""
        driver = poll.appointment.host
        missing = {driver, *poll.appointment.hosts} - poll.reports.keys()
        if not poll.reports or not missing.isdisjoint(poll.logging_in):
            return False
        waited = now - self._missed_since
        if self._judge is None:
            missing.discard(driver)  # the other hosts have measured its silence
        return waited >= (self._patience if missing else self._timeout)

    def _choose_successor(self, poll: Poll, waited: float | None) -> tuple[PollEvent, str | None]:
        """Choose where a run whose driver is lost continues, or say why it cannot yet."""
        appointment = poll.appointment
        host = appointment.host
        if self._judge is not None and not is_majority(appointment, poll.reports):
            everyone = voters(appointment)
            return PollEvent.COPY_AWAITED, (
                f"{self.reason}, and {self._judge} reaches no majority of the hosts: it misses "
                + join_first(sorted(everyone - poll.reports.keys()))
            )
        has_resigned = host in poll.reports and poll.reports[host].role is DaemonRole.RESIGNED
        if has_resigned and _is_being_copied(poll):
            return (
                PollEvent.COPY_AWAITED,
                f"{self.reason}; waiting for another host to copy the run",
            )
        candidates = sorted(self._candidates(poll), key=lambda one: _rank(one, poll), reverse=True)
        is_forced = host not in appointment.hosts
        for candidate in candidates:
            lag = appointment.checkpoint_seconds - candidate.copy.checkpoint_seconds
            if is_forced or lag <= max(MAX_LAG * self._patience, waited or 0.0):
                self.successor = candidate
                return PollEvent.SUCCESSOR_FOUND, self.reason
        if has_resigned:
            return PollEvent.NO_HOST_CAN_WRITE, (
                f"the run has stopped, and no other host can continue it: {self.reason}; repair "
                "that, and `paramserver runs attach` continues from the last checkpoint"
            )
        if not candidates:
            return PollEvent.COPY_AWAITED, f"{self.reason}, and no other host can continue the run"
        copy = candidates[0].copy
        lag = appointment.checkpoint_seconds - copy.checkpoint_seconds
        limit = "" if waited is None else " that long"
        return PollEvent.COPY_AWAITED, (
            f"{self.reason}, and the newest copy in reach, of step {copy.step}, is {lag:,.0f} s of "
            f"training behind: the run waits{limit} for {host} or a newer copy; to give those steps "
            f"up now, remove {host} with `paramserver runs remove-host`"
        )

    def _candidates(self, poll: Poll) -> Iterator[HostChoice]:
        """Yield each way in which a reachable host could continue the run."""
        for host, report in sorted(poll.reports.items()):
            if self._failed_at.get(host, -math.inf) >= poll.appointment.checkpoint_seconds:
                continue
            # The hosts must agree on who stands, so they go by the reports, not by what each has seen.
            if self._judge and (report.has_resigned or host not in voters(poll.appointment)):
                continue
            if report.copy is not None:
                yield HostChoice(host, report.copy, is_sent=False)
            # Sending replaces the host's own copy, so it must not delete a newer checkpoint.
            own_step = report.copy.step if report.copy is not None else 0
            if poll.local and poll.local.step >= own_step and host in poll.appointment.hosts:
                yield HostChoice(host, poll.local, is_sent=True)


def _is_being_copied(poll: Poll) -> bool:
    """Return True if a standby is about to have the last state of a driver's host that has resigned.

    That wait ends, because the host reports a problem if its standby is missing or makes no progress.
    """
    appointment = poll.appointment
    report = poll.reports[appointment.host]
    if not report.has_run or report.copy_problem is not None:
        return False
    if report.standby is None:
        return not poll.reports.keys().isdisjoint(appointment.remote_followers)
    return report.standby in poll.reports and poll.reports[report.standby].copy != report.copy


def _rank(candidate: HostChoice, poll: Poll) -> tuple[int, ...]:
    """Return a key that is larger for a better successor.

    A later term takes precedence over a later step. The steps of a deposed driver are therefore used
    only if no later driver has left a copy.
    """
    host, copy, is_sent = candidate
    can_write = poll.reports[host].role is not DaemonRole.RESIGNED
    is_wanted = host in poll.appointment.hosts
    is_reachable = host not in poll.appointment.outbound
    preferences = (is_wanted, is_reachable, not is_sent, host == poll.appointment.host)
    return can_write, copy.term, copy.ended, copy.step, *preferences
