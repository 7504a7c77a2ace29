"""The launcher and the Helm chart on a real control plane, whose pods run as local processes."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.managers.contract import (
    CLEANUP_TIMEOUT,
    COMMON,
    ENDLESS,
    START_TIMEOUT,
    LauncherContract,
    driver,
    submit,
    wait_for_training,
)
from tests.harness.managers.kubelet import GATEWAY
from tests.harness.managers.kubernetes import (
    CHART,
    IMAGE,
    NODE_CPUS,
    NODES,
    Kubernetes,
    run_kubernetes,
)
from tests.harness.managers.sandbox import wait_for
from tests.harness.minio import find_minio
from tests.harness.process import ROOT, Running
from tests.harness.zookeeper.jars import ZooKeeperNotInstalled, class_path
from tests.harness.zookeeper.server import HEAP, MAIN

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def manager(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    with run_kubernetes(tmp_path_factory.mktemp("kubernetes")) as cluster:
        yield cluster


class TestKubernetes(LauncherContract):
    pass


def refusal(manager: Kubernetes, directory: Path, *options: str, **env: str) -> tuple[int, str]:
    """Return the exit code and the only line of a run that is refused before it loads its data."""
    with Running(
        *("paramserver", "train", "digits", *COMMON, *options),
        cwd=directory,
        prefix=manager.sandbox.prefix,
        **{**manager.environment, **env},
    ) as running:
        code, _ = running.finish(START_TIMEOUT)
    (line,) = running.stderr.splitlines()
    return code, line


def failure(manager: Kubernetes, directory: Path, *options: str) -> tuple[int, str]:
    """Return the exit code and the last line of a run whose peers cannot start."""
    with submit(manager, directory, *ENDLESS, *options) as running:
        code, _ = running.finish(START_TIMEOUT)
    assert "Traceback" not in running.stderr
    return code, running.stderr.splitlines()[-1]


@contextlib.contextmanager
def quota(manager: Kubernetes, cpus: int) -> Iterator[None]:
    manager.kubectl("create", "quota", "team", f"--hard=requests.cpu={cpus}")
    try:
        manager.kubectl("wait", "quota/team", "--for=jsonpath={.status.used}", "--timeout=200s")
        yield
    finally:
        manager.kubectl("delete", "quota", "team")


@contextlib.contextmanager
def cordoned(manager: Kubernetes, *nodes: str) -> Iterator[None]:
    manager.kubectl("cordon", *nodes)
    try:
        yield
    finally:
        manager.kubectl("uncordon", *nodes)


def test_unusable_cluster_is_refused_in_one_line(manager: Kubernetes, tmp_path: Path) -> None:
    dead = manager.write_kubeconfig("dead", "none", f"https://{GATEWAY}:9")
    code, line = refusal(manager, tmp_path, *manager.options, KUBECONFIG=str(dead))
    assert code == 3
    assert f"cannot reach the Kubernetes API server at https://{GATEWAY}:9 (Connection ref" in line

    nobody = manager.write_kubeconfig(
        "nobody", manager.kubectl("create", "token", "default").strip()
    )
    code, line = refusal(manager, tmp_path, *manager.options, KUBECONFIG=str(nobody))
    assert (code, "may not create jobs, list jobs" in line) == (3, True), line

    code, line = refusal(manager, tmp_path, *manager.options[:4])
    assert (code, f"add --set cluster.advertise={GATEWAY}" in line) == (3, True), line

    with quota(manager, cpus=3):
        code, line = refusal(manager, tmp_path, *manager.options, "--peers", "4")
    assert (code, "limits requests.cpu to 3" in line, "needs 4" in line) == (3, True, True), line


@pytest.mark.long
def test_invalid_settings_are_refused_in_one_line(manager: Kubernetes, tmp_path: Path) -> None:
    (tmp_path / "typo.yaml").write_text("spec: {nodeSelektor: {pool: a}}")
    expired = manager.write_kubeconfig("expired", "none")
    for setting, env, expected, text in (
        ("pod_template=typo.yaml", {}, 2, 'unknown field "spec.template.spec.nodeSelektor"'),
        ("pod_template=absent.yaml", {}, 2, "absent.yaml: No such file"),
        ("namespace=absent", {}, 3, 'namespaces "absent" not found'),
        ("context=absent", {}, 3, "cannot find a Kubernetes cluster"),
        ("context=test", {"KUBECONFIG": "absent"}, 3, "absent does not exist"),
        ("context=test", {"KUBECONFIG": str(expired)}, 3, "rejected the credentials"),
    ):
        options = (*manager.options, "--set", f"launch.kubernetes.{setting}")
        code, line = refusal(manager, tmp_path, *options, **env)
        assert (code, text in line) == (expected, True), line


def test_missing_image_fails_the_run(manager: Kubernetes, tmp_path: Path) -> None:
    code, line = failure(manager, tmp_path, "--set", "launch.kubernetes.image=typo")
    assert (code, "cannot pull the image typo (ImagePullBackOff)" in line) == (3, True), line


@pytest.mark.long
def test_forbidden_pod_fails_the_run(manager: Kubernetes, tmp_path: Path) -> None:
    (tmp_path / "pod.yaml").write_text("spec: {securityContext: {runAsUser: 0}}")
    code, line = failure(manager, tmp_path, "--set", "launch.kubernetes.pod_template=pod.yaml")
    assert (code, 'violates PodSecurity "restricted' in line) == (3, True), line


@pytest.mark.long
def test_image_of_another_version_fails_the_run(manager: Kubernetes, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import paramserver; paramserver.__version__ = '0.0'"
    )
    manager.add_image("paramserver:old", PYTHONPATH=f"{tmp_path}{os.pathsep}{ROOT}")
    code, line = failure(manager, tmp_path, "--set", "launch.kubernetes.image=paramserver:old")
    assert (code, "has paramserver 0.0 and the driver has" in line) == (3, True), line


@pytest.mark.long
def test_unreachable_driver_fails_the_run(manager: Kubernetes, tmp_path: Path) -> None:
    code, line = failure(manager, tmp_path, "--set", "cluster.advertise=192.0.2.1")
    assert (code, "set cluster.advertise" in line) == (3, True), line


@pytest.mark.long
def test_pending_pods_are_shown_and_do_not_outlive_a_killed_driver(
    manager: Kubernetes, tmp_path: Path
) -> None:
    options = ("--workers", "1:2", "--gpus", "1", "--memory", "1G", "--cpus", str(NODE_CPUS + 1))
    reasons = ("2 Insufficient cpu", "exceeded quota: team")
    with (
        quota(manager, cpus=2 * (NODE_CPUS + 1)),
        submit(manager, tmp_path, *ENDLESS, *options) as running,
    ):
        running.wait_until(lambda: all(text in running.stderr for text in reasons), START_TIMEOUT)
        limits = [
            job["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]
            for job in manager.get("jobs")["items"]
        ]
        memory = {"memory": "1073741824"}
        assert limits == [memory, {**memory, "nvidia.com/gpu": "1"}]
        # The deadline is extended: the pods outlast the first deadline.
        pods = manager.kubectl("get", "pods", "--output=name")
        running.wait_until(lambda: running.stderr.count("waiting for kub") > 2, START_TIMEOUT)
        assert manager.kubectl("get", "pods", "--output=name") == pods
        driver(running).kill()


@pytest.mark.long
def test_range_grows_and_a_deleted_pod_is_replaced(manager: Kubernetes, tmp_path: Path) -> None:
    def joins(name: str) -> int:
        lines = (tmp_path / "out/events.jsonl").read_text().split("\n")[:-1]
        messages = (f"{name} joined", f"{name} recovered")
        return sum(json.loads(line).get("message") in messages for line in lines)

    with contextlib.ExitStack() as cordon:
        cordon.enter_context(cordoned(manager, NODES[1]))
        options = ("--peers", "1:2", "--cpus", str(NODE_CPUS - 1))
        with submit(manager, tmp_path, *ENDLESS, *options) as running:
            wait_for_training(running)
            (late,) = {"peer-0", "peer-1"} - manager.sandbox.peers().keys()
            cordon.close()
            running.wait_until(lambda: joins(late) >= 1, START_TIMEOUT)
            manager.kubectl("delete", "pods", f"--field-selector=spec.nodeName={NODES[1]}")
            running.wait_until(lambda: joins(late) >= 2, START_TIMEOUT)
            driver(running).terminate()
            assert running.finish(START_TIMEOUT)[1]["status"] == "stopped"
    assert running.stderr.count("restarting it") == 1, running.stderr


@contextlib.contextmanager
def release(manager: Kubernetes, name: str, values: dict[str, object]) -> Iterator[str]:
    """Install the chart, and yield its notes."""
    file = manager.directory / f"{name}.values.json"
    file.write_text(json.dumps({"image": IMAGE, **values}))
    notes = manager.tool("helm", "install", name, CHART, "--values", file)
    try:
        yield notes
    finally:
        manager.tool("helm", "uninstall", name)
        manager.kubectl("delete", "secret", f"{name}-secret", "--ignore-not-found")


def wait_for_run(manager: Kubernetes, name: str) -> dict[str, object]:
    """Wait for the driver of a release, and return its result."""
    job = f"job/{name}-driver"
    wait_for(
        lambda: manager.get(job)["status"].keys() & {"succeeded", "failed"},
        manager.describe,
        START_TIMEOUT,
    )
    assert "succeeded" in manager.get(job)["status"], manager.describe()
    (line,) = (text for text in manager.kubectl("logs", job).splitlines() if text.startswith("{"))
    result: dict[str, object] = json.loads(line)
    return result


@pytest.fixture
def zookeeper_image(manager: Kubernetes, tmp_path: Path) -> str:
    try:
        java = shlex.join(["java", *HEAP, "-cp", class_path(), MAIN])
    except ZooKeeperNotInstalled as error:
        pytest.skip(str(error))
    script = tmp_path / "zkServer.sh"
    script.write_text(f'#!/bin/sh\n[ "$1" = start-foreground ] && exec {java} "$2"\n')
    script.chmod(0o755)
    manager.add_image("zookeeper:test", PATH=f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    return "zookeeper:test"


NEXT_IMAGE = "paramserver:next"


def upgrade(manager: Kubernetes, name: str, values: str, *options: str) -> None:
    manager.tool(
        "helm", "upgrade", name, CHART, "--reset-then-reuse-values", "--set", values, *options
    )


def stop_and_upgrade(manager: Kubernetes, name: str) -> None:
    """Give a standing cluster another image, with the commands of docs/how-to/upgrade.md."""
    manager.add_image(NEXT_IMAGE)
    upgrade(manager, name, "stopped=true")
    peers = f"app.kubernetes.io/instance={name},app.kubernetes.io/component in (shard,worker)"
    manager.kubectl("wait", "pod", "--for=delete", "--timeout=10m", "--selector", peers)
    upgrade(manager, name, f"stopped=false,image={NEXT_IMAGE}")


@pytest.mark.parametrize("servers", [1, pytest.param(3, marks=pytest.mark.long)])
def test_standing_cluster_trains(manager: Kubernetes, zookeeper_image: str, servers: int) -> None:
    name = f"lab{servers}"
    for index in range(servers):
        claim = {"namespace": "training", "name": f"data-{name}-zookeeper-{index}"}
        spec = {
            "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": "/unused"},
            "claimRef": claim,
        }
        manager.create(
            {"kind": "PersistentVolume", "metadata": {"name": claim["name"]}, "spec": spec}
        )
    values: dict[str, object] = {
        "config": {"device.select": "numpy", "cluster": {"timeout": 60, "session_timeout": 20}},
        "antiAffinity": "required" if servers == 1 else "preferred",
        "shards": {"replicas": 2},
        "workers": {"replicas": 1},
        "zookeeper": {"image": zookeeper_image, "replicas": servers},
    }
    with release(manager, name, values) as notes:
        assert f"--set run.cluster={name}" in notes

        def healthy() -> list[int]:
            return [one["status"]["currentHealthy"] for one in manager.get("pdb")["items"]]

        wait_for(lambda: healthy() == [2, 1, servers], manager.describe, START_TIMEOUT)
        shards = manager.get("pods", "--selector=app.kubernetes.io/component=shard")["items"]
        assert {pod["spec"]["nodeName"] for pod in shards} == set(NODES)
        secret = manager.get(f"secret/{name}-secret")["data"]
        manager.tool("helm", "upgrade", name, CHART, "--reuse-values", "--set=launcher.create=true")
        assert manager.get(f"secret/{name}-secret")["data"] == secret
        with pytest.raises(AssertionError, match="stopped=true"):
            upgrade(manager, name, f"image={NEXT_IMAGE}")
        upgrade(manager, name, f"image={NEXT_IMAGE},rollingImage={NEXT_IMAGE}", "--dry-run=server")
        if servers > 1:
            stop_and_upgrade(manager, name)
            wait_for(lambda: healthy() == [2, 1, servers], manager.describe, START_TIMEOUT)
        run = {"cluster": name, "args": ["digits", "--epochs", 3, "--json"]}
        with release(manager, "run", {"run": run}):
            result = wait_for_run(manager, "run")
        assert (result["status"], result["peers"]) == ("done", 3)
    wait_for(lambda: not manager.leftovers(), manager.describe, START_TIMEOUT)


def test_chart_options_are_accepted(manager: Kubernetes) -> None:
    def render(*settings: str) -> str:
        options = [f"--set={text}" for text in (f"image={IMAGE}", *settings)]
        file = manager.directory / "rendered.yaml"
        file.write_text(manager.tool("helm", "template", "other", CHART, *options))
        return manager.kubectl("create", "--dry-run=server", "--filename", file, "--output=yaml")

    text = render("zookeeper.address=zk:2181/lab", "existingSecret=mine", "workers.gpus=1")
    for expected in ("ADDRESS: zk:2181/lab", "secretName: mine", 'nvidia.com/gpu: "1"'):
        assert expected in text
    assert "other-zookeeper" not in text
    assert "kind: Secret" not in text
    assert "backoffLimit: 0" in render("run.args={iris,--resume,automobiles}")
    assert "backoffLimit: 20" in render("run.args={iris,--epochs,3,--resume,auto}")
    with pytest.raises(AssertionError, match="replica"):
        render("workers.replica=2")


@pytest.fixture
def s3(manager: Kubernetes, tmp_path: Path) -> dict[str, str]:
    """Start MinIO where pods reach it, with ``s3://data/pumps.csv``; return the clients' variables."""
    (tmp_path / "objects/data").mkdir(parents=True)
    user = "tester"
    password = secrets.token_hex(16)
    address = f"{GATEWAY}:9000"
    server = {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": password, "HOME": str(tmp_path)}
    command = [find_minio(), "server", tmp_path / "objects", "--address", address]
    log = tmp_path / "minio.log"
    manager.sandbox.start(command, log, {**server, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"})
    variables = {
        "AWS_ENDPOINT_URL": f"http://{address}",
        "AWS_ACCESS_KEY_ID": user,
        "AWS_SECRET_ACCESS_KEY": password,
        "AWS_REGION": "us-east-1",
    }
    code = (
        "import obstore.store as s, pathlib, sys;"
        "s.S3Store('data').put('pumps.csv', pathlib.Path(sys.argv[1]))"
    )
    upload = [sys.executable, "-c", code, ROOT / "examples/pumps.csv"]
    env = {**manager.environment, **variables, "AWS_ALLOW_HTTP": "true"}
    wait_for(lambda: manager.sandbox.run(upload, env).returncode == 0, log.read_text, START_TIMEOUT)
    return variables


def test_driver_runs_as_a_job_with_its_data_in_an_object_store(
    manager: Kubernetes, s3: dict[str, str]
) -> None:
    recipe = '[data]\npath = "s3://data/pumps.csv"\nlabel = "state"\n'
    arguments = ["/run/files/mine.toml", "--epochs", 3, *COMMON]
    values: dict[str, object] = {
        "envFrom": [{"secretRef": {"name": "mine-secret"}}],
        "run": {"args": arguments, "files": {"mine.toml": recipe}},
    }
    manager.create({"kind": "Secret", "metadata": {"name": "mine-secret"}, "stringData": s3})
    with release(manager, "mine", values):
        result = wait_for_run(manager, "mine")
    assert (result["status"], result["peers"]) == ("done", 2)
    wait_for(lambda: not manager.leftovers(), manager.describe, CLEANUP_TIMEOUT)
