"""Explains why ``ssh`` has exited, and decides whether another login could succeed."""

from __future__ import annotations

import re

from paramserver.errors import NotReady, TryAgain

SSH_ERROR = 255
"""The exit code with which ``ssh`` reports a failure of its own."""
_NO_ROUTE = "No route to host|Host is down"
_PERMANENT = {
    "HOST IDENTIFICATION HAS CHANGED": ("its host key has changed: `ssh {host}` shows the details"),
    "Host key verification failed": (
        "its host key is unknown: run `ssh {host}` once, and check the fingerprint"
    ),
    r"Permission denied \(|Too many authentication failures": (
        "it refused the login: `ssh {host}` must work without a prompt; see ssh-copy-id and ssh-add"
    ),
    "Bad configuration option.*|Bad owner or permissions.*|Can't open user config file.*": (
        "ssh failed: {match}"
    ),
}
"""The explanation for each pattern in the errors of ``ssh`` that only the user can fix."""


def login_error(host: str, code: int, output: str) -> NotReady | TryAgain:
    """Return the error for an ``ssh`` that exited before the agent had started.

    The error is a `TryAgain` if the host may just be down. A refused login is not repeated, because
    servers ban the clients that do so.

    Args:
        host: The destination that was passed to ``ssh``.
        code: Its exit code.
        output: The end of its error output, which includes that of the host's shell.
    """
    if 0 <= code < SSH_ERROR:
        return NotReady(last_line(output) or f"its login shell exited with code {code}")
    for pattern, explanation in _PERMANENT.items():
        if match := re.search(pattern, output):
            return NotReady(explanation.format(host=host, match=match[0].strip()))
    reason = last_line(output).removeprefix("ssh: ") or "the connection was closed"
    return TryAgain(reason, no_route=re.search(_NO_ROUTE, output) is not None)


def last_line(output: str) -> str:
    """Return the start of the last line that is not blank, or "" if there is none."""
    return output.strip().rpartition("\n")[2].strip()[:300]
