"""What the Slurm launcher makes of Slurm's output, in forms that the test cluster lacks."""

from pathlib import Path
from unittest import mock

import pytest

from paramserver.config.launch import LaunchConfig
from paramserver.config.loading import load
from paramserver.errors import ConfigurationError, NotReady
from paramserver.launch.launcher import LaunchJob, PeerCommand, PeerStatus
from paramserver.launch.managers.slurm import jobs
from paramserver.launch.managers.slurm.commands import call, environment
from paramserver.launch.managers.slurm.jobs import BatchJobs, parse_queue, query_interval
from paramserver.launch.managers.slurm.nodes import SlurmNode, check_capacity, count_gpus
from paramserver.launch.managers.slurm.steps import parse_allocation


def test_queue_is_parsed() -> None:
    lines = [
        "CLUSTER: north",
        "1|PENDING|0|n/a|main|ReqNodeNotAvail, UnavailableNodes:n[1-2]",
        "2|PENDING|0|n/a|main|None",
        "3|COMPLETING|0|n1|main|None",
        "4|FAILED|768|n1|main|NonZeroExitCode",
        "5|FAILED|9|n2|main|JobLaunchFailure",
        "6|OUT_OF_MEMORY|253|n2|main|OutOfMemory",
        "7|SUSPENDED|0|n2|main|None",
    ]
    assert list(parse_queue("\n".join(lines)).values()) == [
        PeerStatus("pending", "ReqNodeNotAvail, UnavailableNodes:n[1-2]"),
        PeerStatus("pending"),
        PeerStatus("running", host="n1"),
        PeerStatus("exited", exit_code=3, host="n1"),
        PeerStatus("exited", exit_code=-9, host="n2"),
        PeerStatus("exited", "Slurm job 6: out of memory", host="n2"),
        PeerStatus("pending", "suspended"),
    ]


@pytest.mark.parametrize(("partitions", "state"), [("short", "exited"), ("short,long", "pending")])
def test_a_partitions_limit_cancels_only_a_job_that_has_no_other_partition(
    partitions: str, state: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replies = {"sbatch": "7", "squeue": f"7|PENDING|0|n/a|{partitions}|PartitionTimeLimit"}
    commands = []

    def slurm(words: list[str], *_: object) -> tuple[str, str]:
        commands.append(words[0])
        return replies.get(words[0], ""), ""

    monkeypatch.setattr(jobs, "call", slurm)
    monkeypatch.setattr(jobs, "MIN_QUERY_INTERVAL", 0)
    job = LaunchJob("run", {"peer-0": PeerCommand("paramserver", ())}, 1, LaunchConfig(), tmp_path)
    batch = BatchJobs(job, "run", tmp_path)
    batch.start("peer-0", mock.Mock(), tmp_path / "output", mock.Mock())
    status = batch.poll()["peer-0"]
    assert (status.state, "scancel" in commands) == (state, state == "exited")
    assert status.detail.startswith("PartitionTimeLimit")


def test_queries_slow_down_while_nothing_changes() -> None:
    assert [query_interval(seconds) for seconds in (0, 20, 3600)] == [1, 5, 30]


def test_allocation_and_gpus_are_parsed() -> None:
    details = """NumNodes=3 NumCPUs=14
     Nodes=gpu[01-02] CPU_IDs=0-3,8,10 Mem=16384 GRES=gpu:a100:2(IDX:0,3),nic:1(IDX:0)
     Nodes=cpu7 CPU_IDs=4-5 Mem=0 GRES="""
    assert parse_allocation(details) == [("gpu[01-02]", 6, 16384, 2), ("cpu7", 2, 0, 0)]
    assert [count_gpus(one) for one in ("(null)", "gpu", "gpu:v100:2(S:0,1),gpu:t4:1")] == [0, 1, 3]


@pytest.mark.parametrize(
    ("config", "cpus", "room"),
    [(LaunchConfig(), 3, 3), (LaunchConfig(memory="3G"), 1, 6), (LaunchConfig(gpus=1), 1, 2)],
)
def test_capacity_counts_whole_peers_per_node(config: LaunchConfig, cpus: int, room: int) -> None:
    # The memory of b is not managed.
    nodes = [SlurmNode("a", "a", 8, 8192, 2), SlurmNode("b", "b", 4, 1, 0)]
    commands = {
        f"peer-{index}": PeerCommand("paramserver", (), gpus=config.gpus) for index in range(9)
    }
    check_capacity(LaunchJob("run", commands, room, config, Path(), cpus=cpus), nodes, "it")
    with pytest.raises(NotReady, match=f"^it has room for {room} peers with "):
        check_capacity(LaunchJob("run", commands, room + 1, config, Path(), cpus=cpus), nodes, "it")


def test_enclosing_job_is_hidden_from_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SLURM_NTASKS", "SLURM_MEM_PER_NODE", "SLURM_CONF", "SBATCH_ACCOUNT"):
        monkeypatch.setenv(name, "1")
    assert environment().keys() >= {"SLURM_CONF", "SBATCH_ACCOUNT"}
    assert not environment().keys() & {"SLURM_NTASKS", "SLURM_MEM_PER_NODE"}


def test_missing_slurm_says_where_to_run(tmp_path: Path) -> None:
    with pytest.raises(NotReady, match="login node"):
        call([str(tmp_path / "sbatch")])


@pytest.mark.parametrize("option", ["-p", "--nodes=2", "--wrap=true"])
def test_options_cannot_change_the_shape_of_a_job(option: str) -> None:
    with pytest.raises(ConfigurationError, match=r"slurm\.options"):
        load(LaunchConfig, document={"slurm": {"options": [option]}}, environ={})
