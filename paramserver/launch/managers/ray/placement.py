"""Decides whether peers fit on a Ray cluster, and on which of its nodes they should run."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paramserver.base import pluralize
from paramserver.errors import NotReady

Resources = Mapping[str, float]
"""Amounts by Ray's names: "CPU", "GPU" and "memory" (bytes)."""
EPSILON = 1e-4
"""The precision of Ray's resource accounting."""
MAX_NODES = 4096
"""The most nodes of one type that are counted. No run has this many peers."""


@dataclass(frozen=True, slots=True)
class RayNode:
    """A live node that accepts work.

    Attributes:
        id: Its ID, in hex.
        total: All of the node's resources.
        available: The node's resources that are not reserved.
        autoscaled: True if an autoscaler started it.
    """

    id: str
    total: Resources
    available: Resources
    autoscaled: bool = False


def count_slots(resources: Resources, need: Resources) -> int:
    """Return how many peers that each require ``need`` fit on a node with ``resources``."""
    counts = []
    for name, amount in need.items():
        have = resources.get(name, 0.0) + EPSILON
        if name == "GPU":  # a fraction cannot span two GPUs
            counts.append(int(have) * int(1 / amount + EPSILON) + int(have % 1 / amount))
        else:
            counts.append(int(have / amount))
    return min(counts)


def choose_nodes(
    nodes: Sequence[RayNode], needs: Mapping[str, Resources], used: Collection[str]
) -> dict[str, str]:
    """Return a node's ID for each peer that fits now, with as few peers per node as possible.

    Args:
        nodes: The cluster's live nodes.
        needs: The resources of each new peer, by name, in order of priority.
        used: The node of each peer that already runs.
    """
    peers = Counter(used)
    chosen = {}
    free = {node.id: dict(node.available) for node in nodes}
    for name, need in needs.items():
        ranks = []
        for node, left in free.items():
            slots = count_slots(left, need)
            if slots:
                wastes_gpu = "GPU" not in need and left.get("GPU", 0) > 0
                ranks.append((peers[node], wastes_gpu, -slots, node))
        if ranks:
            node = chosen[name] = min(ranks)[-1]
            peers[node] += 1
            for resource, amount in need.items():
                free[node][resource] -= amount
    return chosen


def largest_cluster(config: Mapping[str, Any]) -> list[Resources] | None:
    """Return the resources of every node that an autoscaler may start, as an upper bound.

    Args:
        config: The autoscaler's configuration, as Ray's cluster launcher completes it.

    Returns:
        One entry per node, or None if the configuration does not say.
    """
    nodes: list[Resources] = []
    try:
        for name, kind in config["available_node_types"].items():
            count = min(kind["max_workers"], config["max_workers"], MAX_NODES)
            if "CPU" not in kind["resources"]:  # detected when such a node starts
                return None
            if name == config["head_node_type"]:
                count += 1
            nodes += [{"memory": 2.0**60, **kind["resources"]}] * count
    except KeyError, TypeError, AttributeError:
        return None
    return nodes


def check_capacity(nodes: Sequence[Resources], needs: Sequence[Resources], limit: str) -> None:
    """Check that the given peers would all fit on the cluster if it were idle.

    Args:
        nodes: Each node's total resources.
        needs: Each peer's resources. They differ only in whether they include a GPU.
        limit: How to make the cluster larger, for the error message.

    Raises:
        NotReady: The peers can never all run at the same time.
    """
    with_gpu = [need for need in needs if "GPU" in need]
    for group in filter(None, (with_gpu, needs)):
        need = min(group, key=len)
        if (room := sum(count_slots(node, need) for node in nodes)) < len(group):
            raise NotReady(
                f"the run needs {pluralize(len(group), 'peer')} with {describe(need)} each, but the "
                f"Ray cluster has room for at most {room}: lower --peers, --cpus, --gpus or "
                f"--memory, or {limit}"
            )


def describe(need: Resources) -> str:
    """Describe one peer's resources, as in "2 CPUs, 1 GPU, 4 GiB"."""
    parts = [pluralize(math.ceil(need["CPU"]), "CPU")]
    parts += [f"{need['GPU']:g} GPU"] if "GPU" in need else []
    parts += [f"{need['memory'] / 2**30:.3g} GiB"] if "memory" in need else []
    return ", ".join(parts)
