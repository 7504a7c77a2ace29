"""One host's daemon for one run. It obeys the highest `Appointment` that it has heard of.

The daemon of the driver's host runs drivers (`driving`). Every other daemon polls it for its duties:
to run peers for a driver and, as the standby, to copy the run. `failover` explains the terms.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from paramserver.base import (
    LONG_POLL_FRACTION,
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    Notifier,
    cancel_and_wait,
    content_hash,
)
from paramserver.checkpoint import Directory, StorageCalls, attempt_and_step
from paramserver.config import ClusterConfig
from paramserver.daemon.driving import DriverRunner, RunDriver
from paramserver.daemon.messages import (
    Appoint,
    Appointment,
    CopyInfo,
    CurrentDuties,
    DaemonAddress,
    DaemonDismissed,
    DaemonReport,
    DismissDaemon,
    DriverEndpoint,
    DriverRegistered,
    Duties,
    ListenForDaemons,
    PollDuties,
    RegisterDriver,
)
from paramserver.daemon.readers import Readers
from paramserver.errors import InvalidDocument, NotReady, ParamserverError, StorageFailed
from paramserver.rpc import ConnectionPool, Request, Response, collect_handlers, handles
from paramserver.training import InputCache, StoredCopy, StoredRuns, term_of

log = logging.getLogger(__name__)

LINGER = 12.0
"""Seconds after the last request for which a daemon with nothing else to do waits for another."""
SUBMISSION_TIMEOUT = 120.0
"""Seconds without a request after which a daemon that has never got a run exits."""
MAX_SILENCE = 24 * 3600.0
"""Seconds after which a daemon exits if it hears neither the driver's host nor a command."""
COPY_RETRY_DELAY = 300.0
"""Seconds after which a host that was replaced because it failed to copy may be the standby again."""
APPOINTMENT_FILE = "appointment.json"
MAX_APPOINTMENT_BYTES = 16 << 20
_APPOINTMENT = TypeAdapter(Appointment)


class Daemon:
    """Does one host's part of a run. Create it on the event loop.

    Args:
        run: The run's name.
        host: This host's name.
        storage: The host's private storage for this one submission of the run.
        scratch: A private folder on the same file system.
        pool: Connections to the other daemons.
        cluster: Supplies the timeouts.
        listen: Starts to serve `handlers` to the other hosts, and returns that address. Called once.
        run_driver: Runs a driver on this host.
        run_peers: Runs this host's peers for a driver, and drains them once the event is set.
            Cancellation kills them. If it returns, it is called again while that driver is reachable.
        route: Returns the address at which this host reaches the driver's host; may raise `NotReady`.
        has_login: Returns True while a command is logged in to this host for the run.
        cache: The inputs of earlier runs on this host.

    Attributes:
        handlers: The handlers, which the owner adds to its servers.
        appointment: The highest appointment so far.
    """

    def __init__(
        self,
        run: str,
        host: str,
        storage: Directory,
        scratch: Path,
        pool: ConnectionPool,
        cluster: ClusterConfig,
        listen: Callable[[], Awaitable[str]],
        run_driver: RunDriver,
        run_peers: Callable[[DriverEndpoint, asyncio.Event], Coroutine[None, None, object]],
        route: Callable[[Appointment], str],
        has_login: Callable[[], bool],
        cache: InputCache | None = None,
    ) -> None:
        self._host = host
        self._storage = storage
        self._pool = pool
        self._cluster = cluster
        self._listen = listen
        self._run_driver = run_driver
        self._run_peers = run_peers
        self._route = route
        self._has_login = has_login
        self._standby_heard_at = -math.inf
        self._now = asyncio.get_running_loop().time
        self._changes = Notifier()
        self._calls = StorageCalls(storage, cluster.recovery_timeout)
        self._replica = StoredCopy(storage, run, scratch, cache)
        self._readers = Readers(
            storage, self._replica, cluster.recovery_timeout, self._on_change, cache
        )
        self._listening = asyncio.Lock()
        self._address: str | None = None
        self._leaving = asyncio.Event()
        self._is_dismissed = False
        self._needed_at = self._now()
        self._copy: CopyInfo | None = None
        self._stop_requested = False
        self._copy_error: str | None = None
        self._begin_term(0)
        self.appointment: Appointment | None = None
        with contextlib.suppress(ValidationError):
            content = storage.read(APPOINTMENT_FILE, MAX_APPOINTMENT_BYTES)
            self.appointment = _APPOINTMENT.validate_json(content or b"")
        self.handlers = collect_handlers(self)
        self.handlers.update(dict.fromkeys(self._readers.handlers, self._serve_stored))

    def _begin_term(self, term: int) -> None:
        self._term = term  # 0 until this process is told of one
        self._runner: DriverRunner | None = None
        self._duties = Duties()
        self._silence = 0.0
        self._has_heard = False
        self._is_refused = False

    @property
    def endpoint(self) -> DriverEndpoint | None:
        """How to reach the current driver, as far as this daemon knows."""
        return (self._runner or self._duties).endpoint

    @property
    def _version(self) -> tuple[int, int]:
        return self.appointment.version if self.appointment is not None else (0, 0)

    @property
    def _has_result(self) -> bool:
        return self._copy is not None and self._copy.ended and self._copy.term == self._version[0]

    def request_stop(self) -> None:
        """Have the run stop gracefully, with a checkpoint."""
        with contextlib.suppress(StorageFailed):
            self._replica.stored.request_stop()

    async def run(self) -> bool:
        """Work until the process should exit; return True if the run's files here must be deleted."""
        try:
            while not self._should_exit():
                await self._run_term(self._term)
            await asyncio.sleep(MIN_RETRY_DELAY)  # for the last reply
            return self._is_dismissed
        finally:
            self._readers.service.close()
            self._replica.close()
            self._calls.close()

    async def _run_term(self, term: int) -> None:
        """Run this host's tasks until ``term`` ends or the daemon must exit.

        The driver and the peers of that term have ended when this method returns.
        """
        work = [self._watch_storage()]
        if self._runner is not None:
            earlier = self._runner.appointment.earlier
            work += [self._runner.run(), self._keep_peers(), *map(self._announce, earlier)]
        elif term and self.appointment is not None and self.appointment.host != self._host:
            work += [self._poll(term), self._keep_peers(), self._keep_copy()]
        tasks = [*map(asyncio.create_task, work)]
        try:
            while not await self._changes.until(
                lambda: self._term != term or self._should_exit(), POLL_INTERVAL
            ):
                for task in tasks:
                    if task.done():
                        task.result()
        finally:
            await cancel_and_wait(*tasks)

    def _is_being_read(self) -> bool:
        """Return True if a file may still be on its way to a command or a standby that is alive."""
        has_standby = self._now() - self._standby_heard_at < LINGER + self._cluster.timeout
        return self._readers.are_busy and (has_standby or self._has_login())

    def _should_exit(self) -> bool:
        idle = self._now() - self._needed_at
        runner = self._runner
        if self._is_dismissed or idle < LINGER or self._is_being_read():
            return self._is_dismissed
        if self.appointment is None or (runner is not None and self._copy is None):
            return idle > SUBMISSION_TIMEOUT
        if runner is not None:
            return self._has_result or runner.has_resigned
        if self._has_result or not self._term or self.appointment.host == self._host:
            return True
        if self._duties.ended:
            is_copying = self._duties.is_standby and self._copy_error is None
            return not is_copying or self._silence > LINGER
        if self._is_refused:
            return not self._has_heard or self._silence > self._cluster.recovery_timeout
        return min(idle, self._silence) > MAX_SILENCE

    async def _obey(self, appointment: Appointment) -> None:
        known = self._version
        if appointment.version < known:
            return
        self.appointment = appointment
        if appointment.term != self._term:
            log.info("term %d: the driver's host is %s", appointment.term, appointment.host)
            self._begin_term(appointment.term)
            # An appointment is for one process, which the others can reach at its address.
            is_mine = (appointment.host, appointment.address) == (self._host, self._address)
            if is_mine and appointment.term > known[0]:
                self._runner = DriverRunner(
                    appointment, self._replica, self._cluster, self._run_driver, self._changes
                )
        if self._runner is not None:
            self._runner.appointment = appointment
        self._changes.notify()
        if appointment.version > known:
            # A full disk must not keep a deposed driver alive, and no restarted daemon starts one.
            with contextlib.suppress(StorageFailed):
                content = _APPOINTMENT.dump_json(appointment)
                await self._replica.call(self._storage.write, APPOINTMENT_FILE, content)

    def _on_change(self) -> None:
        if self._runner is not None:
            self._runner.on_submission()

    async def _read_storage(self) -> None:
        stored = self._replica.stored
        try:
            self._stop_requested = await self._calls.run(stored.stop_requested)
            state = await self._calls.run(stored.state)
        except (StorageFailed, InvalidDocument):
            state = None
        copy = None
        if state is not None:
            step = attempt_and_step(state.checkpoint)[1]
            digest = content_hash(state.model_dump_json().encode())
            copy = CopyInfo(term_of(state.tenure), state.ended, step, digest)
        if copy != self._copy:
            self._needed_at = self._now()  # so that the others hear of the end
        self._copy = copy
        self._changes.notify()

    async def _watch_storage(self) -> None:
        while True:
            if self._runner is not None and not self._has_result:
                self._runner.standby.update(self._runner.appointment, self._now())
            await self._read_storage()
            await self._readers.expire()
            await asyncio.sleep(POLL_INTERVAL)

    async def _announce(self, address: str) -> None:
        """Send the current appointment to a former driver's host, retrying until it answers.

        That host can then rejoin the run even if the user's command is not attached.
        """
        timeout = self._cluster.timeout
        while address != self._address:
            with contextlib.suppress(ParamserverError):
                await self._pool.request(address, Appoint(self.appointment), timeout=timeout)
                return
            await asyncio.sleep(timeout * LONG_POLL_FRACTION)

    async def _locate(self) -> list[str]:
        assert self.appointment is not None
        return [self._route(self.appointment)]

    async def _poll(self, term: int) -> None:
        """Learn this host's duties from the driver's host, and measure that host's silence."""
        timeout = self._cluster.timeout
        while self._term == term:
            started = self._now()
            poll = PollDuties(self._host, self._version, self._duties, self._copy, self._copy_error)
            try:
                (address,) = await self._locate()
                reply = await self._pool.request(address, poll, timeout=timeout)
            except ParamserverError as error:
                await asyncio.sleep(POLL_INTERVAL)
                if self._term == term:
                    self._is_refused = isinstance(error.__cause__, ConnectionRefusedError)
                    # Any longer time was a pause of this machine.
                    self._silence += min(self._now() - started, timeout + POLL_INTERVAL)
                continue
            if reply.appointment is not None:
                await self._obey(reply.appointment)
            if self._term == term:
                await self._accept(reply.duties)

    async def _accept(self, duties: Duties) -> None:
        self._duties = duties
        self._silence = 0.0
        self._has_heard = True
        self._is_refused = False
        # Only now, because this host may hold the last copy while the driver's host is silent.
        if self.appointment is not None and self._host not in self.appointment.hosts:
            self._leaving.set()
        self._changes.notify()
        if duties.stop_requested and not self._stop_requested:
            with contextlib.suppress(StorageFailed):
                await self._calls.run(self._replica.stored.request_stop)

    async def _keep_peers(self) -> None:
        """Run this host's peers, restarting them for each new driver, until the host leaves the run."""
        self._leaving = asyncio.Event()
        while not self._leaving.is_set():
            endpoint = self.endpoint
            if endpoint is not None and not self._silence:
                await self._run_peers_for(endpoint)
            await self._wait_for_other_driver(endpoint)
        self._is_dismissed = True

    async def _wait_for_other_driver(self, endpoint: DriverEndpoint | None) -> bool:
        """Wait briefly, and return True if ``endpoint`` is not the current driver's."""

        def has_changed() -> bool:
            # The same driver may announce its status page later.
            return (self.endpoint or ())[:2] != (endpoint or ())[:2]

        return await self._changes.until(has_changed, POLL_INTERVAL)

    async def _run_peers_for(self, endpoint: DriverEndpoint) -> None:
        peers = asyncio.create_task(self._run_peers(endpoint, self._leaving))
        try:
            while not peers.done():
                if await self._wait_for_other_driver(endpoint) and not peers.done():
                    return
            peers.result()
        except ParamserverError as error:
            log.warning("the peers of %s have ended: %s", self._host, error)
        finally:
            await cancel_and_wait(peers)

    async def _keep_copy(self) -> None:
        source = StoredRuns(self._locate, self._pool, self._cluster, "the driver's host")
        self._copy_error = None
        while not self._has_result:
            if not await self._changes.until(lambda: self._duties.is_standby, COPY_RETRY_DELAY):
                self._copy_error = None
                continue
            is_last = self._duties.ended
            try:
                await self._replica.pull(source)
                self._copy_error = None
            except ParamserverError as error:
                if self._copy_error is None:
                    log.warning("cannot copy the run: %s", error)
                self._copy_error = str(error)
                if is_last:
                    return  # or its requests would keep the driver's host from exiting
            await asyncio.sleep(POLL_INTERVAL)

    async def _serve_stored(self, request: Request[Any]) -> Response:
        self._needed_at = self._now()
        if self._runner is not None:
            serves = self._runner.is_ready
        else:
            is_mine = self.appointment is not None and self.appointment.host == self._host
            serves = is_mine and self._copy is not None and self._copy.term == self._version[0]
        if not serves:
            raise NotReady(f"{self._host} does not hold the run's current state")
        return await self._readers.serve(request)

    @handles(Appoint)
    async def _appoint(self, request: Request[Appoint]) -> Response:
        self._needed_at = self._now()
        if request.message.appointment is not None:
            await self._obey(request.message.appointment)
        # This comes first, so that a report without a driver has the driver's last state.
        had_driver = self._runner is not None and self._runner.has_driver
        await self._read_storage()
        report = DaemonReport(
            self._version, self._term > 0, self._copy, self._silence, self._has_heard
        )
        runner = self._runner
        if runner is not None and not runner.has_resigned:
            if request.message.hand_over:
                runner.hand_over()
            report = replace(
                report,
                drives=True,
                has_driver=had_driver or runner.has_driver,
                endpoint=runner.endpoint,
                standby=runner.standby.host,
                safe_step=runner.standby.safe_step,
                problem=runner.problem or runner.standby.problem,
            )
        return Response(report)

    @handles(ListenForDaemons)
    async def _listen_for_daemons(self, request: Request[ListenForDaemons]) -> Response:
        self._needed_at = self._now()
        async with self._listening:
            if self._address is None:
                self._address = await self._listen()
        return Response(DaemonAddress(self._address))

    @handles(RegisterDriver)
    def _register_driver(self, request: Request[RegisterDriver]) -> Response:
        if self._runner is None:
            raise NotReady(f"{self._host} is no longer the driver's host")
        hand_over = self._runner.register(request.message.endpoint)
        standby = self._runner.standby
        if standby.problem is not None:
            return Response(DriverRegistered(hand_over))
        return Response(DriverRegistered(hand_over, standby.host, standby.safe_step))

    @handles(PollDuties)
    async def _poll_duties(self, request: Request[PollDuties]) -> Response:
        poll = request.message
        runner = self._runner
        if poll.version[0] < self._version[0]:
            return Response(CurrentDuties(Duties(), self.appointment))
        if runner is not None:
            await self._changes.until(lambda: runner.is_ready, POLL_INTERVAL)
        if runner is None or not runner.is_ready or poll.version[0] != runner.appointment.term:
            raise NotReady(f"{self._host} does not drive the run")
        runner.standby.record(poll, self._now())
        runner.standby.update(runner.appointment, self._now())
        if poll.host == runner.standby.host:
            self._standby_heard_at = self._now()

        def current() -> CurrentDuties:
            is_standby = runner.standby.host == poll.host
            duties = Duties(runner.endpoint, is_standby, self._stop_requested, self._has_result)
            return CurrentDuties(duties, self.appointment if poll.version < self._version else None)

        known = CurrentDuties(poll.known, None)
        hold = min(self._cluster.timeout * LONG_POLL_FRACTION, LINGER / 4)
        await self._changes.until(lambda: current() != known, hold)
        return Response(current())

    @handles(DismissDaemon)
    def _dismiss(self, request: Request[DismissDaemon]) -> Response:
        self._is_dismissed = True
        self._changes.notify()
        return Response(DaemonDismissed())
