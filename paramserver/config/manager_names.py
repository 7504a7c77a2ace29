"""The values of ``--on``, which a command's help lists without importing the other settings."""

from typing import Literal

ManagerName = Literal["local", "ssh", "ray", "spark", "slurm", "kubernetes"]
