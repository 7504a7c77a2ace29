"""The messages with which a daemon asks the driver which peers to run.

The request and the reply describe a whole state, not a change, so either may be lost or repeated.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.launch import PeerSpec
from paramserver.rpc import RequestMessage, message

SYNC_INTERVAL = 0.5
"""Seconds for which the driver holds a `SyncPeers` if it has no news for the host."""
PeerName = Annotated[str, Field(pattern=r"^[A-Za-z0-9_][A-Za-z0-9._-]{0,99}$")]
"""A name that can be neither an option on a command line nor a path to another directory."""


class HostResources(NamedTuple):
    """What the driver must know to plan a host's peers; see `SurveyedHost` for the fields."""

    cores: int
    gpu_variable: str
    gpus: tuple[str, ...]
    address: str | None


class ProcessReport(NamedTuple):
    """The state of one peer's process.

    Attributes:
        restarts: The `ProcessSpec.restarts` for which it was started.
        exit_code: Its exit code, or minus a signal's number; None while it runs.
        offset: The position in its log up to which the driver has acknowledged its output.
        output: The end of its output since then.
    """

    restarts: int
    exit_code: int | None
    offset: int
    output: bytes


class ProcessSpec(NamedTuple):
    """A process that a host should run.

    Attributes:
        restarts: How often the driver has restarted the peer. Another number means another process.
        peer: What the host needs to build the peer's command.
    """

    restarts: int
    peer: PeerSpec


@message(8501)
class DesiredPeers:
    """The ``processes`` that a host should run, by peer name. Its daemon stops all others."""

    processes: dict[PeerName, ProcessSpec]


@message(8500)
class SyncPeers(RequestMessage[DesiredPeers]):
    """Reports a host's peers to the driver, and asks which peers the host should run.

    Attributes:
        host: The host's name, as the user has written it.
        resources: Its description.
        processes: Its peers' processes, by peer name.
        has_left: True if it has left the run, so that its peers must not be restarted.
    """

    host: str
    resources: HostResources
    processes: dict[str, ProcessReport]
    has_left: bool = False
