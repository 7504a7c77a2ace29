"""Runs peers as the pods of Kubernetes Jobs."""

from paramserver.peer.launch.managers.kubernetes.launcher import KubernetesLauncher

__all__ = ["KubernetesLauncher"]
