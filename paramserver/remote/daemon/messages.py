"""The requests that a run's daemons serve, besides those about the stored run."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Strict

from paramserver.remote.daemon.lifecycle import DaemonRole
from paramserver.rpc import Count, RequestMessage, Seconds, message


class DriverEndpoint(NamedTuple):
    """How to reach one driver process.

    Attributes:
        address: The ``host:port`` at which peers join its cluster.
        secret: The secret of that cluster.
        status_address: The ``host:port`` of its status page on its own host, if it has one.
        status_token: The token of that page, if it needs one.
    """

    address: str
    secret: bytes
    status_address: str | None = None
    status_token: str | None = None

    def __repr__(self) -> str:
        return f"<DriverEndpoint at {self.address}>"


class Appointment(NamedTuple):
    """The decision about where a run is driven, and which hosts it has.

    Attributes:
        term: Starts at 1, and rises whenever a daemon is chosen to run the driver; see `terms`.
        revision: Rises whenever the user's command changes ``hosts``, or the three fields after it.
        host: The name of the driver's host.
        address: Where the other daemons reach the daemon of that host.
        hosts: The names of the run's hosts. If ``host`` is not among them, it hands the run over.
        outbound: Those of the hosts to which no other host can connect: the user's machine.
        job: What a daemon needs to start a driver. It is written to disk, so it holds no secret.
        proposers: All hosts that the run has ever had, in the order in which they came.
        earlier: The ``address`` of each of the last few terms.
        sends_run: True if ``host`` must start from the copy that the user's command sends it.
        checkpoint_seconds: The `RunState.checkpoint_seconds` of the newest checkpoint. Each machine
            raises this in its own record as it hears of checkpoints, without a new revision. Only a
            term of the user's command lowers it.
    """

    term: Count
    revision: Count
    host: str
    address: str
    hosts: tuple[str, ...]
    outbound: tuple[str, ...] = ()
    job: str = ""
    proposers: tuple[str, ...] = ()
    earlier: tuple[str, ...] = ()
    sends_run: bool = False
    checkpoint_seconds: Seconds = 0.0

    @property
    def version(self) -> tuple[int, int]:
        """The term and the revision, by which appointments are ordered."""
        return self.term, self.revision

    @property
    def remote_followers(self) -> set[str]:
        """The other hosts that accept connections, one of which is expected to copy the run."""
        return set(self.hosts) - {self.host, *self.outbound}

    def with_checkpoint(self, term: int, seconds: float) -> Appointment:
        """Return this appointment, after hearing that ``term`` has a checkpoint at ``seconds``."""
        if term != self.term:
            return self
        return self._replace(checkpoint_seconds=max(self.checkpoint_seconds, seconds))


@message(8000)
class DriverRegistered:
    """The reply to `RegisterDriver`.

    Attributes:
        hand_over: True if the driver must stop with a checkpoint, and leave the run to the next driver.
        standby: The host that copies the run, unless it has failed to do so for some time.
        safe_step: The step from which ``standby`` could continue, once it has a copy of this term.
    """

    hand_over: bool = False
    standby: str | None = None
    safe_step: Count | None = None


@message(8001)
class RegisterDriver(RequestMessage[DriverRegistered]):
    """The heartbeat that a driver sends to its daemon every second, from its start until it exits.

    Attributes:
        endpoint: None until the driver's cluster accepts peers.
        write_error: Why the driver cannot store its files or its checkpoints now.
    """

    endpoint: DriverEndpoint | None
    write_error: str | None = None


class CopyInfo(NamedTuple):
    """Describes the state of the run that is on one host's disk.

    Attributes:
        term: The term in which the state was written.
        ended: True if the state holds the run's result.
        step: The step of its checkpoint, or 0 if it has only the run's inputs.
        checkpoint_seconds: The run's training time up to that checkpoint.
        digest: The state's hash.
    """

    term: Count
    ended: bool
    step: Count
    checkpoint_seconds: Seconds
    digest: str


@message(8002)
class DaemonReport:
    """A daemon's status. Only the driver's host sets ``has_run`` and the fields after it.

    Attributes:
        version: The `Appointment.version` that it obeys.
        driver_address: The `Appointment.address` of that term.
        role: Its role in that term.
        checkpoint_seconds: Its `Appointment.checkpoint_seconds`.
        copy: What is on its disk.
        silence: The seconds for which it has tried in vain to reach the driver's host.
        has_heard: True if it has ever reached the driver's host of this term.
        has_resigned: True if it could not write as the driver's host, and has stored nothing since.
        obstacle: Why it has no driver to work for, and finds no host that may take over.
        may_elect: True if it could take part in an election, not knowing that the run has ended.
        has_run: True if ``copy`` is the run's current state, which it then serves.
        has_driver: True while a driver process exists.
        endpoint: How to reach that driver.
        standby: The host that copies the run.
        safe_step: The step from which ``standby`` could continue, once it has a copy of this term.
        copy_problem: Why the run has not been copied for some time.
        write_error: Why the run's files cannot be written there.
    """

    version: tuple[int, int]
    driver_address: str
    role: Annotated[DaemonRole, Strict(False)]
    checkpoint_seconds: Seconds
    copy: CopyInfo | None
    silence: Seconds
    has_heard: bool
    has_resigned: bool
    obstacle: str | None
    may_elect: bool = False
    has_run: bool = False
    has_driver: bool = False
    endpoint: DriverEndpoint | None = None
    standby: str | None = None
    safe_step: Count | None = None
    copy_problem: str | None = None
    write_error: str | None = None


@message(8003)
class Appoint(RequestMessage[DaemonReport]):
    """Tell a daemon about an appointment, which it ignores if it knows a later one.

    Attributes:
        appointment: None to ask only for the report.
        hand_over: Asks the driver's host to stop its driver with a checkpoint. It starts another one if
            the request is not repeated within ``cluster.recovery_timeout``.
    """

    appointment: Appointment | None = None
    hand_over: bool = False


@message(8004)
class DaemonAddress:
    """The ``host:port`` at which the other daemons can reach this one."""

    address: str


@message(8005)
class ListenForDaemons(RequestMessage[DaemonAddress]):
    """Ask a daemon to accept the others' connections, before it is appointed as the driver's host."""


class Duties(NamedTuple):
    """What the driver's host wants of another daemon.

    Attributes:
        endpoint: The driver for which it should run peers.
        is_standby: True if it should copy the run.
        stop_requested: True if the user has asked to stop the run.
        ended: True if the run has ended.
        step: The step of the run's newest checkpoint.
        checkpoint_seconds: The run's training time up to that checkpoint.
        addresses: The name of each voter that listens, with its daemon's address.
    """

    endpoint: DriverEndpoint | None = None
    is_standby: bool = False
    stop_requested: bool = False
    ended: bool = False
    step: Count = 0
    checkpoint_seconds: Seconds = 0.0
    addresses: tuple[tuple[str, str], ...] = ()


@message(8006)
class CurrentDuties:
    """The reply to `PollDuties`, with the appointment if the sender's is out of date."""

    duties: Duties
    appointment: Appointment | None


@message(8007)
class PollDuties(RequestMessage[CurrentDuties]):
    """A daemon's heartbeat to the driver's host, which holds it until there is news.

    Attributes:
        host: The sender.
        version: The `Appointment.version` that it obeys.
        known: The duties that it knows.
        copy: What is on its disk.
        error: Why it has failed to copy the run.
        address: Where the other daemons reach it, if it listens.
    """

    host: str
    version: tuple[int, int]
    known: Duties
    copy: CopyInfo | None
    error: str | None
    address: str | None
