"""One `Launcher` per cluster manager. Each is loaded on demand, because it imports an extra."""

from __future__ import annotations

from importlib import import_module

from paramserver.base.extras import import_optional
from paramserver.peer.launch.launcher import Launcher, LaunchJob

MANAGERS = {
    "local": ("LocalLauncher", None),
    "ray": ("RayLauncher", "ray"),
    "spark": ("SparkLauncher", "pyspark"),
    "slurm": ("SlurmLauncher", None),
    "kubernetes": ("KubernetesLauncher", "kubernetes"),
}
"""The class in each cluster manager's module, and the package that it needs."""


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
