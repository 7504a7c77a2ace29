"""The process that owns a multi-node Ray cluster; see `tests.harness.managers.ray`.

It answers one JSON request per line of stdin: the name of a method of `Server`, and its arguments.
"""

from __future__ import annotations

import json
import os
import sys
from typing import Any

from ray.cluster_utils import Cluster
from ray.core.generated import autoscaler_pb2

OBJECT_STORE_BYTES = 80 << 20
START_ATTEMPTS = 4
"""Ray gives a node a fixed 30 s to start, which a busy machine can miss."""


class Server:
    def __init__(self) -> None:
        self._cluster = Cluster()
        self._nodes: dict[str, Any] = {}

    def add_node(self, options: dict[str, Any]) -> str:
        for attempt in range(1, START_ATTEMPTS + 1):
            try:
                node = self._cluster.add_node(
                    object_store_memory=OBJECT_STORE_BYTES, include_dashboard=False, **options
                )
                break
            except Exception:
                if attempt == START_ATTEMPTS:
                    raise
        self._nodes[node.node_id] = node
        return str(node.node_id)

    def remove_node(self, node_id: str) -> None:
        self._cluster.remove_node(self._nodes.pop(node_id), allow_graceful=False)

    def drain_node(self, node_id: str) -> None:
        client = self._cluster.head_node.get_gcs_client()
        reason = autoscaler_pb2.DRAIN_NODE_REASON_PREEMPTION
        accepted, message = client.drain_node(node_id, reason, "a spot instance is reclaimed", 0)
        assert accepted, message

    def address(self) -> str:
        return str(self._cluster.address)

    def live_nodes(self) -> list[str]:
        return [node["NodeID"] for node in self._cluster.global_state.node_table() if node["Alive"]]

    def actors(self) -> list[str]:
        actors = self._cluster.global_state.actor_table(None).values()
        return [f"{a['ActorClassName']} {a['State']}" for a in actors if a["State"] != "DEAD"]


def main() -> None:
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Ray and its processes print to stdout
    server = Server()
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(server, method)(*arguments)), file=replies, flush=True)
    os._exit(0)  # the sandbox kills the nodes


if __name__ == "__main__":
    main()
