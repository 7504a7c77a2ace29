"""The implementations of `Launcher`, one for this machine and one for each cluster manager.

A launcher only starts, observes and stops peers. The decision to restart a peer belongs to
`paramserver.launch.supervisor`. Start reading at `local`, which is the simplest launcher. The
subpackages `ray`, `spark`, `slurm` and `kubernetes` contain the others. `create_launcher`
imports a launcher only when a run selects it, because most launchers need an optional dependency.
The launcher for SSH hosts is in `paramserver.remote.daemon`.
"""

from __future__ import annotations

from importlib import import_module

from paramserver.base import import_optional
from paramserver.launch.launcher import Launcher, LaunchJob

MANAGERS = {
    "local": ("LocalLauncher", None),
    "ray": ("RayLauncher", "ray"),
    "spark": ("SparkLauncher", "pyspark"),
    "slurm": ("SlurmLauncher", None),
    "kubernetes": ("KubernetesLauncher", "kubernetes"),
}
"""The name of each launcher's class and the package that it needs, by the value of ``--on``."""


def create_launcher(job: LaunchJob) -> Launcher:
    """Return the launcher that ``job.config.on`` names.

    Raises:
        NotReady: The cluster manager's extra is not installed.
    """
    manager = job.config.on
    name, package = MANAGERS[manager]
    if package is not None:
        import_optional(package, f"--on {manager}", manager)
    launcher: Launcher = getattr(import_module(f"{__name__}.{manager}"), name)(job)
    return launcher
