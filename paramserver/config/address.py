"""Addresses as a configuration has them: of a ZooKeeper ensemble, of loopback, of a peer to join."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass

from paramserver.errors import UserError

PORT = 2181
_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,62})"
_HOST = re.compile(rf"(\[[0-9A-Fa-f:.]+\]|{_LABEL}(?:\.{_LABEL})*)(?::(\d{{1,5}}))?")
_CHROOT = re.compile(r"(/(?!\.{1,2}(?:/|\Z))[A-Za-z0-9._-]+)*")


@dataclass(frozen=True, slots=True)
class EnsembleAddress:
    """The servers of an ensemble, and the path of the cluster's tree in it."""

    hosts: tuple[tuple[str, int], ...]
    chroot: str = ""

    def __str__(self) -> str:
        return ",".join(join_address(*one) for one in self.hosts) + self.chroot


def parse_address(text: str) -> EnsembleAddress:
    """Read ``host:port,host2:port/chroot`` as ZooKeeper's own clients do; a port may be left out.

    Raises:
        ValueError: the text is malformed.
    """
    servers, slash, rest = text.partition("/")
    chroot = (slash + rest).rstrip("/")
    found = [_HOST.fullmatch(one.strip(" ")) for one in servers.split(",")]
    hosts = [(one[1].strip("[]"), int(one[2] or PORT)) for one in found if one is not None]
    bad = None in found or any(not 0 < port < 65536 for _, port in hosts)
    if bad or not _CHROOT.fullmatch(chroot):
        raise ValueError(f"{text!r} is no address: write host:port, or host:port,host:port/path")
    return EnsembleAddress(tuple(hosts), chroot)


def split_address(text: str) -> tuple[str, int]:
    """Read ``host:port``, for IPv6 ``[host]:port``; return the host without brackets, and the port.

    Raises:
        ValueError: the text is malformed.
    """
    host, _, port = text.rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    number = int(port) if port.isascii() and port.isdigit() and len(port) <= 5 else -1
    if not bare or (":" in bare) != (bare != host) or not 0 <= number < 65536:
        raise ValueError("write it as host:port, such as 127.0.0.1:7000 or [::1]:7000")
    return bare, number


def join_address(host: str, port: int) -> str:
    """Return ``host:port``, for IPv6 ``[host]:port``."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_peer_address(text: str) -> bool:
    """Return True if a peer may be at ``text``: host:port, or unix:/path."""
    host, _, port = text.rpartition(":")
    if text.startswith("unix:/"):
        return True
    digits = port.isascii() and port.isdigit() and len(port) <= 5
    return bool(host) and digits and 0 < int(port) < 65536


def is_loopback(host: str) -> bool:
    """Return True if ``host`` is a loopback address or "localhost"; other names are not looked up."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def check_join(join: str | None) -> None:
    """Check the address that ``--join`` gives.

    Raises:
        UserError: it is not host:port.
    """
    if join is None:
        return
    try:
        _, port = split_address(join)
    except ValueError as error:
        raise UserError(f"--join {join}: {error}") from None
    if port == 0:
        raise UserError(f"--join {join}: give the port at which the peer listens")
