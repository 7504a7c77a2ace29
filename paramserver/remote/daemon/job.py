"""What the user's command tells a daemon's process.

All that a daemon executes comes from its standard input, which only the user's command writes. The
other hosts know the run's secrets, so no message may name a module, an argument or a variable.
"""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from paramserver.config import ClusterConfig, FrozenModel
from paramserver.launch import PeerTemplates, SurveyedHost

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
        module: The module that drives this kind of run.
        templates: The commands of its peers.
        variables: The user's environment variables for the peers.
        port: The loopback port that a daemon tries first. ``ssh -L`` must know it in advance.
    """

    run: str
    submission: str
    cluster: ClusterConfig
    secret: str = Field(repr=False)
    module: str
    templates: PeerTemplates
    variables: dict[str, str] = Field(repr=False)
    port: int


class Relays(FrozenModel):
    """What the user's command relays to the daemon on its own machine.

    Attributes:
        daemon: The address that leads through SSH to the daemon of the driver's current host.
        driver: The one that leads to the driver's peer.
        submitted: The file with the digest of the run's inputs, which is known only once they are sent.
    """

    daemon: str
    driver: str
    submitted: Path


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


class PeersJob(FrozenModel):
    """What a host needs to run peers for one driver.

    If the driver stays on the user's machine, this is the standard input of a daemon.

    Attributes:
        host: The daemon's host.
        cluster: The cluster's name and timeouts.
        templates: The peers' commands.
        variables: The user's environment variables for the peers.
        driver: The encoded `BootstrapInfo` with which they join the driver.
        tunnel: A local ``host:port`` that leads to the driver, for use if its own address does not.
    """

    host: SurveyedHost
    cluster: ClusterConfig
    templates: PeerTemplates
    variables: dict[str, str] = Field(repr=False)
    driver: bytes = Field(repr=False)
    tunnel: str | None = None


Job = DaemonJob | PeersJob
"""The standard input of either kind of daemon."""


class DriverSpec(FrozenModel):
    """The content of `Appointment.job`, which any host can forge.

    Attributes:
        hosts: The run's hosts. A new driver waits only for those that are ready.
    """

    hosts: tuple[SurveyedHost, ...]
