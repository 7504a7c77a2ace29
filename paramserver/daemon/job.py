"""What the user's command tells a daemon's process, and the drivers that it may start."""

from __future__ import annotations

from pydantic import Field

from paramserver.config import ClusterConfig, FrozenModel
from paramserver.launch import SurveyedHost

PORT_TAKEN = 98
"""The exit code of a daemon whose port is in use. The command then chooses another."""
TUNNEL_TIMEOUT = 120.0
"""Seconds of silence that end a connection or a transfer through ``ssh -L``.

All such connections to a host share one TCP stream, so on a slow link one is silent while another
transfers a file. A dead link is noticed by its login, whose end closes them.
"""


class DaemonSettings(FrozenModel):
    """What all daemons of a run have in common. A host keeps it only in memory.

    Attributes:
        run: The run's name.
        submission: A name for this submission, because a resumed run keeps its own name.
        cluster: The name of the run's clusters, and the timeouts.
        secret: Authenticates the daemons and the user's commands, in hex.
        variables: The user's environment variables for the peers.
        port: The loopback port that a daemon tries first. ``ssh -L`` must know it in advance.
    """

    run: str
    submission: str
    cluster: ClusterConfig
    secret: str = Field(repr=False)
    variables: dict[str, str] = Field(repr=False)
    port: int


class Relays(FrozenModel):
    """The addresses on the user's machine that lead through SSH to the driver's current host.

    Attributes:
        daemon: Leads to that host's daemon.
        driver: Leads to the driver's peer.
    """

    daemon: str
    driver: str


class DaemonJob(FrozenModel):
    """The standard input of a daemon.

    Attributes:
        settings: The run.
        host: The daemon's host.
        port: The loopback port on which to serve the user's commands.
        relays: Set only on the user's machine, which may reach the other hosts only through SSH.
    """

    settings: DaemonSettings
    host: SurveyedHost
    port: int
    relays: Relays | None


class DriverSpec(FrozenModel):
    """The content of `Appointment.job`.

    Attributes:
        module: The module that drives this kind of run.
        hosts: The run's hosts. A new driver waits only for those that are ready.
    """

    module: str
    hosts: tuple[SurveyedHost, ...]
