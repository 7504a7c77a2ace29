"""Limits, GPU assignment and core pinning of local peers."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from nodes.driver import local_peers
from nodes.driver.local_peers import max_local_peers, start_peers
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


def test_cores_are_partitioned_if_there_are_enough(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {2, 3, 5, 6, 7})
    assert partition_cores(1) == [{2, 3, 5, 6, 7}]
    assert partition_cores(2) == [{2, 3}, {5, 6, 7}]
    assert partition_cores(5) == [{2}, {3}, {5}, {6}, {7}]
    assert partition_cores(6) == [set()] * 6
