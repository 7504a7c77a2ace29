"""The interface between a run and the cluster manager that places, starts and stops its peers."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Protocol

from paramserver.base import safe_path
from paramserver.config import LaunchConfig
from paramserver.launch.bootstrap import BootstrapInfo

if TYPE_CHECKING:
    from paramserver.launch.templates import HostPlan

MAX_LOG_BYTES = 64 << 10
"""Maximum size of the output that `Launcher.logs` returns."""
LOCALHOST = "localhost"
"""The host of ``--on ssh`` that is this machine, and needs no login."""


@dataclass(frozen=True, slots=True)
class PeerCommand:
    """The command that runs a peer, which is ``python -m module arguments``.

    The launcher adds an option that tells the peer where to read its `BootstrapInfo`. That option is
    ``--lifeline FD`` (see `paramserver.launch.lifeline`) or ``--bootstrap FILE`` (see
    `paramserver.launch.bootstrap`).

    Attributes:
        module: The module to run.
        arguments: Its arguments. They never contain the secret.
        environment: Variables to add to the environment. Their values may be secrets.
        cores: The cores to pin a local process to; empty for no pinning.
        gpus: The GPUs to reserve for it, from 0 to 1.
    """

    module: str
    arguments: tuple[str, ...]
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    cores: frozenset[int] = frozenset()
    gpus: float = 0.0

    def with_options(self, *options: str) -> list[str]:
        """Return the command's arguments with ``options`` added.

        The options are inserted before any ``--``, because the arguments after it belong to a script.
        """
        at = self.arguments.index("--") if "--" in self.arguments else len(self.arguments)
        return [*self.arguments[:at], *options, *self.arguments[at:]]

    def argv(self, *options: str) -> list[str]:
        """Return the whole command line for this process's Python, with further options."""
        return [sys.executable, *safe_path(), "-m", self.module, *self.with_options(*options)]

    def encode(self) -> str:
        """Encode the module, arguments and environment as JSON, which every version can parse."""
        return json.dumps([self.module, self.arguments, dict(self.environment)])

    @classmethod
    def decode(cls, text: str) -> PeerCommand:
        """Parse a command from the JSON text that `encode` returns."""
        module, arguments, environment = json.loads(text)
        return cls(module, tuple(arguments), environment)


@dataclass(frozen=True, slots=True)
class SurveyedHost:
    """What the driver has found out about one SSH host before starting peers on it.

    Attributes:
        name: Its entry in ``launch.ssh.hosts``.
        is_ready: False if it has not answered. The other attributes are then unknown.
        cores: The number of its CPU cores.
        gpu_variable: The environment variable that selects among its GPUs.
        gpus: The values of that variable, one for each GPU.
        driver: The address at which it reaches this machine; None if it needs a tunnel.
        address: Its address that all other remote hosts reach; None if it accepts no connections.
    """

    name: str
    is_ready: bool = False
    cores: int = 0
    gpu_variable: str = ""
    gpus: tuple[str, ...] = ()
    driver: str | None = None
    address: str | None = None


@dataclass(frozen=True, slots=True)
class Packages:
    """The packages that a host must install. A URL among them may contain a password.

    Attributes:
        requirements: What to install, in pip's notation.
        versions: The version to prefer for each package, if the host needs that package.
        constraints: The project's further limits on versions, which include its lock file's.
        options: Further lines of the requirements file, such as ``--index-url``.
        restricted: The lines of requirements files to install first, without dependencies. pip applies
            an index or a check of hashes to a whole file, but these are meant for only some packages.
        archives: The absolute paths of the wheels and sdists to send, by their SHA-256. They are read
            only for a host that must build its environment.
        metadata: The ``.dist-info`` files of the packages that the project's snapshot has, by path.
        python: The versions of Python that the project supports, such as ">=3.15"; "" for any.
        wheel: The hash of the paramserver with which the run has started; "" for this process's.
    """

    requirements: tuple[str, ...]
    versions: Mapping[str, str]
    constraints: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    restricted: tuple[tuple[str, ...], ...] = ()
    archives: Mapping[str, str] = field(default_factory=dict)
    metadata: Mapping[str, str] = field(default_factory=dict)
    python: str = ""
    wheel: str = ""


@dataclass(frozen=True, slots=True)
class LaunchJob:
    """The peers of one run.

    Attributes:
        name: The run's name: letters, digits and ``._-``, at most 90 characters.
        commands: Each peer's command, by the peer's name, such as ``peer-0`` or ``shard-1``.
        min_peers: The number of peers without which the run cannot start.
        config: The cluster manager's settings, and the resources per peer.
        directory: The run's directory on this machine, which exists.
        advertise: This machine's address as the peers see it, if the user set ``cluster.advertise``.
        cpus: The CPU cores to reserve for each peer.
        hosts: The peers' hosts, for ``--on ssh``. Each builds its peers' commands again by itself.
    """

    name: str
    commands: Mapping[str, PeerCommand]
    min_peers: int
    config: LaunchConfig
    directory: Path
    advertise: str | None = None
    cpus: int = 1
    hosts: HostPlan | None = None


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """What a cluster manager knows about one peer.

    Attributes:
        state: The peer's state. It is "pending" until the peer's process exists, and while the cluster
            manager is restarting the peer. A peer that has "exited" runs again only if `Launcher.start`
            is called for it. An "absent" peer starts if its host returns, but is not waited for.
        detail: Why it is pending ("Resources"), or why it ended without an exit code ("its node
            died"); may be empty.
        exit_code: The exit code, or minus the signal's number; None if there is none.
        host: The machine that runs or ran it, if known.
        blocked: True if it stays pending until the user acts; ``detail`` says what the user must do.
        excused: True if it has exited only because its host was cut off, which is no crash.
        final: True if it has exited, and cannot be started again.
    """

    state: Literal["pending", "absent", "running", "exited"]
    detail: str = ""
    exit_code: int | None = None
    host: str | None = None
    blocked: bool = False
    excused: bool = False
    final: bool = False

    def describe_exit(self) -> str:
        """Describe how the peer ended, as a phrase to follow its name."""
        where = f"on {self.host} " if self.host else ""
        if self.exit_code is None:
            return f"{where}was lost" + (f" ({self.detail})" if self.detail else "")
        if self.exit_code == -signal.SIGTERM:  # the peer drained, and then exited by the signal
            return f"{where}was terminated (SIGTERM)"
        return where + describe_exit(self.exit_code)


def describe_exit(code: int) -> str:
    """Describe a process's return code, as a phrase to follow its name."""
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"


class Launcher(Protocol):
    """Runs one `LaunchJob` on a cluster manager. Its constructor takes the job, and does no I/O.

    The methods block for a bounded time, and are never called concurrently. A process may have
    several launchers at once; a connection or local cluster manager that they share lives until it
    exits. No peer may outlive this process for long, even after SIGKILL. A launched peer exits by
    itself when its driver is gone, so a launcher only has to clean up the requests that are still
    queued.

    Attributes:
        poll_interval: Seconds between calls of `poll`.
    """

    poll_interval: float

    def connect(self) -> str:
        """Connect to the cluster manager, and check that it can ever run ``min_peers`` peers at once.

        This method is called first, before the data is loaded. It reserves nothing on a shared cluster.

        Returns:
            This machine's IP address or host name as the peers see it; the driver listens there.

        Raises:
            NotReady: The cluster manager is unreachable or too small. The message says what to do.
            UserError: The settings are invalid.
        """

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Request peers, on different hosts where possible, without waiting for them.

        The first call names all peers. Later calls name the peers that have exited and must be
        restarted.

        Raises:
            ParamserverError: The cluster manager refused.
        """

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return the status of the latest request for each peer that was started.

        Raises:
            ParamserverError: The cluster manager did not respond; the caller tries again.
        """

    def logs(self, name: str) -> str:
        """Return the last `MAX_LOG_BYTES` of output of a peer's latest process; empty if unknown."""

    def stop(self) -> None:
        """Stop all peers and release all resources. Idempotent, and valid before `connect`."""
