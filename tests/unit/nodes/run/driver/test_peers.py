"""Limits, GPU assignment and core pinning of local peers."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import load_recipe
from nodes.run.driver import peers
from nodes.run.driver.launched import driver_config
from nodes.run.driver.peers import (
    check_reserved_gpus,
    max_local_peers,
    plan_peers,
    with_peer_per_gpu,
)
from nodes.run.options import expand_ranges, resume_options
from paramserver.errors import ConfigurationError, NotReady, UserError
from paramserver.launch.children import partition_cores
from paramserver.launch.managers import create_launcher
from paramserver_kernels.engine.device_info import DeviceInfo
from tests.harness.cluster import plan_of


def test_peer_limit_depends_on_cores_and_memory() -> None:
    assert max_local_peers(2, 24 << 30) == 32
    assert max_local_peers(64, 8 << 30) == 81
    assert max_local_peers(1, 64 << 20) == 2, "the fewest that a run has by default"


def digits(*sets: str) -> Recipe:
    return load_recipe("digits", sets=sets, environ={}).config


def devices(recipe: Recipe, directory: Path) -> list[str]:
    commands = plan_peers(recipe, "run", directory).job.commands.values()
    return [one.arguments[one.arguments.index("--device") + 1] for one in commands]


def test_too_many_peers_are_rejected_before_any_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    recipe = load_recipe("digits", sets=["cluster.workers=200"], environ={}).config
    with pytest.raises(UserError, match="201 peers .* 2 cores"):
        plan_peers(recipe, "run", tmp_path)


def test_launched_peers_and_the_driver_get_the_timeouts(tmp_path: Path) -> None:
    recipe = digits("cluster.failure_timeout=8")
    own = driver_config(recipe, "127.0.0.1").cluster
    for key, seconds in {"failure_timeout": 8.0, "session_timeout": 16.0, "timeout": 40.0}.items():
        assert getattr(own, key) == seconds
        for command in plan_peers(recipe, "run", tmp_path).job.commands.values():
            assert f"cluster.{key}={seconds}" in " ".join(command.arguments)


def test_launched_peers_do_not_take_the_default_replicas_for_a_choice(tmp_path: Path) -> None:
    assert "cluster.replicas" not in str(plan_peers(digits(), "run", tmp_path).job.commands)
    chosen = plan_peers(digits("cluster.replicas=3"), "run", tmp_path)
    assert "cluster.replicas=3" in str(chosen.job.commands)


def test_the_shards_of_a_script_open_no_device(tmp_path: Path) -> None:
    job = plan_peers(digits(), "run", tmp_path, script=["train.py"]).job
    assert "device.select=numpy" in job.commands["shard-0"].arguments


def test_the_workers_of_two_scripts_on_one_cluster_have_different_names(tmp_path: Path) -> None:
    def names(run: str) -> set[str]:
        return set(plan_peers(digits(), run, tmp_path, script=["train.py"], join=[]).job.commands)

    assert names("first").isdisjoint({*names("second"), "worker-0", "worker-1"})


def test_gpus_are_assigned_round_robin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cards = [DeviceInfo(index, "A card", "A platform", "gpu", 4, 8 << 30, "1") for index in (1, 2)]
    monkeypatch.setattr(peers, "select_gpus", lambda *_: cards)
    assert devices(digits("cluster.peers=3"), tmp_path) == ["1", "2", "1"]


@pytest.mark.parametrize(
    ("sets", "device"),
    [([], "cpu"), (["launch.gpus=1"], "gpu"), (["launch.gpus=0.5", "device.select=all"], "gpu")],
)
def test_manager_peer_uses_a_gpu_only_if_it_reserved_one(
    sets: list[str], device: str, tmp_path: Path
) -> None:
    assert devices(digits("launch.on=ray", *sets), tmp_path) == [device] * 2


def test_gpu_that_is_selected_but_not_reserved_gets_a_warning() -> None:
    (warning,) = check_reserved_gpus(digits("device.select=gpu", "launch.on=slurm"))
    assert warning.endswith("add --gpus 1")
    assert not check_reserved_gpus(digits("device.select=gpu", "launch.on=slurm", "launch.gpus=1"))
    assert not check_reserved_gpus(digits("device.select=gpu"))


def test_range_requests_the_maximum_and_needs_the_minimum(tmp_path: Path) -> None:
    flags = {**expand_ranges({"cluster.workers": "2:4"}), "launch.on": "slurm", "launch.gpus": 1}
    recipe = load_recipe("digits", sets=["device.cores=3"], flags=flags, environ={}).config
    job = plan_peers(recipe, "run", tmp_path).job
    assert {name: command.gpus for name, command in job.commands.items()} == {
        "shard-0": 0,
        **{f"worker-{index}": 1 for index in range(4)},
    }
    assert job.min_peers == 3
    assert job.commands["worker-3"].environment["POCL_MAX_PTHREAD_COUNT"] == "3"


@pytest.mark.parametrize("text", ["4:2", "2:2000"])
def test_impossible_range_is_rejected(text: str, tmp_path: Path) -> None:
    recipe = load_recipe("digits", flags=expand_ranges({"cluster.peers": text}), environ={}).config
    with pytest.raises(ConfigurationError, match="^cluster.max_workers: must be from"):
        plan_peers(recipe, "run", tmp_path)


@pytest.mark.parametrize("text", ["", "two", "2:", ":4", "2-8", "1:2:3"])
def test_malformed_range_is_rejected(text: str) -> None:
    with pytest.raises(UserError, match="expected a number or a range"):
        expand_ranges({"cluster.peers": text})


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("launch.gpus=2", "a peer computes on one GPU"),
        ("launch.memory=4096", "at least 100M; give a unit"),
        ("launch.memory=lots", "not a size such as"),
        ("launch.on=yarn", "kubernetes"),
    ],
)
def test_invalid_resources_are_rejected(setting: str, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        digits(setting)


@pytest.mark.parametrize(
    ("text", "size"), [("4G", 4 << 30), ("1.5GiB", 3 << 29), ("512m", 1 << 29)]
)
def test_memory_units_are_binary(text: str, size: int) -> None:
    assert digits(f"launch.memory={text}").launch.memory == size


def test_resume_options_reproduce_the_launch_settings() -> None:
    sets = ("on=slurm", "gpus=1", "memory=1.5G", "slurm.partition=7")
    recipe = digits(*(f"launch.{one}" for one in sets), "device.cores=4")
    options = resume_options(recipe)
    assert " ".join(options) == (
        "--on slurm --gpus 1.0 --memory 1536M --cpus 4 --set launch.slurm.partition=7"
    )
    assert resume_options(digits()) == ()
    assert resume_options(digits(), None, Path("cluster.toml")) == ("--config", "cluster.toml")


@pytest.mark.parametrize(
    ("key", "count", "options"),
    [("peers", "1:3", "--peers 1:3"), ("workers", "2:4", "--workers 2:4 --shards 1")],
)
def test_resume_options_repeat_a_range(key: str, count: str, options: str) -> None:
    recipe = load_recipe(
        "digits", sets=["launch.on=ray"], flags=expand_ranges({f"cluster.{key}": count}), environ={}
    ).config
    assert " ".join(plan_of(recipe).cluster_options) == f"--on ray {options}"


def test_manager_does_not_change_the_model_file() -> None:
    assert digits("launch.on=ray").dump_for_model() == digits().dump_for_model()


def test_missing_extra_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyspark", None)
    with pytest.raises(NotReady, match=r'^--on spark requires pyspark: pip install "\.\[spark'):
        create_launcher(plan_peers(digits("launch.on=spark"), "run", tmp_path).job)


@pytest.mark.parametrize(
    ("sets", "listens"),
    [
        ([], "127.0.0.1"),
        (["launch.on=ray"], "10.0.0.5"),
        (["launch.on=ray", "cluster.advertise=gateway"], "0.0.0.0"),
    ],
)
def test_driver_listens_beyond_loopback_only_for_a_manager(sets: list[str], listens: str) -> None:
    assert driver_config(digits(*sets), "10.0.0.5").cluster.host == listens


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
    monkeypatch.setattr(peers, "select_all", lambda *_: found)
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
