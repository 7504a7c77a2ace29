"""Limits, GPU assignment and core pinning of local peers."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from nodes.driver import local_peers
from nodes.driver.local_peers import max_local_peers, start_peers, with_peer_per_gpu
from nodes.recipe.loading import load_recipe
from paramserver.errors import UserError
from paramserver.launch.children import Children, partition_cores
from paramserver_kernels.engine.device_info import DeviceInfo


def test_peer_limit_depends_on_cores_and_memory() -> None:
    assert max_local_peers(2, 24 << 30) == 32
    assert max_local_peers(64, 8 << 30) == 81
    assert max_local_peers(1, 64 << 20) == 2, "the fewest that a run has by default"


def test_too_many_peers_are_rejected_before_any_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    recipe = load_recipe("digits", sets=["cluster.workers=200"], environ={}).config
    children = Children(tmp_path)
    with pytest.raises(UserError, match="^201 peers are too many for this machine: with 2 cores"):
        start_peers(children, recipe)
    assert not children.all


def test_gpus_are_assigned_round_robin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cards = [DeviceInfo(index, "A card", "A platform", "gpu", 4, 8 << 30, "1") for index in (1, 2)]
    monkeypatch.setattr(local_peers, "select_gpus", lambda *_: cards)
    assigned: list[str] = []

    def start(name: str, module: str, arguments: Sequence[str], *_: object) -> None:
        assigned.append(arguments[arguments.index("--device") + 1])

    children = Children(tmp_path)
    monkeypatch.setattr(children, "start", start)
    start_peers(children, load_recipe("digits", sets=["cluster.peers=3"], environ={}).config)
    assert assigned == ["1", "2", "1"]


@pytest.mark.parametrize(
    ("types", "sets", "workers"),
    [
        (["gpu"] * 3, [], 3),
        (["gpu"], [], 1),
        (["cpu"], [], 2),
        (["gpu"] * 3, ["cluster.peers=2"], 2),
        (["gpu"] * 3, ["cluster.workers=6"], 6),
        (["gpu"] * 3, ["device.select=auto"], 2),
    ],
)
def test_all_means_one_peer_per_gpu_unless_the_count_is_set(
    types: list[str], sets: list[str], workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = [
        DeviceInfo(i, "A", "A platform", kind, 4, 8 << 30, "1") for i, kind in enumerate(types)
    ]
    monkeypatch.setattr(local_peers, "select_all", lambda *_: found)
    recipe = load_recipe("digits", sets=["device.select=all", *sets], environ={}).config
    assert with_peer_per_gpu(recipe).cluster.worker_count == workers


def test_cores_are_partitioned_if_there_are_enough(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {2, 3, 5, 6, 7})
    assert partition_cores(1) == [{2, 3, 5, 6, 7}]
    assert partition_cores(2) == [{2, 3}, {5, 6, 7}]
    assert partition_cores(5) == [{2}, {3}, {5}, {6}, {7}]
    assert partition_cores(6) == [set()] * 6
