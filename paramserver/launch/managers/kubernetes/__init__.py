"""Runs peers as the pods of Kubernetes Jobs.

Start reading at `launcher`, which creates and follows the Jobs. `manifests` builds the objects that it
submits, `statuses` interprets the objects that it reads back, and `api` sends the requests. Kubernetes
retries nothing here: restarts are left to `paramserver.launch.supervisor`.
"""

from paramserver.launch.managers.kubernetes.launcher import KubernetesLauncher

__all__ = ["KubernetesLauncher"]
