"""A stand-in for the kubelets of all nodes, which runs each pod's container as a local process.

A pod gets its own network namespace and address, its volumes, its variables and a DNS name. It is
ready when all its probes have passed once. There are no images, users or resource limits: an image
is a file ``images/NAME.json`` with environment variables.

Usage, in a sandbox: ``python -m tests.harness.managers.kubelet DIRECTORY``.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import re
import shlex
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

BRIDGE = "pods"
GATEWAY = "10.88.0.1"
API_PORT = 6443
KUBELET_PORT = 10250
SERVER = f"https://{GATEWAY}:{API_PORT}"
INTERVAL = 0.5


class Kubelet:
    """Runs every scheduled pod in a thread. ``directory`` has the token and the certificate."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.pods: dict[str, Any] = {}
        self.numbers = itertools.count(2)
        self._tls = ssl.create_default_context(cafile=directory / "tls.crt")
        self._token = (directory / "tokens").read_text().partition(",")[0]
        self._names: dict[str, str] = {}
        self._lock = threading.Lock()

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request to the core API; return None if the object is missing or was replaced."""
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{SERVER}/api/v1/{path}", data, headers, method=method)
        try:
            with urllib.request.urlopen(request, context=self._tls) as reply:
                return json.load(reply)
        except urllib.error.HTTPError as error:
            if error.code not in (404, 409):
                raise RuntimeError(error.read()) from error
            return None

    def publish(self, name: str, address: str) -> None:
        """Add a DNS name to the file that is mounted on /etc/hosts."""
        with self._lock:
            self._names[name] = address
            lines = [f"{ip} {host}\n" for host, ip in self._names.items()]
            (self.directory / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))

    def run(self) -> None:
        self.publish("gateway", GATEWAY)
        subprocess.run(["mount", "--bind", self.directory / "hosts", "/etc/hosts"], check=True)
        threading.Thread(target=self._serve_logs).start()
        while True:
            known = self.pods
            pods = self.call("GET", "pods?fieldSelector=spec.nodeName!=")["items"]
            self.pods = {pod["metadata"]["uid"]: pod for pod in pods}
            for uid in self.pods.keys() - known.keys():
                threading.Thread(target=Pod(self, self.pods[uid]).run).start()
            time.sleep(INTERVAL)

    def _serve_logs(self) -> None:
        directory = self.directory

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                _, _, namespace, pod, _ = self.path.split("/", 4)  # /containerLogs/NS/POD/CONTAINER
                log = directory / "logs" / f"{namespace}.{pod}.log"
                self.send_response(200 if log.exists() else 400)
                self.end_headers()
                self.wfile.write(log.read_bytes() if log.exists() else b"")

            def log_message(self, *_: Any) -> None:
                pass

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(directory / "tls.crt", directory / "tls.key")
        server = ThreadingHTTPServer((GATEWAY, KUBELET_PORT), Handler)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.serve_forever()


class Pod:
    """One pod with one container."""

    def __init__(self, kubelet: Kubelet, pod: Any) -> None:
        self._kubelet = kubelet
        self._metadata = pod["metadata"]
        self._spec = pod["spec"]
        (self._container,) = self._spec["containers"]
        self._number = next(kubelet.numbers)
        self._address = f"{GATEWAY.removesuffix('1')}{self._number}"
        self._namespace = self._metadata["namespace"]
        self._name = self._metadata["name"]
        self._path = f"pods/{self._name}"
        self._enter: list[str] = []

    def _call(self, method: str, path: str, body: object = None) -> Any:
        return self._kubelet.call(method, f"namespaces/{self._namespace}/{path}", body)

    def _is_deleted(self) -> bool:
        pod = self._kubelet.pods.get(self._metadata["uid"])
        return pod is None or "deletionTimestamp" in pod["metadata"]

    def run(self) -> None:
        image = self._kubelet.directory / "images" / f"{self._container['image']}.json"
        if image.exists():
            self._run_sandbox(json.loads(image.read_text()))
        else:
            self._report("Pending", {"waiting": {"reason": "ImagePullBackOff"}})
        while not self._is_deleted():
            time.sleep(INTERVAL)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._metadata["uid"]}}
        self._call("DELETE", self._path, options)

    def _run_sandbox(self, variables: dict[str, str]) -> None:
        volumes: dict[str, Path | None] = {}
        while not volumes or None in volumes.values():
            if self._is_deleted():
                return
            time.sleep(INTERVAL if volumes else 0)
            volumes = {volume["name"]: self._write(volume) for volume in self._spec["volumes"]}
        holder = ["unshare", "--net", "--mount", "sh", "-c", "echo; cat"]
        with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as pause:
            assert pause.stdout is not None
            pause.stdout.readline()
            self._enter = ["nsenter", f"--target={pause.pid}", "--net", "--mount"]
            link = f"pod{self._number}"
            outside = [
                f"ip link add name {link} type veth peer name eth0 netns {pause.pid}",
                f"ip link set {link} master {BRIDGE} up",
            ]
            inside = [
                f"ip addr add {self._address}/24 dev eth0",
                "ip link set lo up && ip link set eth0 up && mount -t tmpfs none /run",
            ]
            for mount in self._container["volumeMounts"]:
                source = shlex.quote(str(volumes[mount["name"]]))
                target = mount["mountPath"]
                inside.append(f"mkdir -p {target} && mount --bind {source} {target}")
            subprocess.run(["sh", "-c", " && ".join(outside)], check=True)
            subprocess.run([*self._enter, "sh", "-c", " && ".join(inside)], check=True)
            if subdomain := self._spec.get("subdomain"):
                name = f"{self._spec['hostname']}.{subdomain}.{self._namespace}.svc"
                self._kubelet.publish(name, self._address)
            while self._run_container(self._environment(variables)):
                time.sleep(2 * INTERVAL)

    def _write(self, volume: Any) -> Path | None:
        """Create a volume's directory; return None if its source does not exist yet."""
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        name = claim or f"{self._metadata['uid']}-{volume['name']}"
        folder = self._kubelet.directory / "volumes" / name
        files = {}
        mode = 0o644
        if source := volume.get("secret"):
            if (secret := self._call("GET", f"secrets/{source['secretName']}")) is None:
                return None
            files = {key: base64.b64decode(text).decode() for key, text in secret["data"].items()}
            mode = source["defaultMode"]
        elif source := volume.get("configMap"):
            files = self._call("GET", f"configmaps/{source['name']}")["data"]
        elif "projected" in volume:
            account = f"serviceaccounts/{self._spec['serviceAccountName']}/token"
            files = {
                "token": self._call("POST", account, {"spec": {}})["status"]["token"],
                "ca.crt": (self._kubelet.directory / "tls.crt").read_text(),
                "namespace": self._namespace,
            }
        folder.mkdir(parents=True, exist_ok=True)
        for key, text in files.items():
            (folder / key).write_text(text)
            (folder / key).chmod(mode)
        return folder

    def _environment(self, image: dict[str, str]) -> dict[str, str]:
        env = {
            "KUBERNETES_SERVICE_HOST": GATEWAY,
            "KUBERNETES_SERVICE_PORT": str(API_PORT),
            **image,
        }
        for source in self._container.get("envFrom", ()):
            if "configMapRef" in source:
                env |= self._call("GET", f"configmaps/{source['configMapRef']['name']}")["data"]
            else:
                data = self._call("GET", f"secrets/{source['secretRef']['name']}")["data"]
                env |= {key: base64.b64decode(text).decode() for key, text in data.items()}
        fields = {
            f"metadata.{kind}['{key}']": text
            for kind in ("annotations", "labels")
            for key, text in self._metadata.get(kind, {}).items()
        }
        fields |= {"metadata.name": self._name, "status.podIP": self._address}
        for variable in self._container.get("env", ()):
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            env[variable["name"]] = fields[field] if field else _expand(variable["value"], env)
        return env

    def _run_container(self, env: dict[str, str]) -> bool:
        """Run the container until it exits; return True if it must restart."""
        words = [*self._container["command"], *self._container.get("args", ())]
        command = [*self._enter, "env", "--chdir=/srv", *(_expand(word, env) for word in words)]
        log = self._kubelet.directory / "logs" / f"{self._namespace}.{self._name}.log"
        with log.open("ab") as output:
            process = subprocess.Popen(command, env=env, stdout=output, stderr=output)
        self._report("Running", {"running": {}})
        kinds = ("startupProbe", "livenessProbe", "readinessProbe")
        probes = [self._container[kind] for kind in kinds if kind in self._container]
        ready = False
        while process.poll() is None and not self._is_deleted():
            if not ready and (ready := all(map(self._passes, probes))):
                self._report("Running", {"running": {}}, ready=True)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(INTERVAL)
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(self._spec["terminationGracePeriodSeconds"])
        process.kill()
        if (code := process.wait()) < 0:
            code = 128 - code
        if self._spec["restartPolicy"] == "Always" and not self._is_deleted():
            return True
        self._report("Failed" if code else "Succeeded", {"terminated": {"exitCode": code}})
        return False

    def _passes(self, probe: Any) -> bool:
        if "exec" in probe:
            command = probe["exec"]["command"]
        else:
            target = probe.get("httpGet") or probe["tcpSocket"]
            ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}
            port = ports[target["port"]]
            if "httpGet" in probe:
                url = f"http://{self._address}:{port}{target['path']}"
                with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=5):
                    return True
                return False
            command = ["bash", "-c", f"exec 3<>/dev/tcp/{self._address}/{port}"]
        command = [*self._enter, "timeout", "5", *command]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def _report(self, phase: str, state: Any, *, ready: bool = False) -> None:
        container = {key: self._container[key] for key in ("name", "image")}
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        status = {
            "phase": phase,
            "podIP": self._address,
            "conditions": [{"type": "Ready", "status": str(ready), "lastTransitionTime": now}],
            "containerStatuses": [{**container, "state": state, "ready": ready}],
        }
        self._call("PATCH", f"{self._path}/status", {"status": status})


def _expand(text: str, env: dict[str, str]) -> str:
    """Replace ``$(NAME)`` and ``$$`` as Kubernetes does."""
    pattern = r"\$\$|\$\((\w+)\)"
    return re.sub(pattern, lambda match: env.get(match[1], match[0]) if match[1] else "$", text)


if __name__ == "__main__":
    Kubelet(Path(sys.argv[1])).run()
