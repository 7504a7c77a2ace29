"""Runs peers as the pods of Kubernetes Jobs."""

from paramserver.peer.launch.engines.kubernetes.launcher import KubernetesLauncher

__all__ = ["KubernetesLauncher"]
