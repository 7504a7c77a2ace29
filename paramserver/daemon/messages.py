"""The requests that a run's daemons serve, besides those about the stored run."""

from __future__ import annotations

from typing import NamedTuple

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
    """The decision of the user's command about where a run is driven, and which hosts it has.

    Attributes:
        term: Starts at 1, and rises whenever a daemon is chosen to run the driver.
        revision: Rises whenever ``hosts``, ``outbound`` or ``job`` change within the term.
        host: The name of the driver's host.
        address: Where the other daemons reach the daemon of that host.
        hosts: The names of the run's hosts. If ``host`` is not among them, it hands the run over.
        outbound: Those of the hosts to which no other host can connect: the user's machine.
        job: What a daemon needs to start a driver. It is written to disk, so it holds no secret.
        earlier: The ``address`` of each of the last few terms.
    """

    term: Count
    revision: Count
    host: str
    address: str
    hosts: tuple[str, ...]
    outbound: tuple[str, ...] = ()
    job: str = ""
    earlier: tuple[str, ...] = ()

    @property
    def version(self) -> tuple[int, int]:
        """The term and the revision, by which appointments are ordered."""
        return self.term, self.revision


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
    """

    endpoint: DriverEndpoint | None


class CopyInfo(NamedTuple):
    """Describes the state of the run that is on one host's disk.

    Attributes:
        term: The term in which the state was written.
        ended: True if the state holds the run's result.
        step: The step of its checkpoint, or 0 if it has only the run's inputs.
        digest: The state's hash.
    """

    term: Count
    ended: bool
    step: Count
    digest: str


@message(8002)
class DaemonReport:
    """A daemon's status. Only the driver's host sets ``drives`` and the fields after it.

    Attributes:
        version: The `Appointment.version` that it obeys.
        is_appointed: False if it has only read that appointment from its disk.
        copy: What is on its disk.
        silence: The seconds for which it has tried in vain to reach the driver's host.
        has_heard: True if it has ever reached the driver's host of this term.
        drives: True if it runs this term's drivers. A daemon that was restarted never does.
        has_driver: True while a driver process exists.
        endpoint: How to reach that driver.
        standby: The host that copies the run.
        safe_step: The step from which ``standby`` could continue, once it has a copy of this term.
        problem: Why the run has not been copied, or has had no driver, for some time.
    """

    version: tuple[int, int]
    is_appointed: bool
    copy: CopyInfo | None
    silence: Seconds
    has_heard: bool
    drives: bool = False
    has_driver: bool = False
    endpoint: DriverEndpoint | None = None
    standby: str | None = None
    safe_step: Count | None = None
    problem: str | None = None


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
    """

    endpoint: DriverEndpoint | None = None
    is_standby: bool = False
    stop_requested: bool = False
    ended: bool = False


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
    """

    host: str
    version: tuple[int, int]
    known: Duties
    copy: CopyInfo | None
    error: str | None


@message(8008)
class DaemonDismissed:
    """The reply to `DismissDaemon`."""


@message(8009)
class DismissDaemon(RequestMessage[DaemonDismissed]):
    """Ask a daemon to end its processes, delete the run's files from its host, and exit."""
