"""A multi-node Ray cluster in a sandbox."""

from __future__ import annotations

import contextlib
import importlib.util
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.harness.managers.sandbox import Sandbox, open_sandbox, wait_for
from tests.harness.process import environment

NODE_TIMEOUT = 120.0
LOOPBACK = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}


@contextlib.contextmanager
def ray_sandbox() -> Iterator[tuple[Sandbox, dict[str, str]]]:
    """Yield a sandbox, and the variables that keep Ray's files in a temporary directory."""
    if importlib.util.find_spec("ray") is None:
        pytest.skip("ray is not installed")
    # Not pytest's directory: the paths of Ray's sockets may have only 107 bytes.
    with (
        tempfile.TemporaryDirectory(prefix="ray", ignore_cleanup_errors=True) as home,
        open_sandbox() as sandbox,
    ):
        yield sandbox, {"HOME": home, "RAY_TMPDIR": home, "RAY_ADDRESS": ""}


def offline(home: str) -> dict[str, str]:
    """Return the variables for a cluster on loopback that contacts no outside address."""
    (Path(home) / "ray_bootstrap_config.yaml").write_text("{}")
    return {
        **LOOPBACK,
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "http://127.0.0.1:9",
        "RAY_memory_monitor_refresh_ms": "0",  # it would count the memory of the whole machine
        "RAY_enable_worker_prestart": "0",
        "RAY_prestart_worker_first_driver": "0",
    }


class RayManager:
    """A `Manager`: a head node without CPUs, and worker nodes. See `open_ray`.

    Attributes:
        nodes: The options of each worker node, by its ID.
    """

    options = ("--on", "ray", "--peers", "2")

    def __init__(
        self, sandbox: Sandbox, server: subprocess.Popen[str], variables: dict[str, str]
    ) -> None:
        self.sandbox = sandbox
        self._server = server
        self._log = Path(variables["HOME"]) / "server.log"
        self.nodes: dict[str, dict[str, Any]] = {}
        self._head = self._call("add_node", {"num_cpus": 0})
        self.environment = {**variables, **LOOPBACK, "RAY_ADDRESS": self._call("address")}

    def _call(self, *request: object) -> Any:
        assert self._server.stdin is not None
        assert self._server.stdout is not None
        print(json.dumps(request), file=self._server.stdin, flush=True)
        reply = self._server.stdout.readline()
        assert reply, self._log.read_text(errors="replace")
        return json.loads(reply)

    def add_node(self, **options: Any) -> str:
        """Start a node with the options of ``Cluster.add_node``, and return its ID."""
        node = str(self._call("add_node", options))
        self.nodes[node] = options
        return node

    def remove_node(self, node: str) -> None:
        """Kill a node, and wait until Ray has noticed."""
        del self.nodes[node]
        self._call("remove_node", node)
        self.settle()

    def settle(self) -> None:
        """Wait until Ray has removed the nodes that were killed or drained."""

        def extra() -> set[str]:
            return set(self._call("live_nodes")) - {self._head, *self.nodes}

        wait_for(lambda: not extra(), extra, NODE_TIMEOUT)

    def drain_node(self, node: str) -> None:
        """Announce a node's preemption. Ray removes it when it is idle."""
        del self.nodes[node]
        self._call("drain_node", node)

    def node_of(self, peer: psutil.Process) -> str:
        """Return the ID of the node that runs a peer."""
        words = [word for parent in peer.parents() for word in parent.cmdline()]
        return next(node for node in self.nodes if f"--node_id={node}" in words)

    def kill_node(self, peer: psutil.Process) -> None:
        """Kill a peer's node without warning, and start another like it."""
        node = self.node_of(peer)
        peer.suspend()  # it would outlive its node for long enough to finish a short run
        self._call("remove_node", node)
        self.add_node(**self.nodes.pop(node))

    def leftovers(self) -> list[str]:
        """Describe the peers' actors that are alive or queued."""
        return [actor for actor in self._call("actors") if "PeerActor" in actor]


@contextlib.contextmanager
def open_ray(nodes: int = 2, cpus: int = 1, **options: Any) -> Iterator[RayManager]:
    """Yield a cluster with ``nodes`` worker nodes; ``options`` go to ``Cluster.add_node``."""
    with contextlib.ExitStack() as stack:
        sandbox, variables = stack.enter_context(ray_sandbox())
        home = variables["HOME"]
        log = stack.enter_context((Path(home) / "server.log").open("wb"))
        server = subprocess.Popen(
            [*sandbox.prefix, sys.executable, "-m", "tests.harness.managers.ray_server"],
            env=environment(**variables, **offline(home)),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
        )
        stack.enter_context(server)
        stack.callback(server.kill)
        manager = RayManager(sandbox, server, variables)
        for _ in range(nodes):
            manager.add_node(num_cpus=cpus, **options)
        yield manager
