"""One host's daemon for one run. It obeys the highest `Appointment` that it has heard of.

The daemon of the driver's host runs drivers (`driving`). Every other daemon polls it for its duties:
to run peers for a driver and, as the standby, to copy the run. `failover` explains the terms,
`election` how a daemon begins one, and `lifecycle` decides its role. This module does each role's I/O.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from paramserver.base import (
    LONG_POLL_FRACTION,
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    Notifier,
    content_hash,
    gather_or_cancel,
    in_background,
)
from paramserver.checkpoint import Directory, StorageCalls, attempt_and_step
from paramserver.config import ClusterConfig
from paramserver.errors import InvalidDocument, LockLost, NotReady, ParamserverError, StorageFailed
from paramserver.files import CachedBlobs
from paramserver.remote.daemon.driving import DriverRunner, RunDriver
from paramserver.remote.daemon.election import DriverElection
from paramserver.remote.daemon.lifecycle import (
    ELECTING_ROLES,
    FOLLOWER_ROLES,
    LINGER,
    DaemonEvent,
    DaemonRole,
    Lifecycle,
)
from paramserver.remote.daemon.messages import (
    Appoint,
    Appointment,
    CopyInfo,
    CurrentDuties,
    DaemonAddress,
    DaemonReport,
    DriverEndpoint,
    DriverRegistered,
    Duties,
    ListenForDaemons,
    PollDuties,
    RegisterDriver,
)
from paramserver.remote.daemon.readers import Readers
from paramserver.remote.daemon.terms import begin_term, is_elected, is_majority, next_term, voters
from paramserver.remote.detached.client import StoredRuns
from paramserver.remote.detached.messages import ReadStates
from paramserver.remote.detached.replication import StoredCopy, term_of
from paramserver.remote.detached.stored import StoredRun
from paramserver.rpc import ConnectionPool, Request, Response, collect_handlers, handles
from paramserver.training.copies.messages import CommitCopy

log = logging.getLogger(__name__)

COPY_RETRY_DELAY = 5
"""When a host that has failed to store the run may try again, in units of ``recovery_timeout``."""
APPOINTMENT_FILE = "appointment.json"
MAX_APPOINTMENT_BYTES = 16 << 20
_APPOINTMENT = TypeAdapter(Appointment)


def describe_copy(stored: StoredRun) -> CopyInfo | None:
    """Describe the state of a run on this machine's disk, unless it is missing or damaged. Blocks."""
    try:
        state = stored.state()
    except StorageFailed, InvalidDocument:
        return None
    if state is None:
        return None
    step = attempt_and_step(state.checkpoint)[1]
    digest = content_hash(state.model_dump_json().encode())
    return CopyInfo(term_of(state.tenure), state.ended, step, state.checkpoint_seconds, digest)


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
        absent_hosts: If this host was elected, those that were out of reach then, or could not write.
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
        cache: CachedBlobs | None = None,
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
        self._lifecycle = Lifecycle(cluster.recovery_timeout, self._now())
        self._election = DriverElection(host, pool, cluster)
        self._has_resigned = False  # in this or an earlier term, and has stored no checkpoint since
        self._copy: CopyInfo | None = None
        self._stop_requested = False
        self._copy_error: str | None = None
        self._begin_term(0)
        self.appointment: Appointment | None = None
        with contextlib.suppress(ValidationError):
            content = storage.read(APPOINTMENT_FILE, MAX_APPOINTMENT_BYTES)
            self.appointment = _APPOINTMENT.validate_json(content or b"")
        self._stored_appointment = self.appointment
        self.handlers = collect_handlers(self)
        self.handlers.update(dict.fromkeys(self._readers.handlers, self._serve_stored))

    def _begin_term(self, term: int) -> None:
        self._term = term  # 0 until this process is told of one
        self._runner: DriverRunner | None = None
        self._duties = Duties()
        self._silence = 0.0
        self._has_heard = False
        self._know_result = {self._host}
        self.absent_hosts: set[str] = set()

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

    @property
    def _has_run(self) -> bool:
        """True if this is the driver's host, and its disk has the run's current state."""
        appointment = self.appointment
        if appointment is None or appointment.host != self._host or self._copy is None:
            return False
        # A full disk may not even have had room to begin the term, and must still give up its copy.
        could_not_begin = self._lifecycle.role is DaemonRole.RESIGNED and not appointment.sends_run
        return self._copy.term == appointment.term or could_not_begin

    def request_stop(self) -> None:
        """Ask the run's current driver, and any later one here, to stop with a checkpoint.

        A daemon that has no driver to wait for exits instead, and leaves its copy of the run.
        """
        self._lifecycle.stop_waiting()
        with contextlib.suppress(StorageFailed):
            self._replica.stored.request_stop()

    async def run(self) -> bool:
        """Work until the process should exit; return True if the run's files here must be deleted."""
        try:
            while not self._should_exit():
                await self._run_term(self._term)
            await asyncio.sleep(MIN_RETRY_DELAY)  # for the last reply
            return self._lifecycle.role is DaemonRole.REMOVED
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
            others = sorted({*self._runner.appointment.earlier, *self._election.addresses.values()})
            work += [self._drive(self._runner), self._keep_peers(), *map(self._announce, others)]
        elif self._lifecycle.role in FOLLOWER_ROLES:
            work += [self._poll(term), self._keep_peers(), self._keep_copy()]
        if self._lifecycle.role in ELECTING_ROLES:
            work.append(self._watch_driver(term))
        await self._run_until(
            gather_or_cancel(work), lambda: self._term != term or self._should_exit()
        )

    def _should_exit(self) -> bool:
        return self._lifecycle.should_exit(self._now())

    def _handle(self, term: int, event: DaemonEvent, error: str | None = None) -> None:
        """Pass an event to the state machine, unless it comes from a task of an earlier ``term``."""
        if term != self._term:
            return
        lifecycle = self._lifecycle
        before = lifecycle.role
        lifecycle.handle(event, self._now(), error and f"{self._host} cannot keep the run: {error}")
        if lifecycle.role is not before:
            log.info("term %d: %s %s", term, lifecycle.role, error or "")
        if self._runner is not None:
            self._has_resigned = lifecycle.role is DaemonRole.RESIGNED
        self._changes.notify()

    async def _obey(self, appointment: Appointment) -> None:
        """Adopt an appointment and record it on the disk, unless a later one is known."""
        known = self.appointment
        if appointment.version < self._version:
            return
        if known is not None:
            term = appointment.term if is_elected(appointment.term) else known.term
            appointment = appointment.with_checkpoint(term, known.checkpoint_seconds)
        if appointment.term != self._term:
            self._enter_term(appointment)
        self.appointment = appointment
        if self._runner is not None:
            self._runner.appointment = appointment
        self._changes.notify()
        if appointment != self._stored_appointment:
            # A full disk must not keep a deposed driver alive, and no restarted daemon starts one.
            with contextlib.suppress(StorageFailed):
                content = _APPOINTMENT.dump_json(appointment)
                await self._calls.run(self._storage.write, APPOINTMENT_FILE, content)
                self._stored_appointment = appointment

    def _enter_term(self, appointment: Appointment) -> None:
        log.info("term %d: the driver's host is %s", appointment.term, appointment.host)
        self._begin_term(appointment.term)
        handle = partial(self._handle, appointment.term)
        if appointment.host != self._host:
            handle(DaemonEvent.OTHER_HOST_APPOINTED)
        # An appointment is for one process, which the others can reach at its address.
        elif appointment.address != self._address or appointment.term == self._version[0]:
            handle(DaemonEvent.EARLIER_PROCESS_APPOINTED)
        else:
            self._runner = DriverRunner(
                appointment, self._replica, self._cluster, self._run_driver, handle
            )
            if is_elected(appointment.term):
                handle(DaemonEvent.NOMINATED)
            elif appointment.sends_run:
                handle(DaemonEvent.APPOINTED_WITHOUT_RUN)
            else:
                handle(DaemonEvent.APPOINTED)

    def _on_change(self) -> None:
        self._handle(self._term, DaemonEvent.RUN_RECEIVED)

    async def _drive(self, runner: DriverRunner) -> None:
        """Run drivers from when this host has the run and is elected, until it resigns."""
        lifecycle = self._lifecycle
        waiting = (DaemonRole.RECEIVING, DaemonRole.CANDIDATE)
        while lifecycle.role in waiting:
            await self._changes.until(lambda: lifecycle.role not in waiting, POLL_INTERVAL)
        if self._runner is not runner:
            # A later term has ended the wait. With this term's mark, the copy would outrank better
            # ones, and two candidates could then depose each other forever.
            return
        await self._run_until(runner.run(), lambda: lifecycle.role is DaemonRole.RESIGNED)

    async def _run_until(
        self, work: Coroutine[None, None, object], is_obsolete: Callable[[], bool]
    ) -> None:
        """Await ``work``, but cancel it as soon as it is obsolete."""
        async with in_background(work) as task:
            while not (task.done() or is_obsolete()):
                await self._changes.until(is_obsolete, POLL_INTERVAL)
            if task.done():
                task.result()

    async def _read_storage(self) -> None:
        stored = self._replica.stored
        try:
            self._stop_requested = await self._calls.run(stored.stop_requested)
            self._copy = await self._calls.run(describe_copy, stored)
        except StorageFailed:
            self._copy = None
        if self._has_result:
            self._handle(self._term, DaemonEvent.RESULT_STORED)
            if not self._can_elect or self._is_majority(self._know_result):
                self._handle(self._term, DaemonEvent.RESULT_KNOWN)
        self._changes.notify()

    async def _watch_storage(self) -> None:
        while True:
            if self._has_login():
                self._lifecycle.keep_alive(self._now())
            if self._runner is not None and not self._has_result:
                self._runner.standby.update(self._runner.appointment, self._now())
            await self._read_storage()
            await self._readers.expire()
            await asyncio.sleep(POLL_INTERVAL)

    async def _announce(self, address: str) -> None:
        """Send the current appointment to a host of an earlier term, retrying until it answers.

        That host can then rejoin the run even if the user's command is not attached.
        """
        timeout = self._cluster.timeout
        while address != self._address:
            with contextlib.suppress(ParamserverError):
                await self._pool.request(address, Appoint(self.appointment), timeout=timeout)
                return
            await asyncio.sleep(timeout * LONG_POLL_FRACTION)

    @property
    def _is_voter(self) -> bool:
        return self.appointment is not None and self._host in voters(self.appointment)

    def _is_majority(self, hosts: set[str]) -> bool:
        return self.appointment is not None and is_majority(self.appointment, hosts)

    @property
    def _can_elect(self) -> bool:
        """True if this daemon knows where the other voters are. A restarted one must learn it anew."""
        return self._is_voter and bool(self._election.addresses)

    async def _watch_driver(self, term: int) -> None:
        """Poll the other hosts while there is no driver, and take over if `DriverElection` says so."""
        while self._term == term:
            if self._is_voter:
                with contextlib.suppress(ParamserverError):  # the others then miss its vote
                    await self._own_address()
            # A host without a copy cannot take over, so it spares the others its polls at each start.
            lacks_driver = self._silence or (self.endpoint is None and self._copy is not None)
            if lacks_driver and self._can_elect and self._lifecycle.role in ELECTING_ROLES:
                await self._poll_voters(term)
            else:
                self._election.reset()
            await asyncio.sleep(POLL_INTERVAL)

    async def _poll_voters(self, term: int) -> None:
        assert self.appointment is not None
        is_candidate = self._lifecycle.role is DaemonRole.CANDIDATE
        # A command knows more copies, so it has the first turn. Both at once would restart the driver.
        delay = self._cluster.recovery_timeout if self._has_login() and not is_candidate else 0.0
        learned, is_chosen = await self._election.poll(self.appointment, delay)
        await self._obey(learned)
        if not is_chosen or self._term != term or self._address is None:
            return
        if is_candidate:
            self.absent_hosts = set(self.appointment.hosts) - self._election.able_hosts
            self._handle(term, DaemonEvent.ELECTED)
        else:
            own = next_term(self.appointment, self._host)
            await self._obey(begin_term(self.appointment, own, self._host, self._address))

    async def _locate(self) -> list[str]:
        assert self.appointment is not None
        return [self._route(self.appointment)]

    async def _poll(self, term: int) -> None:
        """Learn this host's duties from the driver's host, and measure that host's silence."""
        timeout = self._cluster.timeout
        while self._term == term:
            started = self._now()
            poll = PollDuties(
                self._host, self._version, self._duties, self._copy, self._copy_error, self._address
            )
            try:
                (address,) = await self._locate()
                reply = await self._pool.request(address, poll, timeout=timeout)
            except ParamserverError as error:
                await asyncio.sleep(POLL_INTERVAL)
                is_refused = isinstance(error.__cause__, ConnectionRefusedError)
                is_final = is_refused and not self._can_elect
                self._handle(
                    term, DaemonEvent.POLL_REFUSED if is_final else DaemonEvent.POLL_FAILED
                )
                if self._term == term:
                    # Any longer time was a pause of this machine.
                    self._silence += min(self._now() - started, timeout + POLL_INTERVAL)
                continue
            if reply.appointment is not None:
                await self._obey(reply.appointment)
            if self._term == term:
                await self._accept(reply.duties)

    async def _accept(self, duties: Duties) -> None:
        assert self.appointment is not None
        self._duties = duties
        self._silence = 0.0
        self._has_heard = True
        self._election.addresses.update(duties.addresses)
        # Only now, because this host may hold the last copy while the driver's host is silent.
        if self._host not in self.appointment.hosts:
            self._leaving.set()
        if not duties.ended:
            self._handle(self._term, DaemonEvent.DUTIES_RECEIVED)
        elif duties.is_standby and not self._has_result and self._copy_error is None:
            self._handle(self._term, DaemonEvent.RESULT_OFFERED)
        else:
            self._handle(self._term, DaemonEvent.RUN_ENDED)
        await self._obey(self.appointment.with_checkpoint(self._term, duties.checkpoint_seconds))
        if duties.stop_requested and not self._stop_requested:
            with contextlib.suppress(StorageFailed):
                await self._calls.run(self._replica.stored.request_stop)

    async def _keep_peers(self) -> None:
        """Run this host's peers, restarting them for each new driver, until the host leaves the run.

        A host that has resigned runs none, because a worker there could not save its state either.
        """
        self._leaving = asyncio.Event()
        while not self._leaving.is_set():
            endpoint = self.endpoint
            is_replaced = partial(self._is_replaced, endpoint)
            if endpoint is not None and not self._silence and not self._has_resigned:
                try:
                    await self._run_until(self._run_peers(endpoint, self._leaving), is_replaced)
                except ParamserverError as error:
                    log.warning("the peers of %s have ended: %s", self._host, error)
            await self._changes.until(is_replaced, POLL_INTERVAL)
        self._handle(self._term, DaemonEvent.PEERS_DRAINED)

    def _is_replaced(self, endpoint: DriverEndpoint | None) -> bool:
        """Return True unless ``endpoint`` is the current driver's, whose status page may come later."""
        return (self.endpoint or ())[:2] != (endpoint or ())[:2]

    async def _keep_copy(self) -> None:
        """Copy the run while this host is the standby.

        A host that has resigned also tries that now and then, to find out whether it has room again.
        """
        source = StoredRuns(self._locate, self._pool, self._cluster, "the driver's host")
        delay = COPY_RETRY_DELAY * self._cluster.recovery_timeout
        self._copy_error = None
        while not self._has_result:
            is_standby = await self._changes.until(lambda: self._duties.is_standby, delay)
            if not (is_standby or self._has_resigned):
                self._copy_error = None
                continue
            is_last = self._duties.ended
            has_new_checkpoint = self._copy is None or self._duties.step > self._copy.step
            try:
                self._require_older_copy()
                await self._replica.pull(source)
                self._copy_error = None
                if has_new_checkpoint:
                    self._has_resigned = False
            except ParamserverError as error:
                if self._copy_error is None:
                    log.warning("cannot copy the run: %s", error)
                self._copy_error = str(error)
                if is_last:
                    return  # or its requests would keep the driver's host from exiting
            await asyncio.sleep(POLL_INTERVAL)

    def _require_older_copy(self) -> None:
        """Raise `NotReady` if copying the run would delete a checkpoint that is ahead of the run."""
        copy = self._copy
        if copy is not None and copy.term < self._term and copy.step > self._duties.step:
            raise NotReady(
                f"it keeps step {copy.step} of an earlier driver in {self._storage.location}, until "
                "the run has caught up"
            )

    async def _serve_stored(self, request: Request[Any]) -> Response:
        self._lifecycle.keep_alive(self._now())
        term = self._term
        is_receiving = self._lifecycle.role is DaemonRole.RECEIVING
        # Until the run has arrived, the state on this disk is missing or stale.
        is_upload = is_receiving and not isinstance(request.message, ReadStates)
        if isinstance(request.message, CommitCopy) and not is_receiving:
            # It would replace the files of a running driver, and delete the log of its checkpoints.
            raise LockLost(f"{self._host} no longer waits for a copy of the run")
        if not (is_upload or self._has_run):
            await self._read_storage()  # the term may just have begun
            if not self._has_run:
                raise NotReady(f"{self._host} does not hold the run's current state")
        try:
            return await self._readers.serve(request)
        except StorageFailed as error:
            if is_upload and term > 1:  # a submission reports the error itself
                self._handle(term, DaemonEvent.GAVE_UP, str(error))
            raise

    @handles(Appoint)
    async def _appoint(self, request: Request[Appoint]) -> Response:
        if request.message.appointment is not None:
            await self._obey(request.message.appointment)
        # This comes first, so that a report without a driver has the driver's last state.
        had_driver = self._runner is not None and self._runner.has_driver
        await self._read_storage()
        report = DaemonReport(
            version=self._version,
            driver_address=self.appointment.address if self.appointment else "",
            role=self._lifecycle.role,
            checkpoint_seconds=self.appointment.checkpoint_seconds if self.appointment else 0.0,
            copy=self._copy,
            silence=self._silence,
            has_heard=self._has_heard,
            has_resigned=self._has_resigned,
            obstacle=self._election.obstacle,
            may_elect=self._can_elect and self._lifecycle.role in ELECTING_ROLES,
            has_run=self._has_run,
        )
        runner = self._runner
        if runner is not None:
            if request.message.hand_over:
                runner.hand_over()
            report = replace(
                report,
                has_driver=had_driver or runner.has_driver,
                endpoint=runner.endpoint,
                standby=runner.standby.host,
                safe_step=runner.standby.safe_step,
                copy_problem=runner.standby.problem,
                write_error=self._lifecycle.write_error,
            )
        return Response(report)

    @handles(ListenForDaemons)
    async def _listen_for_daemons(self, request: Request[ListenForDaemons]) -> Response:
        return Response(DaemonAddress(await self._own_address()))

    async def _own_address(self) -> str:
        """Accept the other daemons' connections from now on, and return the address for them."""
        async with self._listening:
            if self._address is None:
                self._address = await self._listen()
        return self._address

    @handles(RegisterDriver)
    def _register_driver(self, request: Request[RegisterDriver]) -> Response:
        if self._runner is None:
            raise NotReady(f"{self._host} is no longer the driver's host")
        hand_over = self._runner.register(request.message)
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
        if runner is None or poll.version[0] != runner.appointment.term:
            raise NotReady(f"{self._host} does not drive the run")
        addresses = self._election.addresses
        if poll.address is not None and poll.host in voters(runner.appointment):
            addresses |= {self._host: runner.appointment.address, poll.host: poll.address}
        if poll.known.ended and poll.host in addresses:
            self._know_result.add(poll.host)
        runner.standby.record(poll, self._now())
        runner.standby.update(runner.appointment, self._now())
        if poll.host == runner.standby.host and poll.copy != self._copy and poll.error is None:
            self._lifecycle.keep_alive(self._now())  # a file may still be on its slow way there

        def current() -> CurrentDuties:
            duties = Duties(
                runner.endpoint,
                stop_requested=self._stop_requested,
                addresses=tuple(addresses.items()),
            )
            if self._has_run and self._copy is not None:
                duties = duties._replace(
                    is_standby=runner.standby.host == poll.host,
                    ended=self._has_result,
                    step=self._copy.step,
                    checkpoint_seconds=self._copy.checkpoint_seconds,
                )
            return CurrentDuties(duties, self.appointment if poll.version < self._version else None)

        known = CurrentDuties(poll.known, None)
        hold = min(self._cluster.timeout * LONG_POLL_FRACTION, LINGER / 4)
        await self._changes.until(lambda: current() != known, hold)
        return Response(current())
