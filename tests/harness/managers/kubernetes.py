"""A real Kubernetes control plane in a sandbox, with two nodes that `kubelet` stands in for."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.harness.managers.kubelet import BRIDGE, GATEWAY, KUBELET_PORT, SERVER
from tests.harness.managers.sandbox import Sandbox, open_sandbox, wait_for
from tests.harness.process import ROOT, environment

PROGRAMS = Path(sys.prefix) / "kubernetes/bin"
CHART = ROOT / "deploy/chart"
IMAGE = "paramserver:test"
NAMESPACE = "training"
NODES = ("node-0", "node-1")
NODE_CPUS = 4
START_TIMEOUT = 240.0
CONTROLLERS = (
    "job,ttl-after-finished,garbagecollector,statefulset,deployment,replicaset,serviceaccount,"
    "resourcequota,disruption,persistentvolume-binder"
)


class Kubernetes:
    """A `Manager`. Its namespace enforces the restricted Pod Security Standard."""

    def __init__(self, sandbox: Sandbox, directory: Path) -> None:
        self.sandbox = sandbox
        self.directory = directory
        self.options: Sequence[str] = (
            *("--on", "kubernetes", "--set", f"launch.kubernetes.image={IMAGE}"),
            *("--set", f"cluster.advertise={GATEWAY}"),
        )
        self.environment: Mapping[str, str] = {
            "KUBECONFIG": str(directory / "admin.json"),
            "KUBERNETES_SERVICE_HOST": "",  # the tests may themselves run in a pod
            "no_proxy": "*",
            "NO_PROXY": "*",
        }

    def kill_node(self, peer: psutil.Process) -> None:
        peer.kill()

    def leftovers(self) -> list[str]:
        return self.kubectl("get", "jobs,pods,secrets", "--output=name").split()

    def tool(self, program: str, *arguments: str | Path) -> str:
        """Run kubectl or helm, and return its output."""
        env = {**self.environment, "HOME": str(self.directory)}
        done = self.sandbox.run([PROGRAMS / program, *arguments], env, seconds=START_TIMEOUT)
        assert done.returncode == 0, done.stderr
        assert "PodSecurity" not in done.stderr, done.stderr
        return done.stdout

    def kubectl(self, *arguments: str | Path) -> str:
        return self.tool("kubectl", *arguments)

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def create(self, *objects: Mapping[str, object]) -> None:
        """Create objects of the core API."""
        items = [{"apiVersion": "v1", **one} for one in objects]
        file = self.directory / "objects.json"
        file.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
        self.kubectl("create", "--filename", file)

    def add_image(self, name: str, **variables: str) -> None:
        """Define an image, which is this environment with some variables changed."""
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        # OpenBLAS's variables select its kernels, so with other ones NumPy would round differently.
        prefixes = "PYTHON", "OPENBLAS_"
        kept = {key: text for key, text in environment().items() if key.startswith(prefixes)}
        image = {**kept, "PATH": path, "HOME": "/srv", **variables}
        (self.directory / "images" / f"{name}.json").write_text(json.dumps(image))

    def write_kubeconfig(self, name: str, token: str, server: str = SERVER) -> Path:
        cluster = {"server": server, "certificate-authority": str(self.directory / "tls.crt")}
        context = {"cluster": "test", "user": name, "namespace": NAMESPACE}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": name, "user": {"token": token}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        file = self.directory / f"{name}.json"
        file.touch(0o600)
        file.write_text(json.dumps(config))
        return file

    def describe(self) -> str:
        """Return the pods, the end of their output, and that of the kubelet."""
        logs = [*sorted(self.directory.glob("logs/*")), self.directory / "kubelet.log"]
        tails = [f"== {log.name}\n{log.read_text()[-1500:]}" for log in logs]
        return "\n".join([self.kubectl("get", "pods,jobs", "--output=wide"), *tails])

    def start(self) -> None:
        """Start the control plane and the kubelet, and create the nodes and the namespace."""
        folder = self.directory
        token = secrets.token_hex(16)
        for name in ("images", "logs"):
            (folder / name).mkdir()
        (folder / "tokens").write_text(f"{token},admin,1,system:masters\n")
        config = self.write_kubeconfig("admin", token)
        self.add_image(IMAGE)
        script = (
            f"ip link add {BRIDGE} type bridge && ip addr add {GATEWAY}/24 dev {BRIDGE} && "
            f"ip link set {BRIDGE} address 02:00:00:00:00:01 up && "
            "ip link add name trial type veth && ip link delete trial"
        )
        if self.sandbox.run(["sh", "-c", script]).returncode != 0:
            pytest.skip("NO NETWORK OF ONE'S OWN: pods need bridge and veth interfaces")
        key = folder / "tls.key"
        certificate = folder / "tls.crt"
        openssl = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test"]
        openssl += ["-addext", f"subjectAltName=IP:{GATEWAY}"]
        self.sandbox.run([*openssl, "-keyout", key, "-out", certificate]).check_returncode()
        self._start("etcd", f"--data-dir={folder}/etcd")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            *(f"--bind-address={GATEWAY}", f"--advertise-address={GATEWAY}"),
            *(f"--tls-cert-file={certificate}", f"--tls-private-key-file={key}"),
            *("--authorization-mode=RBAC", f"--token-auth-file={folder}/tokens"),
            f"--service-account-issuer={SERVER}",
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            "--endpoint-reconciler-type=none",
            "--disable-admission-plugins=TaintNodesByCondition",
            "--kubelet-preferred-address-types=InternalIP",
        )
        ready = [PROGRAMS / "kubectl", "get", "--raw=/readyz", f"--cache-dir={folder}/cache"]
        wait_for(
            lambda: self.sandbox.run(ready, self.environment).returncode == 0,
            lambda: (folder / "kube-apiserver.log").read_text()[-2000:],
            START_TIMEOUT,
        )
        common = (f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0")
        self._start("kube-controller-manager", *common, f"--controllers={CONTROLLERS}")
        self._start("kube-scheduler", *common)
        kubelet = [sys.executable, "-m", "tests.harness.managers.kubelet", str(folder)]
        self.sandbox.start(kubelet, folder / "kubelet.log", self.environment)
        levels = {
            f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")
        }
        namespace = {"kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": levels}}
        self.create(namespace, *map(_node, NODES))
        self.kubectl("wait", "--for=create", "serviceaccount/default", "--timeout=200s")

    def _start(self, program: str, *arguments: str) -> None:
        self.sandbox.start([PROGRAMS / program, *arguments], self.directory / f"{program}.log")


def _node(name: str) -> dict[str, object]:
    capacity = {"cpu": str(NODE_CPUS), "memory": "64Gi", "pods": "20", "nvidia.com/gpu": "1"}
    return {
        "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {
            "capacity": capacity,
            "addresses": [{"type": "InternalIP", "address": GATEWAY}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": KUBELET_PORT}},
        },
    }


@contextlib.contextmanager
def run_kubernetes(directory: Path) -> Iterator[Kubernetes]:
    """Run a cluster that keeps its files in ``directory``; skip the test if it is not installed."""
    pytest.importorskip("kubernetes", reason="the Kubernetes client is not installed")
    if not (PROGRAMS / "kube-apiserver").exists() or shutil.which("openssl") is None:
        pytest.skip("Kubernetes or openssl is not installed: see scripts/test --help")
    with open_sandbox() as sandbox:
        cluster = Kubernetes(sandbox, directory)
        cluster.start()
        yield cluster
