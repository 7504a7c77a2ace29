"""The identity of a peer, and the consistency models of a table."""

from __future__ import annotations

import re
import secrets
import socket
from typing import Literal, NamedTuple

Consistency = Literal["bsp", "ssp", "asp"]

MAX_HOST_LENGTH = 48
"""Maximum length of the host name within a peer name, which must fit on a log line."""


class PeerId(NamedTuple):
    """Identifies one incarnation of a peer.

    Attributes:
        name: The peer's name, unique in its cluster.
        incarnation: A random number that differs each time a process restarts under that name. It
            says nothing about which of two incarnations is the later one.
    """

    name: str
    incarnation: int

    def __str__(self) -> str:
        return f"{self.name}#{self.incarnation % 10_000:04d}"


def new_identity(name: str | None, role: str = "client") -> PeerId:
    """Return a `PeerId` with a new incarnation.

    Args:
        name: The peer's name. If None, a name such as ``gpubox-worker-1a2b3c`` is generated from
            the host name, the role and a random suffix.
        role: The role to put in a generated name.
    """
    if name is None:
        name = f"{name_on_host(role)}-{secrets.token_hex(3)}"
    return PeerId(name, secrets.randbits(63))


def name_on_host(role: str, host: str | None = None) -> str:
    """Return a peer name such as ``gpubox-worker``, for ``host`` or else for this machine."""
    return f"{_sanitize_host(host or socket.gethostname())}-{role}"


def name_on_destination(role: str, destination: str) -> str:
    """Return `name_on_host` for a destination of ``ssh``, such as ``ssh://me@gpubox``."""
    return name_on_host(role, destination.removeprefix("ssh://").rpartition("@")[2].lstrip("_"))


def stable_name(name: str) -> str:
    """Return a peer name without its random suffix: the part that survives a restart."""
    return re.sub(r"-[0-9a-f]{6}$", "", name)


def _sanitize_host(host: str) -> str:
    """Strip a host name's domain, and replace characters that peer names may not contain."""
    first = host.partition(".")[0]
    short = host if first.isdecimal() else first  # do not truncate an IP address
    return re.sub(r"[^A-Za-z0-9._-]+", "-", short)[:MAX_HOST_LENGTH].strip("-.") or "peer"


class ChainOwner(NamedTuple):
    """The table or run that a chain belongs to. A run's chain replicates the run's scheduler."""

    kind: Literal["table", "run"]
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


def secret_file_name(cluster: str) -> str:
    """Return the default location of a cluster's secret, with ``~`` for the home directory."""
    return f"~/.paramserver-{cluster}.secret"
