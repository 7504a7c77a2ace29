"""Derives a peer's status from its pod and its Job. No I/O."""

from __future__ import annotations

import signal

from paramserver.launch.launcher import PeerStatus
from paramserver.launch.managers.kubernetes.manifests import CONTAINER, Manifest

IMAGE_FAILURES = ("ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull")
SIGNAL_BASE = 128
"""A container that a signal ended has this exit code plus the signal's number."""


def pod_status(pod: Manifest) -> PeerStatus:
    """Return the status of the peer that a pod runs."""
    status = pod.get("status", {})
    host = pod["spec"].get("nodeName")
    conditions = {one["type"]: one for one in status.get("conditions", ())}
    disrupted = conditions.get("DisruptionTarget", {})
    disruption = disrupted.get("reason", "") if disrupted.get("status") == "True" else ""
    container = {one["name"]: one for one in status.get("containerStatuses", ())}.get(CONTAINER, {})
    state = container.get("state", {})
    if (ended := state.get("terminated")) is not None:
        if ended.get("reason") == "OOMKilled":
            return PeerStatus("exited", "out of memory: raise --memory", host=host)
        if ended.get("reason") == "StartError":
            detail = f"the image cannot run `python`: {ended.get('message', '')}"
            return PeerStatus("exited", detail, host=host)
        if disruption:  # whatever its exit code, the peer is not at fault
            return PeerStatus("exited", disruption, host=host)
        code = ended["exitCode"]
        signaled = SIGNAL_BASE < code < SIGNAL_BASE + signal.NSIG
        return PeerStatus("exited", exit_code=SIGNAL_BASE - code if signaled else code, host=host)
    if status.get("phase") == "Failed":
        return PeerStatus("exited", status.get("message") or status.get("reason", ""), host=host)
    if disruption == "DeletionByTaintManager":  # without its kubelet, the pod never ends
        return PeerStatus("exited", "its node does not respond", host=host)
    if "running" in state:
        return PeerStatus("running", host=host)
    waiting = state.get("waiting", {})
    if (reason := waiting.get("reason", "")) in IMAGE_FAILURES:
        detail = (
            f"cannot pull the image {container['image']} ({reason}): check "
            "launch.kubernetes.image, and imagePullSecrets in launch.kubernetes.pod_template"
        )
        return PeerStatus("pending", detail, host=host, blocked=True)
    unscheduled = conditions.get("PodScheduled", {}).get("message", "").partition(". ")[0]
    detail = ": ".join(filter(None, (reason, waiting.get("message")))) or unscheduled
    return PeerStatus("pending", detail.rstrip("."), host=host)


def podless_status(job: Manifest | None, index: int) -> PeerStatus:
    """Return the status of a peer that has no pod; ``job`` is None if its Job is gone too."""
    if job is None:
        return PeerStatus("exited", "its Job was deleted")
    status = job.get("status", {})
    ranges = f"{status.get('failedIndexes', '')},{status.get('completedIndexes', '')}".split(",")
    for first, _, last in (text.partition("-") for text in ranges if text):
        if int(first) <= index <= int(last or first):
            return PeerStatus("exited", "its pod was deleted or preempted")
    for condition in status.get("conditions", ()):
        if condition["type"] in ("Failed", "FailureTarget") and condition["status"] == "True":
            return PeerStatus("exited", f"its Job failed: {condition.get('reason')}")
    return PeerStatus("pending", "its Job is suspended" if job["spec"].get("suspend") else "")


def refusal_status(message: str) -> PeerStatus:
    """Return the status of a peer whose pod could not be created, from the Job's event."""
    _, forbidden, reason = message.partition(" is forbidden: ")
    if not forbidden or reason.startswith(("exceeded quota", "status unknown for quota")):
        return PeerStatus("pending", reason or message)  # others may free the quota
    detail = f"{reason}: change the resources, or launch.kubernetes.pod_template"
    return PeerStatus("pending", detail, blocked=True)
