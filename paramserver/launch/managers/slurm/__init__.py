"""Runs peers on Slurm: as batch jobs from a login node, or as job steps inside an allocation.

Start reading at `launcher`, which chooses between the two ways. `jobs` submits batch jobs with
``sbatch``, and `steps` starts job steps with ``srun``. `nodes` checks that the peers fit on the compute
nodes, and `commands` calls Slurm's programs. Restarts are left to `paramserver.launch.supervisor`.
"""

from paramserver.launch.managers.slurm.launcher import SlurmLauncher

__all__ = ["SlurmLauncher"]
