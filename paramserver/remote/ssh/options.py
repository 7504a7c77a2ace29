"""Combines the user's SSH configuration with the options that a run needs."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator, Sequence

CONNECT_TIMEOUT = 10
ALIVE_INTERVAL = 5
QUERY_TIMEOUT = 60.0
"""Seconds for ``ssh -G``, which executes the commands of the user's ``Match exec`` lines."""
CANCEL_TIMEOUT = 5.0
REQUIRED = (
    "-T",
    "-oBatchMode=yes",  # several hosts cannot share a prompt; an unknown host key is then an error
    "-oControlMaster=no",  # uses a shared connection, but starts none that would outlive the run
    "-oLogLevel=INFO",  # `failures` needs the messages
    "-oRemoteCommand=none",
)
NO_CREDENTIALS = ("-a", "-x", "-k")
"""The flags that turn off the forwarding of the user's SSH agent, display and Kerberos tickets.

An ``-o`` option would not do, because the first one for a setting wins. These flags override everything
before them.
"""


def ssh_options(host: str, given: Sequence[str], silence: float) -> tuple[list[str], int]:
    """Return the options of ``ssh`` for a host, and the seconds that it may take to connect.

    Args:
        host: The destination.
        given: The options in ``launch.ssh.options``.
        silence: The seconds after which an ``ssh`` that has lost its link should end by itself.
    """
    settings = _configuration(host, given)
    configured = {key: int(value) for key, value in settings.items() if value.isdecimal()}
    options = [*given, *REQUIRED, *NO_CREDENTIALS]
    seconds = configured.get("connecttimeout")
    if seconds is None:
        seconds = CONNECT_TIMEOUT
        options.append(f"-oConnectTimeout={seconds}")
    if not configured.get("serveraliveinterval"):
        count = max(int(silence / ALIVE_INTERVAL) + 1, configured.get("serveralivecountmax", 0))
        options += [f"-oServerAliveInterval={ALIVE_INTERVAL}", f"-oServerAliveCountMax={count}"]
    return options, seconds * configured.get("connectionattempts", 1)


@contextlib.contextmanager
def temporary_forwarding(host: str, given: Sequence[str], forward: Sequence[str]) -> Iterator[None]:
    """Cancel the forwarding in the options ``forward`` after the block, if the connection is shared.

    The user's ``ControlMaster`` would otherwise keep listening on one more port after each login.
    """
    path = _configuration(host, given).get("controlpath") if forward else None
    try:
        yield
    finally:
        if path is not None:
            # With the user's configuration, ssh would also cancel the forwardings that it lists.
            shared = ["-F", "/dev/null", "-S", path.replace("%", "%%")]
            _try_ssh([*shared, "-O", "cancel", *forward], host, CANCEL_TIMEOUT)


def _configuration(host: str, given: Sequence[str]) -> dict[str, str]:
    """Return the SSH settings for a host, as ``ssh -G`` prints them.

    A failure gives an empty result, because the login will report the cause anyway.
    """
    # In batch mode, Debian's ssh reports a ServerAliveInterval that the user has not set.
    output = _try_ssh(["-G", "-oBatchMode=no", *given], host, QUERY_TIMEOUT)
    lines = [line.partition(" ") for line in output.splitlines()]
    return {key: value for key, _, value in lines}


def _try_ssh(options: Sequence[str], host: str, timeout: float) -> str:
    """Run ``ssh`` and return its output, which is empty if it cannot start or takes too long."""
    command = ["ssh", *options, "--", host]
    try:
        done = subprocess.run(command, input=b"", capture_output=True, timeout=timeout, check=False)
    except OSError, subprocess.TimeoutExpired:
        return ""
    return done.stdout.decode(errors="replace")
