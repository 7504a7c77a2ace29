"""Runs each peer as the child process of a Ray actor. Ray itself is imported on first use."""

from paramserver.peer.launch.managers.ray.launcher import RayLauncher

__all__ = ["RayLauncher"]
