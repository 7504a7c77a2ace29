"""Starts a small helper process that runs a cleanup command when this process ends.

The command runs even if this process is killed with SIGKILL.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Mapping, Sequence

from paramserver.errors import NotReady

# The signals that end a terminal session or a batch job must not end the guardian first.
_SCRIPT = 'trap "" HUP INT TERM; echo; read -r line; exec "$@" >/dev/null'


class Guardian:
    """Runs a command once: when `clean_up` is called, or when this process exits in any way.

    The guardian is a shell process that waits on a pipe until then. Create the guardian before the
    resources that its command removes.

    Args:
        command: The cleanup command. It ignores SIGHUP, SIGINT and SIGTERM, so it must end by itself.
        environment: The command's environment; defaults to that of this process.

    Attributes:
        lifeline: The pipe's write end. Pass it to a child process that creates a resource: if this
            process dies meanwhile, the cleanup waits for that child.
        group: The guardian's own process group, which other children may join.

    Raises:
        NotReady: The process could not be created.
    """

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> None:
        try:
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", _SCRIPT, "paramserver-guardian", *command],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env=environment,
                process_group=0,
            )
        except OSError as error:
            raise NotReady(f"cannot start the cleanup process: {error.strerror}") from error
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with self._process.stdout as ready:
            ready.readline()  # it ignores the signals from here on
        self._pipe = self._process.stdin
        self.lifeline = self._pipe.fileno()
        self.group = self._process.pid

    def clean_up(self, timeout: float) -> bool:
        """Make the helper process run its cleanup command now, unless the command already ran.

        Returns:
            Whether it succeeded within ``timeout`` seconds. If it is slower, it keeps running.
        """
        if not self._pipe.closed:
            # A forked copy of this process may hold the pipe open, so closing it is not enough.
            with self._pipe, contextlib.suppress(BrokenPipeError):
                os.write(self.lifeline, b"\n")
        try:
            return self._process.wait(timeout) == 0
        except subprocess.TimeoutExpired:
            return False
