"""Finds the lines of a launched peer's output that the driver shows to the user."""

from __future__ import annotations

import re

from paramserver.base import echo
from paramserver.errors import NotReady, ParamserverError, TryAgain, error_class
from paramserver.launch.launcher import PeerStatus

PROGRESS_PREFIX = "first start: "
"""Marks the lines in which a peer explains a slow startup."""
ERROR_PREFIX = "paramserver: "
"""The prefix of the line in which a command reports the error that ends it."""
MAX_QUOTED = 300
"""The most characters that are quoted from a last line without `ERROR_PREFIX`."""
_NOT_INSTALLED = re.compile(r"No module named '?(nodes|paramserver)\b")


def report_startup_progress(text: str) -> None:
    """Explain a slow startup from within a peer; the driver shows the text to the user."""
    echo(f"{PROGRESS_PREFIX}{text}")


def startup_progress(output: str) -> list[str]:
    """Return the messages of `report_startup_progress` in the complete lines of a peer's output."""
    lines = output.split("\n")[:-1]
    return [
        line.removeprefix(PROGRESS_PREFIX) for line in lines if line.startswith(PROGRESS_PREFIX)
    ]


def failure_reason(output: str) -> str | None:
    """Return the error message or the exception with which a peer's output ends, if any."""
    lines = [line for line in output.splitlines() if line.strip()]
    if own := [line for line in lines if line.startswith(ERROR_PREFIX)]:
        return own[-1].partition(": ")[2]
    if _NOT_INSTALLED.search(output):
        return "paramserver is not installed there: install it on every machine"
    return lines[-1].strip()[:MAX_QUOTED] if lines else None


def peer_error(name: str, status: PeerStatus, output: str, log: str) -> ParamserverError:
    """Return the error with which a peer exited.

    Args:
        name: The peer's name.
        status: How it exited; the exit code selects the error's class.
        output: The end of its output.
        log: The file that has its output.
    """
    code = status.exit_code
    failed = code is not None and code > 0
    reason = failure_reason(output) if failed else None
    kind = error_class(code) if code is not None and code >= 0 else TryAgain
    if failed and _NOT_INSTALLED.search(output):
        kind = NotReady
    return kind(f"{name} {status.describe_exit()}: {reason or f'see {log}'}")
