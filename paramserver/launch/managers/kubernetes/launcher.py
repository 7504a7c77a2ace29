"""Submits a run's peers as Indexed Jobs, and follows their pods.

A running peer exits when its driver is gone, but a pending pod would wait forever. Each Job's
``activeDeadlineSeconds`` is therefore a limit that the driver extends. Kubernetes itself then removes
the Job, its pods and its Secret, even if the driver's whole machine is lost.
"""

from __future__ import annotations

import contextlib
import logging
import math
import re
import secrets
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from paramserver.base import decode_text, import_optional, local_address, open_file, pluralize
from paramserver.errors import ConfigurationError, NotReady, ParamserverError, UserError
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import MAX_LOG_BYTES, LaunchJob, PeerStatus
from paramserver.launch.managers.kubernetes.manifests import (
    CONTAINER,
    RUN_LABEL,
    Manifest,
    group_peers,
    job_manifest,
    peer_requests,
    secret_manifest,
)
from paramserver.launch.managers.kubernetes.statuses import (
    pod_status,
    podless_status,
    refusal_status,
)

log = logging.getLogger(__name__)

PENDING_DEADLINE = 20.0
"""Seconds for which a Job without a running peer outlives its driver."""
RUNNING_DEADLINE = 6 * 3600.0
"""Seconds for which a Job with a running peer outlives its driver.

The deadline is long so that no peer is ended during an outage of the API server, when the driver cannot
extend it.
"""
MAX_LOG_LINES = 500
PERMISSIONS = {
    "jobs": ("create", "list", "patch", "deletecollection"),
    "secrets": ("create",),
    "pods": ("list",),
    "pods/log": ("get",),
    "events": ("list",),
}
"""The verbs that the driver needs. The Helm chart's Role grants them."""


@dataclass(slots=True)
class _Deadline:
    """The time limit of a Kubernetes Job, in ``seconds`` after the monotonic time ``created``."""

    created: float
    seconds: int = math.ceil(PENDING_DEADLINE)


class KubernetesLauncher:
    """A `Launcher` that submits one Job per role, and one more for each replaced peer."""

    poll_interval = 1.0

    def __init__(self, job: LaunchJob) -> None:
        self._job = job
        name = re.sub(r"[^a-z0-9]+", "-", job.name.lower())[:30].strip("-")
        self._run = f"{name or 'run'}-{secrets.token_hex(3)}"
        self._selector = f"{RUN_LABEL}={self._run}"
        self._template: Manifest = {}
        self._submitted = 0
        self._slots: dict[str, tuple[str, int]] = {}  # each peer's latest Job, and its index there
        self._deadlines: dict[str, _Deadline] = {}
        self._pods: dict[str, str] = {}

    def connect(self) -> str:
        """Check the settings, the permissions and the quotas, and submit the Jobs as a dry run."""
        config = self._job.config
        if config.kubernetes.image is None:
            raise ConfigurationError(
                "--on kubernetes needs an image: build deploy/Dockerfile, push it, and add "
                "--set launch.kubernetes.image=IMAGE"
            )
        if config.gpus not in (0, 1):
            raise ConfigurationError(
                f"--gpus {config.gpus:g}: Kubernetes assigns whole GPUs: use 1"
            )
        if config.kubernetes.pod_template is not None:
            self._template = _read_template(config.kubernetes.pod_template)
        from paramserver.launch.managers.kubernetes.api import Api, in_pod

        self._api = Api(config.kubernetes)
        self._check_permissions()
        address = self._job.advertise or self._own_address()
        if self._job.advertise is None and not in_pod():
            raise NotReady(
                "the pods must connect to this machine, which is outside the cluster: if they can "
                f"reach it, add --set cluster.advertise={address} (or another of its addresses); "
                "otherwise run the driver in the cluster, with run.args of the Helm chart"
            )
        for peers in group_peers(list(self._job.commands)):
            try:
                self._create_job(peers, self._run, dryRun="All")
            except ParamserverError as error:
                raise type(error)(f"{error}: check the section launch.kubernetes") from error
        self._check_quotas()
        return address

    def _own_address(self) -> str:
        host = urlsplit(self._api.url).hostname or ""
        try:
            return local_address(host)
        except OSError as error:
            raise NotReady(
                f"no route to {host}: {error.strerror}; set cluster.advertise"
            ) from error

    def _check_permissions(self) -> None:
        needed = [(verb, resource) for resource, verbs in PERMISSIONS.items() for verb in verbs]
        if missing := [" ".join(pair) for pair in needed if not self._api.allows(*pair)]:
            raise NotReady(
                f"this account may not {', '.join(missing)} in the namespace {self._api.namespace}: "
                "set launch.kubernetes.namespace, or grant it the Helm chart's Role (launcher.create)"
            )

    def _check_quotas(self) -> None:
        """Raise `NotReady` if a quota is too small even when nothing else uses it."""
        if not self._api.allows("list", "resourcequotas"):
            return
        parse = import_optional("kubernetes.utils", "--on kubernetes", "kubernetes").parse_quantity
        count = self._job.min_peers
        needed = Counter({"pods": count})
        for name in list(self._job.commands)[:count]:  # the shards come first
            needed.update(peer_requests(self._job, name))
        for quota in self._api.request("GET", "resourcequotas")["items"]:
            if quota["spec"].keys() & {"scopes", "scopeSelector"}:
                continue  # it may not apply to these pods
            for key, limit in quota["spec"].get("hard", {}).items():
                if (amount := needed[key.removeprefix("requests.")]) > parse(limit):
                    raise NotReady(
                        f"the quota {quota['metadata']['name']} limits {key} to {limit} in the "
                        f"namespace {self._api.namespace}, and the run needs {amount:,} for "
                        f"{pluralize(count, 'peer')}: ask for fewer peers or resources"
                    )

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        """Start the peers ``names`` by creating Kubernetes Jobs for them.

        Each Job's Secret, which holds ``bootstrap``, is created after the Job. The pods wait until it
        exists.
        """
        for peers in group_peers(names):
            name = f"{self._run}-{self._submitted}"
            limit = _Deadline(time.monotonic())
            self._submitted += 1
            created = self._create_job(peers, name)
            self._api.request("POST", "secrets", secret_manifest(created, bootstrap))
            self._deadlines[name] = limit  # not earlier: a Job without its Secret must expire
            for index, peer in enumerate(peers):
                self._slots[peer] = name, index
                self._pods.pop(peer, None)

    def _create_job(self, peers: Sequence[str], name: str, **query: str) -> Any:
        deadline = math.ceil(PENDING_DEADLINE)
        body = job_manifest(self._job, peers, name, self._run, self._template, deadline)
        return self._api.request("POST", "jobs", body, fieldValidation="Strict", **query)

    def poll(self) -> Mapping[str, PeerStatus]:
        """Return each peer's status from its pod, and extend the time limits of the peers' Jobs."""
        jobs = {job["metadata"]["name"]: job for job in self._list("jobs")}
        pods = {_slot_of(pod): pod for pod in self._list("pods")}
        refusal = cache(self._refusal)  # one request per Job, however many peers it has
        statuses = {}
        for peer, (name, index) in self._slots.items():
            if (pod := pods.get((name, index))) is not None:
                self._pods[peer] = pod["metadata"]["name"]
                statuses[peer] = pod_status(pod)
                continue
            status = podless_status(jobs.get(name), index)
            if status.state == "pending":
                status = refusal(name) or status
            statuses[peer] = status
        self._extend_deadlines(statuses)
        return statuses

    def _list(self, resource: str) -> list[Manifest]:
        return list(self._api.request("GET", resource, labelSelector=self._selector)["items"])

    def _refusal(self, job: str) -> PeerStatus | None:
        """Return a status that says why the Job controller last failed to create a pod, or None."""
        selector = f"involvedObject.name={job},reason=FailedCreate"
        events = self._api.request("GET", "events", fieldSelector=selector)["items"]
        return refusal_status(events[-1]["message"]) if events else None

    def _extend_deadlines(self, statuses: Mapping[str, PeerStatus]) -> None:
        states = {(self._slots[peer][0], status.state) for peer, status in statuses.items()}
        for name, current in list(self._deadlines.items()):
            if (name, "running") not in states and (name, "pending") not in states:
                del self._deadlines[name]
                continue
            length = RUNNING_DEADLINE if (name, "running") in states else PENDING_DEADLINE
            deadline = math.ceil(time.monotonic() - current.created + length)
            if abs(deadline - current.seconds) > length / 10:
                patch = {"spec": {"activeDeadlineSeconds": deadline}}
                self._api.request("PATCH", f"jobs/{name}", patch)
                current.seconds = deadline

    def logs(self, name: str) -> str:
        """Return the end of the log of a peer's pod."""
        if (pod := self._pods.get(name)) is not None:
            with contextlib.suppress(ParamserverError):
                return self._api.request_text(
                    "GET", f"pods/{pod}/log", container=CONTAINER, tailLines=MAX_LOG_LINES
                )[-MAX_LOG_BYTES:]
        return ""

    def stop(self) -> None:
        """Delete the Jobs. The garbage collector then deletes their pods and Secrets."""
        submitted = self._submitted
        self._submitted = 0
        try:
            if submitted:
                options = {"propagationPolicy": "Background"}
                self._api.request("DELETE", "jobs", options, labelSelector=self._selector)
        except ParamserverError as error:
            log.warning("%s; the Jobs of %s will expire by themselves", error, self._run)
        finally:
            if hasattr(self, "_api"):
                self._api.close()


def _slot_of(pod: Manifest) -> tuple[str, int]:
    """Return the name of the Job that owns a pod, and the pod's completion index in that Job."""
    metadata = pod["metadata"]
    index = metadata.get("annotations", {}).get("batch.kubernetes.io/job-completion-index", -1)
    return metadata["labels"].get("batch.kubernetes.io/job-name", ""), int(index)


def _read_template(path: Path) -> Manifest:
    """Read the ``metadata`` and ``spec`` of a pod from a YAML file."""
    yaml = import_optional("yaml", "--on kubernetes", "kubernetes")
    where = f"launch.kubernetes.pod_template: {path}"
    try:
        with open_file(path) as file:
            pod = yaml.safe_load(decode_text(file.read()))
    except OSError as error:
        raise UserError(f"{where}: {error.strerror}") from error
    except (yaml.YAMLError, UnicodeError) as error:
        raise UserError(f"{where}: {' '.join(str(error).split())}") from error
    if not isinstance(pod, dict) or pod.keys() - {"apiVersion", "kind", "metadata", "spec"}:
        raise UserError(f"{where}: expected a pod, with the keys metadata and spec")
    return {key: pod[key] for key in ("metadata", "spec") if pod.get(key)}
