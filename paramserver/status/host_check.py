"""Guards the status server against DNS rebinding, by the Host header.

A foreign site can point its own name at this peer's address, and its page can then read the answers as
its own. The Host header has the name that the browser used. So a request by address is answered, and of
names only "localhost" and the peer's own.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable


def parse_host(header: str) -> str | None:
    """Return the host of a Host header in lower case, without port and brackets; None if malformed."""
    header = header.strip().lower()
    if header.startswith("["):
        host, bracket, rest = header[1:].partition("]")
        if not bracket or not _is_address(host):
            return None
    else:
        host, colon, rest = header.partition(":")
        rest = colon + rest
    port = rest[1:]
    if not host or (rest and (rest[0] != ":" or not (port.isascii() and port.isdigit()))):
        return None
    return host


def is_allowed_host(header: str, names: Iterable[str]) -> bool:
    """Return True if a request with this Host header may be answered.

    ``names`` are the host names of this peer. Every port is allowed, because a tunnel may change it.
    """
    host = parse_host(header)
    if host is None:
        return False
    return _is_address(host) or host in ("localhost", *(name.lower() for name in names))


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True
