"""Builds the Job and the Secret for a group of peers as JSON objects. This module does no I/O."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from typing import Any

from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import LaunchJob
from paramserver.operating_system import SHARED_MEMORY_PATH

Manifest = dict[str, Any]

RUN_LABEL = "app.kubernetes.io/instance"
CONTAINER = "peer"
USER = 10001
"""The user and group ID of the image."""
HOME = "/srv"
SECRETS = "/run/secrets/paramserver"
SHARED_MEMORY = "paramserver-shm"
"""The volume at /dev/shm. A container's own has 64 MB, too little for the workers of a data loader."""
GRACE_PERIOD = 150
"""Seconds for a peer to drain: twice the default ``cluster.recovery_timeout``, and a margin."""
NODE_TIMEOUT = 30
"""Seconds after which a pod on an unresponsive node is evicted; the default is five minutes."""
FINISHED_TTL = 15
"""Seconds for which a finished Job remains, so that the driver can read its pods' logs."""


def group_peers(names: Sequence[str]) -> list[list[str]]:
    """Group peer names so that each group can be started by one Kubernetes Indexed Job.

    The peers ``x-0`` to ``x-N`` form one group, because they differ only by their index.
    """
    groups: dict[str, list[str]] = {}
    for name in names:
        prefix, _, index = name.rpartition("-")
        is_next = index == str(len(groups.get(prefix, ())))
        groups.setdefault(prefix if is_next else name, []).append(name)
    return list(groups.values())


def job_manifest(
    job: LaunchJob, peers: Sequence[str], name: str, run: str, template: Manifest, deadline: int
) -> Manifest:
    """Return an Indexed Job that starts each of ``peers`` once.

    Kubernetes retries nothing, not even after a preemption: its backoff doubles up to minutes, and
    it never replaces a pod whose node is gone while a pod failure policy waits for that pod to end.
    The `Supervisor` tells preemptions from errors, and requests a new Job at once.

    Args:
        job: The run's peers and their resources.
        peers: The peers that the Job starts, which are one of the groups that `group_peers` returns.
        name: The name of the Job and of its Secret.
        run: The value of `RUN_LABEL`, which all Jobs of the run share.
        template: The user's pod template; see `merge`.
        deadline: Seconds after which Kubernetes ends the Job.
    """
    labels = {"app.kubernetes.io/name": "paramserver", RUN_LABEL: run}
    pod = {"metadata": {"labels": labels}, "spec": _pod_spec(job, peers, name, run)}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "completionMode": "Indexed",
            "completions": len(peers),
            "parallelism": len(peers),
            "backoffLimitPerIndex": 0,
            "activeDeadlineSeconds": deadline,
            "ttlSecondsAfterFinished": FINISHED_TTL,
            "template": merge(merge(pod, template), {"metadata": {"labels": {RUN_LABEL: run}}}),
        },
    }


def _pod_spec(job: LaunchJob, peers: Sequence[str], secret: str, run: str) -> Manifest:
    apart = {
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": {"matchLabels": {RUN_LABEL: run}},
    }
    return {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": GRACE_PERIOD,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "shareProcessNamespace": True,  # as PID 1, a peer would ignore SIGTERM while it starts
        "securityContext": {
            "runAsNonRoot": True,
            **dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), USER),
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "affinity": {
            "podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [
                    {"weight": 100, "podAffinityTerm": apart}
                ]
            }
        },
        "tolerations": [
            {
                "key": f"node.kubernetes.io/{state}",
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": NODE_TIMEOUT,
            }
            for state in ("unreachable", "not-ready")
        ],
        "containers": [_container(job, peers)],
        "volumes": [
            {"name": "bootstrap", "secret": {"secretName": secret, "defaultMode": 0o440}},
            {"name": "home", "emptyDir": {}},
            {"name": SHARED_MEMORY, "emptyDir": {"medium": "Memory"}},
        ],
    }


def _container(job: LaunchJob, peers: Sequence[str]) -> Manifest:
    command = job.commands[peers[0]]
    words = command.with_options("--bootstrap", f"{SECRETS}/bootstrap")
    arguments = [word.replace("$", "$$") for word in words]
    if len(peers) > 1:
        arguments[arguments.index(peers[0])] = f"{peers[0].removesuffix('0')}$(PEER_INDEX)"
    index = {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
    variables = {"HOME": HOME, **command.environment}
    requests = peer_requests(job, peers[0])
    return {
        "name": CONTAINER,
        "image": job.config.kubernetes.image,
        "command": ["python", "-m", command.module],
        "args": arguments,
        "env": [
            {"name": "PEER_INDEX", "valueFrom": {"fieldRef": index}},
            *({"name": key, "value": value} for key, value in variables.items() if value),
        ],
        "resources": {
            "requests": {key: str(value) for key, value in requests.items()},
            # No CPU limit: a throttled peer would stall every step.
            "limits": {key: str(value) for key, value in requests.items() if key != "cpu"},
        },
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [
            {"name": "bootstrap", "mountPath": SECRETS, "readOnly": True},
            {"name": "home", "mountPath": HOME},
            {"name": SHARED_MEMORY, "mountPath": SHARED_MEMORY_PATH},
        ],
    }


def peer_requests(job: LaunchJob, peer: str) -> dict[str, int]:
    """Return the cores, bytes and GPUs that a peer requests, by the resource's name."""
    amounts = {
        "cpu": job.cpus,
        "memory": job.config.memory,
        job.config.kubernetes.gpu_resource: int(job.commands[peer].gpus),
    }
    return {name: amount for name, amount in amounts.items() if amount}


def secret_manifest(owner: Manifest, bootstrap: BootstrapInfo) -> Manifest:
    """Return the manifest of the Kubernetes Secret that passes ``bootstrap`` to a Job's pods.

    ``owner`` is the Job, which must already exist. Kubernetes deletes the Secret together with it.
    """
    metadata = owner["metadata"]
    name = metadata["name"]
    reference = {"apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": metadata["uid"]}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "labels": metadata["labels"], "ownerReferences": [reference]},
        "immutable": True,
        "data": {"bootstrap": base64.b64encode(bootstrap.encode()).decode()},
    }


def merge(base: Any, changes: Any) -> Any:
    """Return ``base`` with ``changes`` applied recursively.

    A null removes a key. List items are appended, unless they have the ``name`` of an existing one.
    Of several volume mounts at one path, which Kubernetes would refuse, the last one remains.
    """
    if isinstance(base, Mapping) and isinstance(changes, Mapping):
        merged = {**base, **{key: merge(base.get(key), value) for key, value in changes.items()}}
        return {key: value for key, value in merged.items() if value is not None}
    if isinstance(base, list) and isinstance(changes, list):
        items: dict[object, Any] = {}
        for position, item in enumerate([*base, *changes]):
            key = str(item["name"]) if isinstance(item, Mapping) and "name" in item else position
            items[key] = merge(items.get(key), item)
        by_path = {
            str(item["mountPath"])
            if isinstance(item, Mapping) and "mountPath" in item
            else key: item
            for key, item in items.items()
        }
        return list(by_path.values())
    return changes
