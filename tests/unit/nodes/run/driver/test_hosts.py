"""The placement of a run's peers on the hosts of ``--on ssh``."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from nodes.frameworks.settings import load_script_config
from nodes.run.driver.hosts import HostPlanner, Survey
from nodes.run.driver.peers import Daemons, Peers, plan_peers
from nodes.run.options import resume_options
from paramserver.errors import UserError
from paramserver.launch import Packages, SurveyedHost
from tests.harness.command import run_in_process

BIG = SurveyedHost("big", True, 16, "CUDA_VISIBLE_DEVICES", ("2", "3"), "10.0.0.1")
SMALL = SurveyedHost("small", True, 4, driver="10.0.0.1")
DOWN = SurveyedHost("down")


def place(
    hosts: list[SurveyedHost], *sets: str, script: bool = False, slot: int | None = None
) -> Peers:
    flags = {"launch.on": "ssh", "launch.ssh.hosts": [host.name for host in hosts]}
    plan = partial(plan_peers, run="run", directory=Path(), script=["a.py"] * script)
    settings = load_script_config(sets, flags)
    return HostPlanner(settings, plan, Survey(hosts, Packages((), {})), slot, script=script).place()


def workers(peers: Peers) -> list[tuple[str | None, ...]]:
    """Return each worker's host, GPU and number of threads."""
    job = peers.job
    variables = ("CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS")
    return [
        (job.hosts.placement[name].name, *map(job.commands[name].environment.get, variables))
        for name in job.commands
        if name in peers.workers
    ]


@pytest.mark.parametrize("script", [False, True])
def test_each_gpu_or_host_gets_a_worker_and_none_that_is_down_is_awaited(script: bool) -> None:
    peers = place([DOWN, BIG, SMALL], script=script)
    expected = [("big", "2", "8"), ("small", None, "4"), ("big", "3", "8"), ("down", None, "1")]
    assert workers(peers) == expected
    assert (peers.min_workers, peers.min_shards) == (3, 2 if script else 3)
    assert peers.job.hosts.driver == "10.0.0.1"
    assert {peers.job.hosts.placement[name].name for name in peers.shards} == {
        "big",
        "small",
        "down",
    }


@pytest.mark.parametrize(
    ("sets", "hosts"),
    [
        (["cluster.workers=3"], ["big", "small"]),
        (["cluster.peers=1"], ["big"]),
        (["cluster.workers=3", "cluster.shards=1"], ["big"]),
    ],
)
def test_each_host_of_a_script_gets_a_shard_by_default(sets: list[str], hosts: list[str]) -> None:
    peers = place([BIG, SMALL], *sets, script=True)
    assert sorted(peers.job.hosts.placement[name].name for name in peers.shards) == hosts


def test_the_users_numbers_apply() -> None:
    peers = place([BIG, SMALL], "cluster.peers=2", "device.cores=3")
    assert workers(peers) == [("big", "2", "3"), ("small", None, "3")]
    assert [gpu for _, gpu, _ in workers(place([BIG], "launch.gpus=0.5"))] == list("2323")
    assert len(place([BIG], "device.select=cpu").workers) == 1


def test_trials_take_the_places_in_turn() -> None:
    trials = [place([BIG, DOWN, SMALL], "cluster.peers=1", slot=slot) for slot in range(4)]
    places = [workers(peers)[0][:2] for peers in trials]
    assert places == [("big", "2"), ("small", None), ("big", "3"), ("big", "2")]


@pytest.mark.parametrize("driver", [None, "192.168.0.1"])
def test_shards_stay_with_the_driver_unless_all_hosts_reach_one_address(driver: str | None) -> None:
    peers = place([BIG, replace(SMALL, driver=driver)])
    assert peers.job.hosts.driver is None
    assert [peers.job.hosts.placement[name].name for name in peers.shards] == ["localhost"]
    assert list(peers.plan_host(replace(SMALL, name="late")).job.commands) == ["late-worker-3"]


def place_hosted(others: list[SurveyedHost], *sets: str, script: bool) -> Peers:
    plan = partial(plan_peers, run="run", directory=Path(), script=["a.py"] * script)
    daemons = Daemons([replace(SMALL, address="10.0.0.2"), *others], "10.0.0.2", mock.AsyncMock())
    settings = load_script_config(sets, {"launch.on": "ssh"})
    return HostPlanner(settings, plan, daemons, script=script).place()


@pytest.mark.parametrize(("script", "shard"), [(False, "small-peer-0"), (True, "small-shard-0")])
def test_the_users_machine_gets_only_workers(script: bool, shard: str) -> None:
    laptop = SurveyedHost("localhost", True, 2)
    peers = place_hosted([laptop], script=script)
    assert (peers.shards, peers.min_shards, peers.min_workers) == ({shard}, 1, 2)
    assert not peers.plan_host(laptop).shards


def test_a_late_host_gets_workers_for_its_gpus_within_the_users_number() -> None:
    late = replace(BIG, name="down", address="10.0.0.3")
    added = place_hosted([DOWN], script=True).plan_host(late)
    assert workers(added) == [("down", "2", "8"), ("down", "3", "8")]
    assert list(added.job.commands) == ["down-shard-2", "down-worker-2", "down-worker-3"]
    limited = place_hosted([DOWN], "cluster.peers=2", script=True)
    assert len(limited.plan_host(late).workers) == 1
    assert len(limited.plan_host(replace(late, name="ssh://me@new:22")).workers) == 2


@pytest.mark.parametrize("script", [False, True])
def test_the_user_chooses_a_hosts_gpus(script: bool) -> None:
    peers = place([BIG, DOWN], 'launch.ssh.gpus=["big=3", "down=1"]', script=script)
    assert workers(peers)[0] == ("big", "3", "16")
    late = replace(BIG, name="down", gpus=("0", "1"))
    assert workers(peers.plan_host(late)) == [("down", "1", "16")]
    for placed, order in ((peers, "PCI_BUS_ID"), (place([BIG], script=script), None)):
        variables = [placed.job.commands[name].environment for name in placed.workers]
        assert {one.get("CUDA_DEVICE_ORDER") for one in variables} == {order}
    with pytest.raises(UserError, match="big has no GPU 0"):
        place([BIG], 'launch.ssh.gpus=["big=0"]', script=script)


def test_a_sole_gpu_is_selected_if_it_is_not_the_first(monkeypatch: pytest.MonkeyPatch) -> None:
    assert workers(place([replace(BIG, gpus=("1",))], script=True)) == [("big", "1", "16")]
    monkeypatch.setattr("nodes.run.driver.peers.find_gpus", lambda: ("HIP_VISIBLE_DEVICES", ["1"]))
    local = plan_peers(load_script_config(["cluster.peers=1"], {}), "run", Path(), script=["a.py"])
    assert local.job.commands["worker-0"].environment["HIP_VISIBLE_DEVICES"] == "1"


def test_resume_command_names_the_hosts() -> None:
    hosts = "a,me@10.0.0.7,ssh://me@b:2222,fe80::1"
    settings = load_script_config([], {"launch.on": "ssh", "launch.ssh.hosts": hosts})
    assert resume_options(settings) == ("--on", "ssh", "--hosts", hosts)
    two = load_script_config(["cluster.peers=2"], {"launch.on": "ssh", "launch.ssh.hosts": hosts})
    assert resume_options(two)[-2:] == ("--peers", "2")


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--on ssh", "needs --hosts"),
        ("--on ssh --hosts a --set cluster.advertise=b:7001", "takes no port"),
        ("--host-gpus a=0", "needs --on ssh"),
        ("--on ssh --hosts a --host-gpus 0,1", "gpu-box=0,2"),
        ("--on ssh --hosts a --host-gpus b=0", "b is not among"),
        ("--hosts a", "needs --on ssh"),
        ("--on ssh --hosts=-oProxyCommand=id", "not a host"),
        ("--on ssh --hosts=me@-v", "not a host"),
        ("--on ssh --hosts=a,$(id)", "not a host"),
        ("--on ssh --hosts=a:2222", "ssh://a:2222"),
    ],
)
def test_invalid_hosts_are_refused(options: str, cause: str, tmp_path: Path) -> None:
    done = run_in_process("paramserver", "train", "iris", *options.split(), cwd=tmp_path)
    assert done.returncode == 2
    assert cause in done.stderr
