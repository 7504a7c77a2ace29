"""Whether and where peers fit on a Ray cluster."""

import pytest

from paramserver.errors import NotReady
from paramserver.launch.managers.ray.placement import (
    RayNode,
    Resources,
    check_capacity,
    choose_nodes,
    count_slots,
    largest_cluster,
)

CPU = {"CPU": 2.0}
GPU = {"CPU": 2.0, "GPU": 1.0}


def idle(**nodes: Resources) -> list[RayNode]:
    return [RayNode(name, resources, resources) for name, resources in nodes.items()]


@pytest.mark.parametrize(
    ("resources", "need", "slots"),
    [
        ({"CPU": 5}, CPU, 2),
        ({"CPU": 8}, GPU, 0),
        ({"CPU": 8, "memory": 5e9}, {"CPU": 1, "memory": 2e9}, 2),
        ({"CPU": 64, "GPU": 2}, {"CPU": 1, "GPU": 0.4}, 4),
        ({"CPU": 64, "GPU": 1.3}, {"CPU": 1, "GPU": 0.1}, 13),
    ],
)
def test_slots(resources: Resources, need: Resources, slots: int) -> None:
    assert count_slots(resources, need) == slots


def test_peers_are_spread_until_the_nodes_are_full() -> None:
    chosen = choose_nodes(idle(a={"CPU": 2}, b={"CPU": 4}), dict.fromkeys("wxyz", CPU), [])
    assert chosen == {"w": "b", "x": "a", "y": "b"}


def test_replacement_avoids_the_nodes_of_other_peers() -> None:
    assert choose_nodes(idle(a={"CPU": 64}, b={"CPU": 2}), {"x": CPU}, ["a"]) == {"x": "b"}


def test_shard_leaves_a_gpu_node_to_a_worker() -> None:
    nodes = idle(a=GPU, b=CPU)
    assert choose_nodes(nodes, {"shard": CPU, "worker": GPU}, []) == {"shard": "b", "worker": "a"}


def test_capacity_counts_whole_peers_per_node() -> None:
    check_capacity([GPU, CPU], [CPU, GPU], "grow")
    with pytest.raises(NotReady, match=r"3 peers with 2 CPUs each, .* at most 2: .* or grow$"):
        check_capacity([{"CPU": 3}] * 2, [CPU] * 3, "grow")
    with pytest.raises(NotReady, match=r"2 peers with 2 CPUs, 1 GPU each, .* at most 1:"):
        check_capacity([GPU, {"CPU": 64}], [CPU, GPU, GPU], "grow")
    with pytest.raises(NotReady, match=r"2 peers with 2 CPUs each, .* at most 1:"):
        check_capacity([GPU], [CPU, GPU], "grow")


def test_largest_cluster_of_an_autoscaler() -> None:
    kinds = {
        "head": {"resources": {"CPU": 1}, "max_workers": 0},
        "spot": {"resources": {"CPU": 4}, "max_workers": 9},
    }
    config = {"available_node_types": kinds, "head_node_type": "head", "max_workers": 2}
    nodes = largest_cluster(config)
    assert nodes is not None
    assert [count_slots(node, {"CPU": 1, "memory": 1e12}) for node in nodes] == [1, 4, 4]
    kinds["spot"]["resources"] = {}
    assert largest_cluster(config) is None
    assert largest_cluster({}) is None
