"""Runs peers as the pods of Kubernetes Jobs."""

from paramserver.launch.engines.kubernetes.launcher import KubernetesLauncher

__all__ = ["KubernetesLauncher"]
