"""Parses and formats the network addresses of peers and ZooKeeper ensembles."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass

from paramserver.errors import UserError

ZOOKEEPER_PORT = 2181
_TUNNELED = ".tunnel.invalid"  # no name in the domain "invalid" ever resolves (RFC 6761)
_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,62})"
_HOST = re.compile(rf"(\[[0-9A-Fa-f:.]+\]|{_LABEL}(?:\.{_LABEL})*)(?::(\d{{1,5}}))?")
_NAME = re.compile(r"(?![\d.]+\Z)[\w-]+(\.[\w-]+)*\.?")  # digits alone must be an IP address
_CHROOT = re.compile(r"(/(?!\.{1,2}(?:/|\Z))[A-Za-z0-9._-]+)*")


@dataclass(frozen=True, slots=True)
class EnsembleAddress:
    """A parsed ZooKeeper connection string.

    Attributes:
        hosts: The (host, port) of each server.
        chroot: The path under which the cluster keeps its znodes; empty for the root.
    """

    hosts: tuple[tuple[str, int], ...]
    chroot: str = ""

    def __str__(self) -> str:
        return ",".join(join_address(*server) for server in self.hosts) + self.chroot


def parse_address(text: str) -> EnsembleAddress:
    """Parse a ZooKeeper connection string, ``host:port,host2:port/chroot``; ports default to 2181.

    Raises:
        ValueError: The string is malformed.
    """
    servers, slash, rest = text.partition("/")
    chroot = (slash + rest).rstrip("/")
    matches = [_HOST.fullmatch(server.strip(" ")) for server in servers.split(",")]
    hosts = [(m[1].strip("[]"), int(m[2] or ZOOKEEPER_PORT)) for m in matches if m is not None]
    bad = None in matches or any(not 0 < port < 65536 for _, port in hosts)
    if bad or not _CHROOT.fullmatch(chroot):
        raise ValueError(f"invalid address {text!r}: write host:port, or host:port,host:port/path")
    return EnsembleAddress(tuple(hosts), chroot)


def split_address(text: str) -> tuple[str, int]:
    """Parse ``host:port``, or ``[host]:port`` for IPv6, into the host (without brackets) and port.

    Raises:
        ValueError: The address is malformed.
    """
    host, _, port = text.rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    number = int(port) if port.isascii() and port.isdigit() and len(port) <= 5 else -1
    if not bare or (":" in bare) != (bare != host) or not 0 <= number < 65536:
        raise ValueError("write it as host:port, such as 127.0.0.1:7000 or [::1]:7000")
    return bare, number


def split_advertised(text: str) -> tuple[str, int | None]:
    """Parse ``host``, ``host:port`` or ``[host]:port`` into the host, and the port if there is one.

    An IPv6 address needs its brackets only before a port.

    Raises:
        ValueError: The text is malformed, or is no address that one can connect to.
    """
    host = text
    port = None
    if text.startswith("[") and text.endswith("]"):
        host = text[1:-1]
    elif text.startswith("[") or text.count(":") == 1:
        host, port = split_address(text)
    if _NAME.fullmatch(host) is None:
        try:
            is_wildcard = ipaddress.ip_address(host).is_unspecified
        except ValueError:
            raise ValueError(
                "write a name or an IP address, with or without a port, such as db.example, "
                "10.0.0.5:7000 or [fd00::5]:7000"
            ) from None
        if is_wildcard:
            raise ValueError(f"{host} means all interfaces: give an address that others can reach")
    if port == 0:
        raise ValueError("nobody can connect to port 0: give the port that leads to this peer")
    return host, port


def join_address(host: str, port: int) -> str:
    """Format an address as ``host:port``, or ``[host]:port`` for IPv6."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_peer_address(text: str) -> bool:
    """Return True if ``text`` is a valid peer address: ``host:port`` or ``unix:/path``."""
    host, _, port = text.rpartition(":")
    if text.startswith("unix:/"):
        return True
    digits = port.isascii() and port.isdigit() and len(port) <= 5
    return bool(host) and digits and 0 < int(port) < 65536


def is_loopback(host: str) -> bool:
    """Return True if ``host`` is a loopback address or "localhost". Does no DNS lookup."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def tunneled_host(machine: str) -> str:
    """Return the placeholder host name for a worker that reaches the cluster only through a tunnel.

    If the worker advertised its loopback address, other peers would assume that it runs on the driver's
    machine. The placeholder is derived from the name of its own ``machine``, and no peer tries to
    connect to it.
    """
    return re.sub("[^A-Za-z0-9-]", "-", machine)[:63] + _TUNNELED


def is_tunneled(host: str) -> bool:
    """Return True if ``host`` is the placeholder of a worker behind a tunnel; see `tunneled_host`."""
    return host.endswith(_TUNNELED)


def check_join(join: str | None) -> None:
    """Validate the argument of ``--join``, if one is given.

    Raises:
        UserError: The argument is not ``host:port`` with a nonzero port.
    """
    if join is None:
        return
    try:
        _, port = split_address(join)
    except ValueError as error:
        raise UserError(f"--join {join}: {error}") from None
    if port == 0:
        raise UserError(f"--join {join}: give the port at which the peer listens")
