"""One `Launcher` per engine. Each imports its engine's package, so they are loaded on demand."""

from __future__ import annotations

from importlib import import_module

from paramserver.base.extras import import_optional
from paramserver.peer.launch.launcher import Job, Launcher

ENGINES = {
    "local": ("LocalLauncher", None),
    "ray": ("RayLauncher", "ray"),
    "spark": ("SparkLauncher", "pyspark"),
    "slurm": ("SlurmLauncher", None),
    "kubernetes": ("KubernetesLauncher", "kubernetes"),
}
"""The class in each engine's module, and the package that it needs."""


def create_launcher(job: Job) -> Launcher:
    """Return the launcher that ``job.config.on`` names.

    Raises:
        NotReady: The engine's extra is not installed.
    """
    engine = job.config.on
    name, package = ENGINES[engine]
    if package is not None:
        import_optional(package, f"--on {engine}", engine)
    launcher: Launcher = getattr(import_module(f"{__name__}.{engine}"), name)(job)
    return launcher
