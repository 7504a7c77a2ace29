"""The Jobs that the Kubernetes launcher submits, and how it reads their pods."""

import re
from pathlib import Path
from typing import Any

import pytest

from paramserver.config.launch import LaunchConfig
from paramserver.errors import UserError
from paramserver.launch.launcher import LaunchJob, PeerCommand, PeerStatus
from paramserver.launch.managers.kubernetes import KubernetesLauncher
from paramserver.launch.managers.kubernetes.manifests import (
    RUN_LABEL,
    USER,
    group_peers,
    job_manifest,
)
from paramserver.launch.managers.kubernetes.statuses import (
    pod_status,
    podless_status,
    refusal_status,
)
from tests.harness.process import ROOT


def job(cpus: int = 1, **launch: object) -> LaunchJob:
    names = ("peer-0", "peer-1")
    commands = {
        name: PeerCommand("paramserver", ("--name", name, "$(X)"), gpus=1) for name in names
    }
    config = LaunchConfig.model_validate({"kubernetes": {"image": "mine"}, **launch})
    return LaunchJob("run", commands, 2, config, Path(), cpus=cpus)


def pod_of(peers: list[str], template: dict[str, Any]) -> Any:
    return job_manifest(job(cpus=3), peers, "run-0", "run", template, 20)["spec"]["template"]


def test_only_peers_numbered_from_zero_share_a_job() -> None:
    names = ["shard-0", "worker-0", "worker-1", "worker-3"]
    assert group_peers(names) == [["shard-0"], ["worker-0", "worker-1"], ["worker-3"]]
    assert group_peers(["peer-1"]) == [["peer-1"]]


@pytest.mark.parametrize(
    ("peers", "name"), [(["peer-0", "peer-1"], "peer-$(PEER_INDEX)"), (["peer-1"], "peer-1")]
)
def test_container_has_its_name_and_resources(peers: list[str], name: str) -> None:
    (container,) = pod_of(peers, {})["spec"]["containers"]
    assert container["args"][:3] == ["--name", name, "$$(X)"]
    gpu = {"nvidia.com/gpu": "1"}
    assert container["resources"] == {"requests": {"cpu": "3", **gpu}, "limits": gpu}


def test_template_is_merged() -> None:
    spec = {
        "securityContext": {"runAsUser": None},
        "tolerations": [{"key": "spot"}],
        "containers": [{"name": "peer", "env": [{"name": "HOME", "value": "/home"}]}],
    }
    pod = pod_of(["peer-0"], {"metadata": {"labels": {RUN_LABEL: "x", "team": "a"}}, "spec": spec})
    assert pod["metadata"]["labels"].items() >= {(RUN_LABEL, "run"), ("team", "a")}
    assert pod["spec"]["securityContext"].keys() & {"runAsUser", "fsGroup"} == {"fsGroup"}
    assert len(pod["spec"]["tolerations"]) == 3
    (container,) = pod["spec"]["containers"]
    assert (container["image"], container["env"][1:]) == ("mine", spec["containers"][0]["env"])


@pytest.mark.parametrize("own", [None, {"medium": "Memory", "sizeLimit": "1Gi"}])
def test_shared_memory_is_one_volume_in_memory(own: dict[str, str] | None) -> None:
    spec = {
        "volumes": [{"name": "dshm", "emptyDir": own}],
        "containers": [
            {"name": "peer", "volumeMounts": [{"name": "dshm", "mountPath": "/dev/shm"}]}
        ],
    }
    pod = pod_of(["peer-0"], {"spec": spec} if own else {})["spec"]
    mounts = pod["containers"][0]["volumeMounts"]
    (name,) = [mount["name"] for mount in mounts if mount["mountPath"] == "/dev/shm"]
    (volume,) = [volume for volume in pod["volumes"] if volume["name"] == name]
    assert (volume["emptyDir"], len(mounts)) == (own or {"medium": "Memory"}, 3)


@pytest.mark.parametrize(
    ("state", "disruption", "expected"),
    [
        ({"running": {}}, None, ("running", "", None)),
        ({"running": {}}, "PreemptionByScheduler", ("running", "", None)),
        ({"running": {}}, "DeletionByTaintManager", ("exited", "its node does not respond", None)),
        ({"terminated": {"exitCode": 2}}, None, ("exited", "", 2)),
        ({"terminated": {"exitCode": 143}}, None, ("exited", "", -15)),
        ({"terminated": {"exitCode": 3}}, "Evicted", ("exited", "Evicted", None)),
        (
            {"terminated": {"exitCode": 137, "reason": "OOMKilled"}},
            None,
            ("exited", "out of memory: raise --memory", None),
        ),
        ({"waiting": {"reason": "ErrImagePull"}}, None, ("pending", "ErrImagePull", None)),
    ],
)
def test_pod_status(state: object, disruption: str | None, expected: Any) -> None:
    condition = {"type": "DisruptionTarget", "status": "True", "reason": disruption}
    status = {
        "conditions": [condition] if disruption else [],
        "containerStatuses": [{"name": "sidecar"}, {"name": "peer", "state": state}],
    }
    assert pod_status({"spec": {"nodeName": "a"}, "status": status}) == PeerStatus(*expected, "a")


def test_peer_without_a_pod_has_exited_once_its_index_or_job_has() -> None:
    partly = {"spec": {}, "status": {"failedIndexes": "1,3-4", "completedIndexes": "6"}}
    assert [i for i in range(8) if podless_status(partly, i).state == "exited"] == [1, 3, 4, 6]
    expired = {"spec": {}, "status": {"conditions": [{"type": "Failed", "status": "True"}]}}
    assert podless_status(expired, 0).state == podless_status(None, 0).state == "exited"


def test_only_a_lasting_refusal_blocks_a_peer() -> None:
    forbidden = 'Error creating: pods "x" is forbidden: '
    assert not refusal_status(f"{forbidden}exceeded quota: team").blocked
    assert not refusal_status("Error creating: failed calling webhook").blocked
    assert refusal_status(f"{forbidden}failed quota: team: must specify memory").blocked


@pytest.mark.parametrize(
    ("launch", "text"), [({"kubernetes": {}}, "needs an image"), ({"gpus": 0.5}, "whole GPUs")]
)
def test_invalid_settings_are_rejected(launch: dict[str, object], text: str) -> None:
    launcher = KubernetesLauncher(job(**launch))
    with pytest.raises(UserError, match=text):
        launcher.connect()
    launcher.stop()


def test_image_has_the_sources_and_the_user_that_pods_expect() -> None:
    dockerfile = (ROOT / "deploy/Dockerfile").read_text()
    copied = " ".join(re.findall(r"^COPY (?!--)(.+) \S+$", dockerfile, re.MULTILINE)).split()
    assert copied == re.findall(r"^!(.+)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    assert all((ROOT / name).exists() for name in copied)
    assert f"USER {USER}:{USER}" in dockerfile
    assert f"runAsUser: {USER}" in (ROOT / "deploy/chart/values.yaml").read_text()
