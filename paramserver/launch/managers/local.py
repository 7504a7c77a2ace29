"""Runs peers as child processes of the driver."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from paramserver.errors import NotReady
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.children import POLL_INTERVAL, STOP_TIMEOUT, Child, stop_children
from paramserver.launch.launcher import LaunchJob, PeerStatus

LOOPBACK = "127.0.0.1"


class LocalLauncher:
    """A `Launcher` for this machine. Each peer appends its output to ``<name>.log``."""

    poll_interval = POLL_INTERVAL

    def __init__(self, job: LaunchJob) -> None:
        self._job = job
        self._children: dict[str, Child] = {}
        self._started: set[str] = set()

    def connect(self) -> str:
        """Create the peers' processes, and return the loopback address at which the driver listens.

        The processes wait for `start`. Creating them early lets their slow imports overlap with loading
        the data.
        """
        for name in self._job.commands:
            self._spawn(name)
        return LOOPBACK

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Send ``bootstrap`` to the processes of the peers ``names``, so that they join the cluster.

        A peer that was started before gets a new process first.
        """
        for name in names:
            if name in self._started:
                self._children[name].close_lifeline()
                self._spawn(name)
            self._started.add(name)
            self._children[name].send_bootstrap(bootstrap)

    def _spawn(self, name: str) -> None:
        try:
            log = self._job.directory / f"{name}.log"
            self._children[name] = Child(self._job.commands[name], log)
        except OSError as error:
            raise NotReady(f"cannot start {name}: {error.strerror}") from error

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each process's status."""
        codes = {name: child.process.poll() for name, child in self._children.items()}
        return {
            name: PeerStatus("running" if code is None else "exited", exit_code=code)
            for name, code in codes.items()
        }

    def logs(self, name: str) -> str:
        """Return the end of a process's output."""
        return self._children[name].tail()

    def stop(self) -> None:
        """Stop all processes; those that never joined are killed at once."""
        stop_children(self._children.values(), STOP_TIMEOUT if self._started else 0.0)
