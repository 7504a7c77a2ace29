"""Host header validation, which protects the status server from DNS rebinding.

An attacker can point a domain at this peer's address, and a page on that domain can then read the
responses as same-origin. The Host header reveals the name that the browser used, so only IP
addresses, "localhost" and the peer's own names are accepted.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable

HOST_HEADER = re.compile(r"(?:\[(?P<literal>[^]]*)]|(?P<name>[^:[][^:]*))(?::[0-9]+)?")
"""An IP address in brackets or any other host, followed by an optional port."""


def parse_host(header: str) -> str | None:
    """Return the lowercase host of a Host header without port or brackets; None if malformed."""
    match = HOST_HEADER.fullmatch(header.strip().lower())
    if match is None:
        return None
    return match["name"] or (match["literal"] if _is_ip_address(match["literal"]) else None)


def is_allowed_host(header: str, names: Iterable[str]) -> bool:
    """Return True if a request with this Host header may be served.

    Args:
        header: Value of the Host header. Any port is accepted, because a tunnel may change it.
        names: This peer's host names.
    """
    host = parse_host(header)
    if host is None:
        return False
    return _is_ip_address(host) or host in ("localhost", *(name.lower() for name in names))


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True
