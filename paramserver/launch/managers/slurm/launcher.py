"""The `Launcher` for Slurm, which runs the peers either as batch jobs or as job steps."""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from paramserver.errors import NotReady, UserError
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.guardian import Guardian
from paramserver.launch.launcher import LaunchJob, PeerStatus
from paramserver.launch.managers.slurm.commands import COMMAND_TIMEOUT, environment
from paramserver.launch.managers.slurm.jobs import BatchJobs
from paramserver.launch.managers.slurm.nodes import driver_address
from paramserver.launch.managers.slurm.steps import JobSteps

log = logging.getLogger(__name__)


class SlurmLauncher:
    """A `Launcher` for Slurm. It needs only Slurm's commands, and no accounting database.

    The peers write their output to a private directory, which exists while they run.
    """

    poll_interval = 0.5  # `BatchJobs` asks the controller far less often

    def __init__(self, job: LaunchJob) -> None:
        config = job.config.slurm
        self._job = job
        self._name = f"paramserver-{job.name}-{secrets.token_hex(4)}"
        self._directory = (config.directory or job.directory).absolute() / self._name
        allocation = None if config.submit else os.environ.get("SLURM_JOB_ID")
        self._peers = (
            JobSteps(job, allocation) if allocation else BatchJobs(job, self._name, self._directory)
        )
        self._guardian: Guardian | None = None
        self._starts = 0

    def connect(self) -> str:
        """Check that Slurm can run the peers, and return this machine's address as they see it."""
        if self._job.config.gpus not in (0, 1):
            raise UserError("--gpus (launch.gpus): Slurm assigns whole GPUs: use 0 or 1")
        if not self._directory.parent.is_dir():
            raise UserError(f"launch.slurm.directory: {self._directory.parent}: no such directory")
        return driver_address(self._peers.connect())

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Submit a job, or start a step, for each peer."""
        if self._guardian is None:
            script = f'rm -rf -- "$1"; {self._peers.cancel_script}'
            self._guardian = Guardian(
                ["sh", "-c", script, "sh", str(self._directory)], environment()
            )
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            for name in names:
                self._peers.start(name, bootstrap, self._new_output(name), self._guardian)
        except OSError as error:
            raise NotReady(f"cannot start peers: {error.filename}: {error.strerror}") from error

    def _new_output(self, name: str) -> Path:
        self._starts += 1
        path = self._directory / f"{name}.{self._starts}.out"
        path.touch()  # NFS would remember for a minute that it is missing
        return path

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each peer's status."""
        return self._peers.poll()

    def logs(self, name: str) -> str:
        """Return the end of a peer's output."""
        return self._peers.logs(name)

    def stop(self) -> None:
        """Remove the directory, and cancel all jobs or steps."""
        guardian = self._guardian
        self._guardian = None
        if guardian is not None:
            if not guardian.clean_up(COMMAND_TIMEOUT):
                log.warning("jobs may be left: run `scancel --name %s`", self._name)
            self._peers.close()
