"""Training on a real Slurm cluster: from a login node, and inside an allocation."""

import json
import shlex
import stat
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from tests.harness.managers.contract import (
    COMMON,
    CSV,
    ENDLESS,
    START_TIMEOUT,
    LauncherContract,
    checksum,
    driver,
    has_trained,
    local_checksum,
    submit,
    wait_for_training,
)
from tests.harness.managers.sandbox import wait_for
from tests.harness.managers.slurm import Slurm, run_slurm
from tests.harness.process import SLOW_WORKERS, Hold, Running

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

WHOLE_CLUSTER = ("--nodes=2", "--ntasks=4", "--mem=2000M", "--gres=gpu:1", "--no-kill")
"""A task count that differs from the number of peers, and memory that the first step would take."""
DRAINED = "shutting down gracefully: SIGTERM"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Slurm]:
    with run_slurm() as running:
        yield running


@pytest.fixture
def slurm(cluster: Slurm) -> Slurm:
    cluster.reset()
    return cluster


def setting(key: str, value: object) -> str:
    return f"--set=launch.slurm.{key}={value if isinstance(value, str) else json.dumps(value)}"


def failure(slurm: Slurm, directory: Path, *options: str, code: int = 3) -> str:
    """Return the last line of a run that must fail."""
    with submit(slurm, directory, *ENDLESS, *options) as running:
        assert running.finish(START_TIMEOUT)[0] == code, running.stderr
    assert "Traceback" not in running.stderr
    assert not list(directory.rglob("paramserver-*"))
    return running.stderr.splitlines()[-1]


def variable(slurm: Slurm, name: str) -> dict[str, str | None]:
    """Return an environment variable of each peer."""
    return {peer: process.environ().get(name) for peer, process in slurm.sandbox.peers().items()}


def wait_for_replacement(slurm: Slurm, running: Running, name: str, old: psutil.Process) -> None:
    running.wait_until(lambda: slurm.sandbox.peers().get(name, old) != old, START_TIMEOUT)


def wait_for_second_peer(running: Running, directory: Path) -> None:
    def joined() -> bool:
        lines = (directory / "out/events.jsonl").read_text().split("\n")[:-1]
        return any('"joined"' in line and "peer-1" in line for line in lines)

    running.wait_until(joined, START_TIMEOUT)


class TestBatchJobs(LauncherContract):
    @pytest.fixture
    def manager(self, slurm: Slurm) -> Slurm:
        return slurm


@pytest.mark.long
class TestJobSteps(LauncherContract):
    @pytest.fixture
    def manager(self, slurm: Slurm) -> Slurm:
        return slurm.allocate(*WHOLE_CLUSTER)


def test_queue_is_shown_and_a_killed_driver_leaves_no_pending_job_or_secret(
    slurm: Slurm, tmp_path: Path
) -> None:
    slurm.submit("sleep infinity", *WHOLE_CLUSTER)
    with submit(slurm, tmp_path, *ENDLESS) as running:
        running.wait_until(lambda: "Resources" in running.stderr, START_TIMEOUT)
        assert "waiting for slurm to start 2 peers" in running.stderr
        (secret,) = tmp_path.rglob("bootstrap.json")
        assert stat.S_IMODE(secret.stat().st_mode) == 0o600
        assert sum("PENDING" in one for one in slurm.leftovers()) == 2
        driver(running).kill()
    assert not secret.parent.exists()


def test_jobs_get_their_settings_and_different_nodes_and_drain_on_scancel(
    slurm: Slurm, tmp_path: Path
) -> None:
    options = (
        *(setting("partition", "urgent"), setting("time", 90), setting("account", "lab")),
        *(setting("options", ["--comment=two words"]), setting("setup", ["export MARK='a b'"])),
        "--memory=300M",
    )
    with submit(slurm, tmp_path, *ENDLESS, *options) as running:
        wait_for_training(running)
        jobs = slurm.call("squeue", "--noheader", "--format=%P|%l|%a|%k|%m|%C").splitlines()
        assert jobs == ["urgent|1:30:00|lab|two words|300M|1"] * 2
        assert variable(slurm, "MARK") == {"peer-0": "a b", "peer-1": "a b"}
        assert variable(slurm, "SLURMD_NODENAME") == {"peer-0": "n1", "peer-1": "n2"}
        old = slurm.sandbox.peers()["peer-1"]
        slurm.call("scancel", old.environ()["SLURM_JOB_ID"])
        wait_for_replacement(slurm, running, "peer-1", old)
        assert "cancelled): restarting it" in running.stderr
    assert DRAINED in (tmp_path / "out/peer-1.log").read_text()


@pytest.mark.long  # tests/system/process/test_auto_resume.py repeats a command line after SIGTERM
def test_requeued_job_resumes_with_the_same_command_line(slurm: Slurm, tmp_path: Path) -> None:
    hold = Hold(tmp_path, gradients=100)
    log = tmp_path / "log"
    env = [f"{name}={value}" for name, value in (SLOW_WORKERS | hold.env).items()]
    words = ["env", *env, sys.executable, "-m", "paramserver", "train", *CSV, *COMMON, "--peers=1"]
    script = f"exec {shlex.join([*words, '--output=out', '--resume=auto'])}"
    options = (f"--chdir={tmp_path}", "--output=log", "--open-mode=append", "--requeue")
    job = slurm.submit(script, *options)
    wait_for(lambda: log.exists() and has_trained(log.read_text()), log.read_text, START_TIMEOUT)
    slurm.call("scontrol", "requeue", job)
    wait_for(lambda: "stopping gracefully" in log.read_text(), log.read_text, START_TIMEOUT)
    hold.release()
    wait_for(lambda: slurm.state(job) == "PENDING", lambda: slurm.state(job), START_TIMEOUT)
    # Slurm would wait two minutes. It refuses a job in the second in which it revoked its credential.
    revoked = time.time()
    wait_for(lambda: time.time() > revoked + 1, lambda: job, START_TIMEOUT)
    slurm.call("scontrol", "update", f"JobId={job}", "StartTime=now")
    wait_for(lambda: slurm.state(job) in ("COMPLETED", "FAILED"), log.read_text, START_TIMEOUT)
    assert slurm.state(job) == "COMPLETED", log.read_text()
    assert log.read_text().count("starting a new run") == 1
    assert log.read_text().count("resuming from") == 1
    assert checksum(tmp_path / "out") == local_checksum(CSV)


def test_batch_script_trains_on_both_nodes_of_its_allocation(slurm: Slurm, tmp_path: Path) -> None:
    setup = setting("setup", ["cat", "touch $SLURMD_NODENAME"])  # cat must not eat the secret
    words = [sys.executable, "-m", "paramserver", "train", *CSV, *COMMON, *slurm.options, setup]
    script = f"--wrap=exec {shlex.join([*words, '--output=out'])}"
    options = (f"--chdir={tmp_path}", "--output=log", *WHOLE_CLUSTER)
    job = slurm.call("sbatch", "--parsable", *options, script)
    wait_for(lambda: slurm.state(job) in ("COMPLETED", "FAILED"), lambda: job, START_TIMEOUT)
    assert slurm.state(job) == "COMPLETED", (tmp_path / "log").read_text()
    assert checksum(tmp_path / "out") == local_checksum(CSV)
    assert {path.name for path in tmp_path.glob("n?")} == {"n1", "n2"}
    assert not list(tmp_path.rglob("paramserver-*"))


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--peers=5", "partition main has room for 4 peers with 1 CPU each, and the run needs 5"),
        (setting("partition", "nowhere"), "invalid partition"),
        pytest.param("--cpus=3", "--cpus-per-task=3", marks=pytest.mark.long),
        pytest.param("--memory=1T", "--mem=1048576M", marks=pytest.mark.long),
        pytest.param(setting("time", 90), "PartitionTimeLimit", marks=pytest.mark.long),
        pytest.param(setting("options", ["--nonsense"]), "unrecognized", marks=pytest.mark.long),
        pytest.param(setting("setup", ["false"]), "setup failed at: false", marks=pytest.mark.long),
    ],
)
def test_impossible_request_is_one_line(
    slurm: Slurm, tmp_path: Path, option: str, message: str
) -> None:
    assert message in failure(slurm, tmp_path, option)


def test_unreachable_controller_is_one_line(slurm: Slurm, tmp_path: Path) -> None:
    text = Path(slurm.environment["SLURM_CONF"]).read_text()
    other = tmp_path / "slurm.conf"
    other.write_text(text.replace("MessageTimeout=60", "MessageTimeout=1\nSlurmctldPort=9"))
    elsewhere = replace(slurm, environment={"SLURM_CONF": str(other)})
    with Running(
        *("paramserver", "train", *ENDLESS, *COMMON, *slurm.options),
        cwd=tmp_path,
        prefix=slurm.sandbox.prefix,
        **elsewhere.environment,
    ) as running:
        assert running.finish()[0] == 3
    (line,) = running.stderr.splitlines()
    assert "cannot reach Slurm" in line


@pytest.mark.long
def test_another_version_on_a_node_is_one_line(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import paramserver; paramserver.__version__ = '0'")
    setup = setting("setup", [f"export PYTHONPATH={tmp_path}:$PYTHONPATH"])
    assert "install the same version" in failure(slurm, tmp_path, setup)


@pytest.mark.long
def test_directory_that_the_nodes_lack_is_one_line(slurm: Slurm, tmp_path: Path) -> None:
    (private := tmp_path / "private").mkdir()
    mount = f'mount -t tmpfs none {private} && exec "$@"'
    prefix = [*slurm.sandbox.prefix, "unshare", "--mount", "sh", "-c", mount, "sh"]
    options = (*ENDLESS, *COMMON, *slurm.options, setting("directory", str(private)))
    with Running(
        "paramserver", "train", *options, cwd=tmp_path, prefix=prefix, **slurm.environment
    ) as running:
        assert running.finish(START_TIMEOUT)[0] == 3, running.stderr
    assert "set launch.slurm.directory" in running.stderr.splitlines()[-1]


@pytest.mark.long
def test_range_grows_and_takes_a_node_of_the_other_half(slurm: Slurm, tmp_path: Path) -> None:
    slurm.submit("sleep infinity", "--nodelist=n2", "--exclusive")
    blocker = slurm.submit("sleep infinity", "--nodelist=n1")
    with submit(slurm, tmp_path, *ENDLESS, "--peers=1:2") as running:
        wait_for_training(running)
        assert list(slurm.sandbox.peers()) == ["peer-0"]
        slurm.call("scancel", blocker)
        wait_for_second_peer(running, tmp_path)


@pytest.mark.long
def test_preemption_and_the_time_limit_drain_a_peer(slurm: Slurm, tmp_path: Path) -> None:
    with submit(slurm, tmp_path, *ENDLESS, "--gpus=1") as running:
        wait_for_training(running)
        assert set(variable(slurm, "CUDA_VISIBLE_DEVICES").values()) == {"0"}
        peers = slurm.sandbox.peers()
        node = peers["peer-1"].environ()["SLURMD_NODENAME"]
        slurm.call("srun", "--partition=urgent", f"--nodelist={node}", "--exclusive", "true")
        wait_for_replacement(slurm, running, "peer-1", peers["peer-1"])
        assert "preempted): restarting it" in running.stderr

        def listening() -> bool:
            return any("listening on" in one.read_text() for one in tmp_path.rglob("peer-1.3.out"))

        running.wait_until(listening, START_TIMEOUT)
        job = peers["peer-0"].environ()["SLURM_JOB_ID"]
        slurm.call("scontrol", "update", f"JobId={job}", "EndTime=now+60")
        wait_for_replacement(slurm, running, "peer-0", peers["peer-0"])
        assert "time limit): restarting it" in running.stderr
    for name in peers:
        assert DRAINED in (tmp_path / f"out/{name}.log").read_text()


@pytest.mark.long
def test_restart_waits_for_a_replacement_that_is_queued(slurm: Slurm, tmp_path: Path) -> None:
    options = ("--cpus=2", "--set=cluster.recovery_timeout=25")
    with submit(slurm, tmp_path, *ENDLESS, *options) as running:
        wait_for_training(running)
        blocker = slurm.call("sbatch", "--parsable", "--exclusive", "--wrap=sleep infinity")
        for action in (psutil.Process.suspend, psutil.Process.kill):
            for peer in slurm.sandbox.peers().values():
                action(peer)
        running.wait_until(  # the second notice comes after more than the recovery timeout
            lambda: running.stderr.partition("(restart 1/")[2].count("waiting for slurm") > 1,
            START_TIMEOUT,
        )
        slurm.call("scancel", blocker)
        running.wait_until(
            lambda: has_trained(running.stderr.partition("(restart 1/")[2]), START_TIMEOUT
        )


@pytest.mark.long
def test_run_is_saved_when_all_jobs_end_together(slurm: Slurm, tmp_path: Path) -> None:
    with submit(slurm, tmp_path, *ENDLESS) as running:
        wait_for_training(running)
        slurm.call("scancel", "--me")
        _, result = running.finish(START_TIMEOUT)
    assert result["status"] == "stopped", running.stderr
    assert result["checkpoint"] is not None
    assert "--on slurm" in result["resume"]


@pytest.mark.long
def test_allocation_that_cannot_run_the_peers_is_one_line(slurm: Slurm, tmp_path: Path) -> None:
    inside = slurm.allocate("--nodes=1", "--ntasks=2")
    assert "has room for 2 peers" in failure(inside, tmp_path, "--peers=3")
    assert "has room for 0 peers" in failure(inside, tmp_path, "--gpus=1")
    train = [sys.executable, "-m", "paramserver", "train", "digits", *slurm.options]
    done = slurm.sandbox.run(["srun", *train], inside.environment, cwd=tmp_path)
    assert done.returncode == 2
    assert "srun started 2 copies of this command" in done.stderr
    slurm.reset()
    assert "is not running" in failure(inside, tmp_path)


@pytest.mark.long
def test_steps_wait_visibly_grow_and_leave_a_failed_node(slurm: Slurm, tmp_path: Path) -> None:
    inside = slurm.allocate(*WHOLE_CLUSTER)
    for node in ("n1", "n2"):
        step = ["srun", "-N1", "-n2", "-w", node, "--mem=0", "--gres=none", "sh", "-c"]
        script = f"touch {tmp_path}/{node}; while [ -e {tmp_path}/{node} ]; do sleep 0.2; done"
        slurm.sandbox.start([*step, script], tmp_path / "steps.log", inside.environment)
        wait_for((tmp_path / node).exists, (tmp_path / "steps.log").read_text, START_TIMEOUT)
    with submit(inside, tmp_path, *ENDLESS, "--set=launch.queue_timeout=900") as running:
        running.wait_until(lambda: "other job steps occupy" in running.stderr, START_TIMEOUT)
    (tmp_path / "n1").unlink()  # no srun of the killed driver was left waiting
    (tmp_path / "n2").unlink()
    (second := tmp_path / "second").mkdir()
    with submit(inside, second, *ENDLESS, "--peers=1:2") as running:
        wait_for_training(running)
        wait_for_second_peer(running, second)
        name = next(k for k, node in variable(slurm, "SLURMD_NODENAME").items() if node == "n2")
        old = slurm.sandbox.peers()[name]
        slurm.call("scontrol", "update", "NodeName=n2", "State=DOWN", "Reason=test")
        wait_for_replacement(slurm, running, name, old)


@pytest.mark.long
@pytest.mark.parametrize("launch", ["exec", "exec srun --nodes=1 --ntasks=1 --cpus-per-task=2"])
def test_signal_to_the_driver_saves_a_run_in_an_allocation(
    slurm: Slurm, tmp_path: Path, launch: str
) -> None:
    words = [sys.executable, "-m", "paramserver", "train", *ENDLESS, *COMMON, *slurm.options]
    (log := tmp_path / "log").touch()
    script = f"{launch} {shlex.join([*words, '--output=out'])}"
    job = slurm.submit(script, f"--chdir={tmp_path}", "--output=log", *WHOLE_CLUSTER)
    wait_for(lambda: has_trained(log.read_text()), log.read_text, START_TIMEOUT)
    if launch == "exec":
        slurm.call("scancel", "--signal=TERM", "--batch", job)  # as --signal=B:TERM@120 does
    else:  # the driver is in a step, as under `srun --pty bash`
        commands = slurm.sandbox.processes().items()
        next(process for process, own in commands if own[:4] == words[:4]).terminate()
    wait_for(lambda: slurm.state(job) in ("COMPLETED", "FAILED"), log.read_text, START_TIMEOUT)
    assert json.loads((tmp_path / "out/result.json").read_text())["status"] == "stopped"
    assert (tmp_path / "out/model.safetensors").exists()
