"""Runs peers on Slurm: as batch jobs from a login node, or as job steps inside an allocation."""

from paramserver.peer.launch.managers.slurm.launcher import SlurmLauncher

__all__ = ["SlurmLauncher"]
