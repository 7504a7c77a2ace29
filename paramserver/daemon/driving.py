"""What the daemon of the driver's host does in its term: it runs drivers, and chooses a standby."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine

from paramserver.base import POLL_INTERVAL, Notifier, cancel_and_wait
from paramserver.config import ClusterConfig
from paramserver.daemon.messages import Appointment, DriverEndpoint, PollDuties
from paramserver.errors import LockLost, ParamserverError
from paramserver.launch import MIN_START_TIMEOUT
from paramserver.training import Claim, RunState, StoredCopy, state_for_driver, term_of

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
        elif set(appointment.hosts) - {appointment.host, *appointment.outbound}:
            reason = "no other host is connected to it"
        self.problem = None
        if reason is None:
            self._healthy_at = now
        elif now - self._healthy_at > self._cluster.recovery_timeout:
            self.problem = f"the run's newest steps are only on {appointment.host}: {reason}"


class DriverRunner:
    """Runs one driver after another on this host, until the run or the term has ended.

    Attributes:
        appointment: The term's latest appointment.
        standby: Chooses the host that copies the run.
        is_ready: True once the storage belongs to this term.
        has_resigned: True if this term cannot continue the run, so that another must begin.
        has_driver: True while a driver process exists.
        endpoint: How to reach that driver.
        problem: Why no driver can start.
    """

    def __init__(
        self,
        appointment: Appointment,
        replica: StoredCopy,
        cluster: ClusterConfig,
        run_driver: RunDriver,
        changes: Notifier,
    ) -> None:
        self._now = asyncio.get_running_loop().time
        self.appointment = appointment
        self.standby = StandbyChoice(cluster, self._now())
        self.is_ready = False
        self.has_resigned = False
        self.has_driver = False
        self.endpoint: DriverEndpoint | None = None
        self.problem: str | None = None
        self._replica = replica
        self._patience = cluster.recovery_timeout
        self._run_driver = run_driver
        self._changes = changes
        self._time_left = 0.0  # until the driver counts as hung
        self._hand_over_until = -math.inf
        self._was_told_to_stop = False
        self._has_failed = False
        self._crash: str | None = None
        self._is_submitted = False

    def on_submission(self) -> None:
        """Start the first driver without delay."""
        self._is_submitted = True
        self._changes.notify()

    def hand_over(self) -> None:
        """Stop the driver gracefully, and start no other for ``cluster.recovery_timeout``."""
        self._hand_over_until = self._now() + self._patience

    def register(self, endpoint: DriverEndpoint | None) -> bool:
        """Record the driver's heartbeat, and return True if the driver must hand the run over."""
        if endpoint is None:
            self._time_left = max(self._time_left, self._patience)
        elif self.has_driver:
            self._time_left = self._patience
            self.endpoint = endpoint
            self._changes.notify()
        self._was_told_to_stop |= self._now() < self._hand_over_until
        return self._was_told_to_stop

    async def run(self) -> None:
        """Take the storage over, and start a driver whenever the run needs one."""
        term = self.appointment.term
        while not self.has_resigned:
            self._is_submitted = False
            try:
                if not self.is_ready:
                    state = await self._replica.promote(term)
                    self.has_resigned = state is None and term > 1
                    self.is_ready = not self.has_resigned
                state = await self._begin_tenure()
                self.problem = None
                if state is not None:
                    await self._drive(state)
            except LockLost:
                pass  # a repeated submission has claimed the tenure
            except ParamserverError as error:
                self.problem = f"{self.appointment.host} cannot start a driver: {error}"
            await self._changes.until(lambda: self._is_submitted, POLL_INTERVAL)

    async def _begin_tenure(self) -> RunState | None:
        """Claim the run's next tenure, and return the state with which its driver starts.

        The result is None if no driver should start now.
        """
        stored = self._replica.stored
        call = self._replica.call
        state = await call(stored.state)
        if state is None or state.ended or self._now() < self._hand_over_until:
            return None
        # Only a claim whose state was written counts, or a full disk would use up the tenures.
        tenure = state.tenure + 1
        if term_of(tenure) != self.appointment.term:
            self.has_resigned = True
            return None
        if (await call(stored.latest_tenure))[0] < tenure:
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
            self._changes.notify()
        self._has_failed = not self._was_told_to_stop
        if self._crash is not None:
            log.warning("the driver of run %s failed: %s", state.run, self._crash)
