"""What the daemon of the driver's host does in its term: it runs drivers, and chooses a standby."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine

from paramserver.base import POLL_INTERVAL, cancel_and_wait
from paramserver.config import ClusterConfig
from paramserver.errors import NotReady, ParamserverError
from paramserver.remote.daemon.lifecycle import DaemonEvent
from paramserver.remote.daemon.messages import (
    Appointment,
    DriverEndpoint,
    PollDuties,
    RegisterDriver,
)
from paramserver.remote.detached.host import state_for_driver
from paramserver.remote.detached.replication import StoredCopy, term_of
from paramserver.remote.detached.stored import Claim, RunState
from paramserver.remote.driver_process import MIN_START_TIMEOUT

log = logging.getLogger(__name__)

RunDriver = Callable[[RunState, Appointment], Coroutine[None, None, str | None]]
"""Runs the driver of a tenure, and returns the reason if it crashed. Cancellation kills the driver."""


class StandbyChoice:
    """Chooses the host that copies the run, from the heartbeats of the other daemons. No I/O.

    Attributes:
        host: The standby, if there is one.
        safe_step: The step of its copy, once it has one of this term.
        problem: Why nobody has copied the run for ``cluster.recovery_timeout``.
    """

    def __init__(self, cluster: ClusterConfig, now: float) -> None:
        self.host: str | None = None
        self.safe_step: int | None = None
        self.problem: str | None = None
        self._cluster = cluster
        self._polls: dict[str, tuple[float, PollDuties]] = {}
        self._healthy_at = now

    def record(self, poll: PollDuties, now: float) -> None:
        """Remember a daemon's heartbeat."""
        self._polls[poll.host] = (now, poll)

    def update(self, appointment: Appointment, now: float) -> None:
        """Keep the standby, unless it is silent, fails to copy, or a better host has appeared."""

        def rank(poll: PollDuties) -> tuple[bool, ...]:
            return poll.error is None, poll.host not in appointment.outbound, poll.host == self.host

        live = [
            poll
            for heard, poll in self._polls.values()
            if now - heard < self._cluster.timeout and poll.host in appointment.hosts
        ]
        best = max(live, key=rank, default=None)
        if best is not None and best.error is not None:  # all have failed, so they take turns
            best = live[int(now // self._cluster.recovery_timeout) % len(live)]
        self.host = None
        self.safe_step = None
        reason = None
        if best is not None:
            self.host = best.host
            if best.copy is not None and best.copy.term == appointment.term:
                self.safe_step = best.copy.step
            if best.error is not None:
                reason = f"{best.host}: {best.error}"
        elif appointment.remote_followers:
            reason = "no other host is connected to it"
        if reason is None:
            self.problem = None
            self._healthy_at = now
        # The first reason stays, because its text may change with every attempt.
        elif self.problem is None and now - self._healthy_at > self._cluster.recovery_timeout:
            self.problem = f"the run's newest steps are only on {appointment.host}: {reason}"


class DriverRunner:
    """Runs one driver after another on this host, until the run has ended or cannot be written.

    Args:
        appointment: The term's appointment.
        replica: This host's copy of the run.
        cluster: Supplies the timeouts.
        run_driver: Runs one driver.
        report: Tells the daemon of an event, and of the error behind it.

    Attributes:
        appointment: The term's latest appointment.
        standby: Chooses the host that copies the run.
        has_driver: True while a driver process exists.
        endpoint: How to reach that driver.
    """

    def __init__(
        self,
        appointment: Appointment,
        replica: StoredCopy,
        cluster: ClusterConfig,
        run_driver: RunDriver,
        report: Callable[[DaemonEvent, str | None], None],
    ) -> None:
        self._now = asyncio.get_running_loop().time
        self.appointment = appointment
        self.standby = StandbyChoice(cluster, self._now())
        self.has_driver = False
        self.endpoint: DriverEndpoint | None = None
        self._replica = replica
        self._patience = cluster.recovery_timeout
        self._run_driver = run_driver
        self._report = report
        self._time_left = 0.0  # until the driver counts as hung
        self._hand_over_until = -math.inf
        self._was_told_to_stop = False
        self._has_failed = False
        self._crash: str | None = None
        self._write_error: str | None = None

    def hand_over(self) -> None:
        """Stop the driver gracefully, and start no other for ``cluster.recovery_timeout``."""
        self._hand_over_until = self._now() + self._patience

    def register(self, heartbeat: RegisterDriver) -> bool:
        """Record the driver's heartbeat, and return True if the driver must hand the run over."""
        if heartbeat.endpoint is None:
            self._time_left = max(self._time_left, self._patience)
        elif self.has_driver:
            self._time_left = self._patience
            self.endpoint = heartbeat.endpoint
        self._write_error = heartbeat.write_error
        event = DaemonEvent.WRITE_FAILED if self._write_error else DaemonEvent.WRITE_SUCCEEDED
        self._report(event, self._write_error)
        self._was_told_to_stop |= self._now() < self._hand_over_until
        return self._was_told_to_stop

    async def run(self) -> None:
        """Take the storage over, and start a driver whenever the run needs one.

        A driver that exits while it cannot write gets no successor here, which would fare no better.
        """
        try:
            await self._replica.promote(self.appointment.term)
            while self._write_error is None:
                state = await self._begin_tenure()
                if state is not None:
                    await self._drive(state)
                await asyncio.sleep(POLL_INTERVAL)
        except ParamserverError as error:
            self._write_error = str(error)
        self._report(DaemonEvent.GAVE_UP, self._write_error)

    async def _begin_tenure(self) -> RunState | None:
        """Claim the run's next tenure, and return the state with which its driver starts.

        The result is None if no driver should start now.
        """
        stored = self._replica.stored
        call = self._replica.call
        state = await call(stored.state)
        if state is None:
            raise NotReady("the run's files are gone")
        if state.ended or self._now() < self._hand_over_until:
            return None
        tenure = state.tenure + 1
        if term_of(tenure) != self.appointment.term:
            raise NotReady("its driver was restarted too often")
        await call(stored.claim, tenure, Claim(owner=None))
        state = state_for_driver(
            state.updated(tenure=tenure), self.appointment.host, self._has_failed, self._crash
        )
        await call(stored.write_state, state)
        return None if state.ended else state

    async def _drive(self, state: RunState) -> None:
        log.info("driving run %s in tenure %d", state.run, state.tenure)
        self._time_left = max(self._patience, MIN_START_TIMEOUT)
        self._was_told_to_stop = False
        self.has_driver = True
        driver = asyncio.create_task(self._run_driver(state, self.appointment))
        try:
            while not driver.done() and self._time_left > 0:
                await asyncio.wait({driver}, timeout=POLL_INTERVAL)
                self._time_left -= POLL_INTERVAL  # so that a pause of this machine does not count
            self._crash = driver.result() if driver.done() else "it stopped responding"
        except ParamserverError as error:
            self._crash = str(error)
        finally:
            await cancel_and_wait(driver)
            self.has_driver = False
            self.endpoint = None
        self._has_failed = not self._was_told_to_stop
        if self._crash is not None:
            log.warning("the driver of run %s failed: %s", state.run, self._crash)
