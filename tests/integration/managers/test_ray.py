"""Runs on a multi-node Ray cluster, on an autoscaling one, and on a local one."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from paramserver import __version__
from paramserver.launch.managers.ray.placement import largest_cluster
from tests.harness.gate import Gate
from tests.harness.managers.contract import (
    CLEANUP_TIMEOUT,
    COMMON,
    ENDLESS,
    START_TIMEOUT,
    LauncherContract,
    checksum,
    driver,
    submit,
    wait_for_training,
)
from tests.harness.managers.ray import RayManager, offline, open_ray, ray_sandbox
from tests.harness.managers.sandbox import wait_for
from tests.harness.process import ROOT, Running

pytestmark = [pytest.mark.integration, pytest.mark.serial, pytest.mark.timeout(600)]

PROGRAMS = (sys.executable, "-m", "tests.integration.managers.ray_programs")
TRAIN = (sys.executable, "-m", "paramserver", "train", *COMMON, "--on", "ray")
NODE = {"num_cpus": 2, "num_gpus": 2}
"""A worker node, with room for two peers. Ray does not check that the GPUs exist."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[RayManager]:
    with open_ray(nodes=0) as manager:
        yield manager


@pytest.fixture
def manager(cluster: RayManager) -> RayManager:
    """Return the shared cluster with exactly two worker nodes."""
    for node in [node for node, options in cluster.nodes.items() if options != NODE]:
        cluster.drain_node(node)
    while len(cluster.nodes) < 2:
        cluster.add_node(**NODE)
    cluster.settle()
    return cluster


def events(directory: Path, *kinds: str) -> list[tuple[str, str]]:
    """Return the kind and the worker of a run's events so far."""
    lines = (directory / "out/events.jsonl").read_text().split("\n")[:-1]
    return [(e["kind"], e["worker"]) for e in map(json.loads, lines) if e["kind"] in kinds]


class TestContract(LauncherContract):
    pass


def test_peers_are_spread_get_their_gpus_and_follow_a_draining_node(
    manager: RayManager, tmp_path: Path
) -> None:
    with submit(manager, tmp_path, *ENDLESS, "--gpus", "1", "--memory", "200M") as running:
        wait_for_training(running)
        first = manager.sandbox.peers()
        assert {manager.node_of(peer) for peer in first.values()} == set(manager.nodes)
        for peer in first.values():
            assert peer.nice() == os.nice(0)
            assert "SigBlk:\t0000000000000000" in Path(f"/proc/{peer.pid}/status").read_text()

        manager.drain_node(manager.node_of(first["peer-1"]))
        running.wait_until(
            lambda: manager.sandbox.peers().get("peer-1") not in (None, first["peer-1"]),
            START_TIMEOUT,
        )
        running.wait_until(lambda: bool(events(tmp_path, "left", "evicted")), START_TIMEOUT)
        assert events(tmp_path, "left", "evicted")[0] == ("left", "peer-1")
        sharing_a_node = [peer.environ() for peer in manager.sandbox.peers().values()]
        for name in ("CUDA_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL"):
            assert sorted(variables[name] for variables in sharing_a_node) == ["0", "1"]

        driver(running).send_signal(signal.SIGTERM)  # Ray would handle it natively and in Python
        _, result = running.finish()
    assert (result["status"], result["restarts"]) == ("stopped", 0), running.stderr
    assert "SIGTERM received" not in running.stderr


@pytest.mark.long  # test_slurm.py queues too, and the unit tests of the supervisor have ranges
def test_queue_is_shown_and_a_range_grows(manager: RayManager, tmp_path: Path) -> None:
    options = ("--peers", "1:2", "--cpus", "3", "--set", "launch.ray.wait_for_nodes=true")
    with submit(manager, tmp_path, *ENDLESS, *options) as running:
        notice = "waiting for ray to start 2 peers (no node has 3 CPUs free)"
        running.wait_until(lambda: notice in running.stderr, START_TIMEOUT)
        manager.add_node(num_cpus=3)
        wait_for_training(running)
        (late,) = {"peer-0", "peer-1"} - manager.sandbox.peers().keys()
        manager.add_node(num_cpus=3)
        running.wait_until(lambda: ("joined", late) in events(tmp_path, "joined"), START_TIMEOUT)


@pytest.mark.long
def test_queued_workers_do_not_take_the_place_of_a_shard(
    manager: RayManager, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = ("--on", "ray", "--shards", "1", "--workers", "1:3", "--cpus", "2")
    monkeypatch.setattr(manager, "options", options)
    with submit(manager, tmp_path, *ENDLESS) as running:
        wait_for_training(running)
        shard = manager.sandbox.peers()["shard-0"]
        assert manager.sandbox.peers().keys() == {"shard-0", "worker-0"}
        manager.remove_node(manager.node_of(shard))
        running.wait_until(
            lambda: "waiting for ray" in running.stderr.partition("was lost")[2], START_TIMEOUT
        )
        manager.add_node(**NODE)
        running.wait_until(lambda: len(manager.sandbox.peers()) == 2, START_TIMEOUT)
        assert manager.sandbox.peers().keys() == {"shard-0", "worker-0"}


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        (("--peers", "5:9"), 3, "needs 5 peers with 1 CPU each, .* room for at most 4: lower"),
        (("--set", "launch.ray.address=127.0.0.1:1"), 3, "cannot reach Ray at 127.0.0.1:1: "),
        pytest.param(("--memory", "9T"), 3, "room for at most 0", marks=pytest.mark.long),
        pytest.param(
            ("--set", "launch.ray.address=ray://head:10001"),
            2,
            "run the command on a node",
            marks=pytest.mark.long,
        ),
        pytest.param(
            ("--set", "launch.ray.address=head"), 2, "expected HOST:PORT", marks=pytest.mark.long
        ),
    ],
)
def test_bad_input_is_one_line(
    manager: RayManager, tmp_path: Path, options: tuple[str, ...], code: int, message: str
) -> None:
    done = manager.sandbox.run([*TRAIN, "digits", *options], manager.environment, cwd=tmp_path)
    assert done.returncode == code, done.stderr
    assert re.fullmatch(f"paramserver: .*{message}.*\n", done.stderr)
    assert json.loads(done.stdout)["status"] == "failed"


@pytest.mark.long  # test_another_version_or_none_is_one_line has both cases on Spark
@pytest.mark.parametrize(
    ("code", "message"),
    [
        (
            "import paramserver; paramserver.__version__ = '0.0.1'",
            f"has paramserver 0.0.1 and the driver has {__version__}",
        ),
        ("import sys; sys.modules['paramserver'] = None", "paramserver is not installed there"),
    ],
    ids=["another", "none"],
)
def test_other_version_on_the_workers_is_one_line(
    manager: RayManager, tmp_path: Path, code: str, message: str
) -> None:
    (tmp_path / "sitecustomize.py").write_text(code)
    job = {"runtime_env": {"env_vars": {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}}}
    variables = {**manager.environment, "RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps(job)}
    (cwd := tmp_path / "driver").mkdir()
    done = manager.sandbox.run([*TRAIN, "digits", "--peers", "1"], variables, cwd=cwd)
    assert done.returncode == 3, done.stderr
    assert message in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr
    wait_for(lambda: not manager.leftovers(), manager.leftovers, CLEANUP_TIMEOUT)


def test_a_search_finishes_its_trials_and_leaves_no_actor(
    manager: RayManager, tmp_path: Path
) -> None:
    search = ("paramserver", "search", "--json", "--on", "ray", "--peers", "1", "--parallel", "2")
    grid = ("iris", "--epochs", "2", "--device", "numpy", "--over", "train.learning_rate=0.1,0.01")
    command = [sys.executable, "-m", *search, *grid]
    done = manager.sandbox.run(command, manager.environment, cwd=tmp_path, seconds=500)
    assert done.returncode == 0, done.stderr
    assert [row["status"] for row in json.loads(done.stdout)["trials"]] == ["done"] * 2
    wait_for(lambda: not manager.leftovers(), manager.leftovers, CLEANUP_TIMEOUT)


def test_dataset_trains_like_its_data_frame(manager: RayManager, tmp_path: Path) -> None:
    command = [*PROGRAMS, "train_on_a_dataset"]
    done = manager.sandbox.run(command, manager.environment, cwd=tmp_path, seconds=500)
    assert done.returncode == 0, done.stderr
    assert checksum(tmp_path / "streamed") == checksum(tmp_path / "in-memory")


@pytest.mark.long
def test_aws_example_drains_a_node_on_an_interruption_notice(manager: RayManager) -> None:
    node = next(iter(manager.nodes))
    done = manager.sandbox.run([*PROGRAMS, "drain_on_interruption", node], manager.environment)
    assert done.returncode == 0, done.stderr
    del manager.nodes[node]
    manager.settle()  # Ray removes an idle node that drains


def test_aws_example_matches_the_schema_of_ray() -> None:
    script = """
import json, yaml
from ray.autoscaler._private.util import prepare_config, validate_config
config = prepare_config(yaml.safe_load(open("examples/aws/cluster.yaml")))
validate_config(config)
print(json.dumps(config))
"""
    with ray_sandbox() as (sandbox, variables):
        done = sandbox.run([sys.executable, "-c", script], variables, cwd=ROOT)
    assert done.returncode == 0, done.stderr
    config = json.loads(done.stdout)
    markets = {
        name: kind["node_config"].get("InstanceMarketOptions")
        for name, kind in config["available_node_types"].items()
    }
    assert markets == {config["head_node_type"]: None, "spot": {"MarketType": "spot"}}
    assert len(largest_cluster(config) or ()) == 9


@pytest.mark.parametrize("agents", [False, pytest.param(True, marks=pytest.mark.long)])
def test_local_cluster_is_quiet_private_and_dies_with_the_driver(
    tmp_path: Path, agents: bool
) -> None:
    with ray_sandbox() as (sandbox, variables):
        before = set(sandbox.processes())
        # The address of a cluster that is gone.
        (directory := Path(variables["RAY_TMPDIR"]) / "ray").mkdir()
        (directory / "ray_current_cluster").write_text("192.0.2.1:6379")
        arguments = (*TRAIN[3:], *ENDLESS, "--peers", "1")
        with Running(
            "paramserver", *arguments, cwd=tmp_path, prefix=sandbox.prefix, **variables
        ) as running:
            wait_for_training(running)
            commands = [" ".join(words) for words in sandbox.processes().values()]
            assert not [command for command in commands if "UsageStats" in command]
            sockets = sandbox.run(["ss", "--no-header", "--listening", "--tcp", "--numeric"])
            hosts = {line.split()[3].rpartition(":")[0] for line in sockets.stdout.splitlines()}
            assert hosts
            assert hosts <= {"127.0.0.1", "[::1]", "[::ffff:127.0.0.1]"}
            driver(running).kill()

        def remaining() -> list[list[str]]:
            # Ray's agents try for a minute to report that their node has died.
            left = [words for one, words in sandbox.processes().items() if one not in before]
            return [words for words in left if agents or "agent" not in " ".join(words[:3]).lower()]

        wait_for(lambda: not remaining(), remaining, 4 * CLEANUP_TIMEOUT)
    lines = [line for line in running.stderr.splitlines() if "authentication token" not in line]
    assert lines[0] == "no Ray cluster found: starting one on this machine"
    assert lines[1].startswith("dataset ")


@pytest.mark.long
def test_run_beyond_the_limits_of_the_autoscaler_is_refused(tmp_path: Path) -> None:
    kind = {"node_config": {}, "resources": {"CPU": 1, "object_store_memory": 80 << 20}}
    head = {"node_config": {}, "resources": {"CPU": 0}, "max_workers": 0}
    provider = {"use_node_id_as_ip": True, "disable_node_updaters": True, "launch_multiple": True}
    config = {
        "cluster_name": "test",
        "max_workers": 2,
        "provider": {"type": "fake_multinode", "disable_launch_config_check": True, **provider},
        "head_node_type": "ray.head.default",
        "available_node_types": {"ray.head.default": head, "worker": {**kind, "max_workers": 2}},
    }
    head_id = "fffffffffffffffffffffffffffffffffffffffffffffffffff00000"
    with ray_sandbox() as (sandbox, variables):
        variables |= {**offline(variables["HOME"]), "RAY_AUTH_MODE": "disabled"}
        (path := Path(variables["HOME"]) / "ray_bootstrap_config.yaml").write_text(
            json.dumps(config)
        )
        start = [sys.executable, "-m", "ray.scripts.scripts", "start", "--head", "--num-cpus=0"]
        start += [f"--autoscaling-config={path}", "--include-dashboard=false"]
        fake = {
            "RAY_FAKE_CLUSTER": "1",
            "RAY_enable_autoscaler_v2": "1",
            "RAY_CLOUD_INSTANCE_ID": head_id,
            "RAY_OVERRIDE_NODE_ID_FOR_TESTING": head_id,
        }
        done = sandbox.run([*start, f"--object-store-memory={80 << 20}"], variables | fake)
        assert done.returncode == 0, done.stderr

        # No address is given: the cluster on this machine is found.
        done = sandbox.run([*TRAIN, "digits", "--peers", "3"], variables, cwd=tmp_path)
        assert done.returncode == 3
        assert re.fullmatch(".* at most 2: .* autoscaler's max_workers .*\n", done.stderr)


PYTORCH_SETUP = """
import torch
from torch.nn.functional import mse_loss

torch.manual_seed(0)
model, batches = torch.nn.Linear(4, 1), [(torch.randn(31, 4), torch.randn(31, 1)) for _ in range(50)]
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
"""
PYTORCH_LOOP = """
import paramserver.torch
from tests.harness.gate import gate

run = paramserver.torch.prepare(model, optimizer)
for batch in run.steps(batches):
    optimizer.zero_grad()
    for x, y in batch:
        gate(run.step)
        run.backward(mse_loss(model(x), y))
    optimizer.step()
if run.is_main:
    torch.save(model.state_dict(), "final.pt")
print("the end")
"""


# TestContract kills a node, and tests/system/process/test_project.py sends a project.
@pytest.mark.long
def test_a_pytorch_script_that_the_nodes_cannot_read_trains_and_survives_a_kill(
    manager: RayManager, tmp_path: Path
) -> None:
    torch = pytest.importorskip("torch")
    gate = Gate(tmp_path / "gate", 6)
    # Only the driver's mount namespace has the project in its working directory.
    project = tmp_path / "project"
    mount = tmp_path / "mount"
    project.mkdir()
    mount.mkdir()
    enter = f'mount --bind {project} {mount} && cd {mount} && exec "$@"'
    prefix = [*manager.sandbox.prefix, "unshare", "--mount", "sh", "-c", enter, "sh"]
    (project / "setting.py").write_text(PYTORCH_SETUP)
    (project / "train.py").write_text(  # the actors do not inherit the driver's variables
        f"import os, sys\nos.environ.update({gate.env!r})\nsys.path.append({str(ROOT)!r})\n"
        f"assert not os.listdir({str(mount)!r})\nfrom setting import *\n{PYTORCH_LOOP}"
    )
    options = ("--json", "--on", "ray", "--workers", "2", "--output", "out")
    command = ("paramserver", "run", *options, "train.py")
    variables = {**manager.environment, "PARAMSERVER_CACHE_DIR": str(mount / "cache")}
    with Running(*command, cwd=tmp_path, prefix=prefix, **variables) as running:
        running.wait_until(lambda: bool(gate.arrived()), START_TIMEOUT)
        manager.sandbox.peers()["worker-1"].kill()
        running.wait_until(lambda: "restarting it" in running.stderr, START_TIMEOUT)
        gate.move(1000)
        code, result = running.finish(START_TIMEOUT)
    assert (code, result["steps"], result["examples"]) == (0, 50, 1550), running.stderr
    assert running.stderr.count("the end\n") == 1
    plain = dict[str, Any]()
    exec(PYTORCH_SETUP, plain)
    for x, y in plain["batches"]:
        plain["optimizer"].zero_grad()
        plain["mse_loss"](plain["model"](x), y).backward()
        plain["optimizer"].step()
    torch.testing.assert_close(torch.load(project / "final.pt"), plain["model"].state_dict())
    wait_for(lambda: not manager.leftovers(), manager.leftovers, CLEANUP_TIMEOUT)
