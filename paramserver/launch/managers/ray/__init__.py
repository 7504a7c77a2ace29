"""Runs each peer as the child process of a Ray actor. Ray itself is imported on first use.

Start reading at `launcher`, which creates and polls the actors. `actor` defines the actor, `placement`
chooses the nodes, and `cluster` connects to Ray. Ray restarts nothing here: restarts are left to
`paramserver.launch.supervisor`.
"""

from paramserver.launch.managers.ray.launcher import RayLauncher

__all__ = ["RayLauncher"]
