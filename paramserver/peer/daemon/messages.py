"""The requests that a run's daemons serve, besides those about the stored run."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.rpc import Count, RequestMessage, message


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
    """

    hand_over: bool = False


@message(8001)
class RegisterDriver(RequestMessage[DriverRegistered]):
    """The heartbeat that a driver sends to its daemon every second, from its start until it exits.

    Attributes:
        endpoint: None until the driver's cluster accepts peers.
    """

    endpoint: DriverEndpoint | None
