"""Starts a worker's script again, by replacing the process with a new execution of its command.

A script cannot be rewound, so an evicted worker starts over. The process keeps its ID, its log and its
lifeline, so its supervisor notices nothing. The lifeline delivers the cluster's secret only once. The
next execution therefore inherits the secret in a pipe.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
from collections.abc import Collection, Mapping
from typing import NoReturn

from paramserver.base import pipe_with
from paramserver.launch import BootstrapInfo
from paramserver.operating_system import child_processes

VARIABLE = "_PARAMSERVER_RESTART"


class Restarter:
    """Restarts a worker by executing its original command again in the same process.

    Create it before the script can change the environment or the working directory.

    Attributes:
        name: The worker's name in the previous execution, if there was one.
        run: Its run.
        bootstrap: What its launcher had sent, if it has one.
        is_deferred: True if it must join at the start of an epoch.
        has_restarted: True if there was a previous execution.
    """

    def __init__(self) -> None:
        self.name: str | None = None
        self.run: str | None = None
        self.bootstrap: BootstrapInfo | None = None
        self.is_deferred = False
        self.has_restarted = VARIABLE in os.environ
        if (descriptor := os.environ.pop(VARIABLE, None)) is not None:
            with open(int(descriptor), "rb") as file:
                inherited = json.load(file)
            self.name = inherited["name"]
            self.run = inherited["run"]
            self.is_deferred = inherited["is_deferred"]
            line = inherited["bootstrap"]
            self.bootstrap = BootstrapInfo.decode(line.encode(), f"in {VARIABLE}") if line else None
        self._environment = dict(os.environ)
        self._directory = os.getcwd()
        self._inherited = child_processes()  # such as the `tee` of a shell's process substitution

    def restart(self, variables: Mapping[str, str]) -> NoReturn:
        """Kill the script's children, and execute the command again. Any thread may call this."""
        line = self.bootstrap.encode().decode() if self.bootstrap is not None else None
        inherited = {
            "name": self.name,
            "run": self.run,
            "is_deferred": self.is_deferred,
            "bootstrap": line,
        }
        pipe = pipe_with(json.dumps(inherited).encode())
        os.set_inheritable(pipe.fileno(), True)
        _kill(child_processes() - self._inherited)
        with contextlib.suppress(OSError):
            os.chdir(self._directory)
        environment = {**self._environment, **variables, VARIABLE: str(pipe.fileno())}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def _kill(children: Collection[int]) -> None:
    for pid in children:
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
