"""A local run of a script starts one worker for each GPU, unless the user has chosen otherwise."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.frameworks.description import Description
from nodes.frameworks.settings import ScriptConfig, keeps_worker_count, load_script_config
from nodes.frameworks.task import ScriptTask
from nodes.run import count_script_workers, inputs_for_hosts
from nodes.run.driver import peers
from paramserver import operating_system


@pytest.mark.parametrize(
    ("gpus", "variables", "sets", "expected"),
    [
        ({}, {}, [], None),
        ({"nvidia": 1}, {}, [], 1),
        ({"nvidia": 3}, {}, ["device.select=numpy"], 3),
        ({"nvidia": 3}, {}, ["launch.gpus=0.5"], 6),
        ({"nvidia": 3}, {}, ["cluster.peers=2"], None),
        ({"nvidia": 3}, {}, ["cluster.workers=1"], None),
        ({"nvidia": 3}, {}, ["launch.on=slurm"], None),
        ({"nvidia": 3}, {"CUDA_VISIBLE_DEVICES": ""}, [], None),
        ({"nvidia": 3}, {"CUDA_VISIBLE_DEVICES": "GPU-8f,-1,2"}, [], 1),
        ({"amd": 4}, {"ROCR_VISIBLE_DEVICES": "1,2,3"}, [], 3),
        ({"amd": 4}, {"ROCR_VISIBLE_DEVICES": "1,2,3", "HIP_VISIBLE_DEVICES": "0"}, [], 1),
        ({"intel": 4}, {"ZE_AFFINITY_MASK": "2.0"}, [], 1),
        ({"apple": 1}, {}, [], 1),
    ],
)
def test_the_visible_gpus_decide(
    gpus: dict[str, int],
    variables: dict[str, str],
    sets: list[str],
    expected: int | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counts = {"amd": 0, "nvidia": 0, "intel": 0} | gpus
    monkeypatch.setattr(operating_system, "gpu_counts", lambda: counts)
    monkeypatch.setattr(peers, "apple_chip", lambda: "Apple M2" if "apple" in gpus else "")
    monkeypatch.setattr("os.environ", dict(variables))
    assert count_script_workers(load_script_config(sets, {})) == expected


@pytest.mark.parametrize("follows_gpus", [False, True])
def test_a_resumed_run_keeps_only_the_users_number(follows_gpus: bool) -> None:
    settings = load_script_config(["cluster.peers=4"], {})
    script = Description(framework="numpy", parameters=3)
    spec = ScriptTask(script, settings, follows_gpus=follows_gpus).spec("run", 4, None)
    checkpoint: Any = SimpleNamespace(spec=spec, spec_as=lambda _: spec, directory=Path())
    assert keeps_worker_count(checkpoint) != follows_gpus
    assert load_script_config([], {}, checkpoint).cluster.has_counts != follows_gpus


@pytest.mark.parametrize(
    ("first", "chosen", "later", "expected"),
    [
        ([], None, [], (1, 1)),
        ([], 4, [], (1, 1)),
        ([], 4, ["peers=4"], (1, 4)),
        ([], None, ["peers=2"], (1, 2)),
        (["max_workers=8", "min_auto_peers=2"], None, [], (1, 1)),
        (["peers=2"], None, [], (2, 2)),
        (["peers=2"], None, ["peers=3"], (2, 3)),
        (["peers=4"], None, ["peers=3"], (4, 3)),
        (["peers=2"], None, ["min_in_use=1"], (2, 1)),
        (["workers=3", "max_workers=8"], None, [], (3, 3)),
        (["min_workers=3"], None, [], (3, 3)),
        (["peers=4", "min_in_use=1"], None, [], (1, 1)),
    ],
)
def test_only_the_users_number_is_a_minimum_also_on_a_host_and_after_a_resume(
    first: list[str],
    chosen: int | None,
    later: list[str],
    expected: tuple[int, int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("PARAMSERVER_CLUSTER__MIN_IN_USE")
    settings = load_script_config([f"cluster.{one}" for one in first], {})
    settings = ScriptConfig.model_validate(inputs_for_hosts(settings, {}, "", Path()).recipe)
    if chosen is not None:
        settings = peers.with_peers(settings, chosen)
    spec = ScriptTask(Description(framework="numpy", parameters=3), settings).spec("run", 4, None)
    checkpoint: Any = SimpleNamespace(spec=spec, spec_as=lambda _: spec, directory=Path())
    resumed = load_script_config([f"cluster.{one}" for one in later], {}, checkpoint)
    assert (spec.min_in_use, resumed.cluster.min_in_use) == expected
