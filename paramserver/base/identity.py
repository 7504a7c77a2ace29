"""The identity of a peer, and the consistency models of a table."""

from __future__ import annotations

import re
import secrets
import socket
import time
from typing import Literal, NamedTuple

Consistency = Literal["bsp", "ssp", "asp"]

MAX_MACHINE = 48
"""The most characters of a machine's name in a peer's: a line of a log has to have room for it."""


class PeerId(NamedTuple):
    """One incarnation of a peer: each restart under the same name is another."""

    name: str
    incarnation: int

    def __str__(self) -> str:
        return f"{self.name}#{self.incarnation % 10_000:04d}"


def new_identity(name: str | None, role: str = "client") -> PeerId:
    """Return the identity of this process; its incarnation is larger than all earlier ones of the name.

    Without a ``name``, one is made of the machine, the ``role`` and a random part, such as
    gpubox-worker-1a2b3c.
    """
    if name is None:
        name = f"{_machine(socket.gethostname())}-{role}-{secrets.token_hex(3)}"
    return PeerId(name, time.time_ns())


def stable_name(name: str) -> str:
    """Return what a peer's name has in common with the one that it gets when it is started again."""
    return re.sub(r"-[0-9a-f]{6}$", "", name)


def _machine(host: str) -> str:
    """Return a host's name as a part of a peer's: without its domain, in the characters of names."""
    first = host.partition(".")[0]
    short = host if first.isdecimal() else first  # an address stays whole
    return re.sub(r"[^A-Za-z0-9._-]+", "-", short)[:MAX_MACHINE].strip("-.") or "peer"
