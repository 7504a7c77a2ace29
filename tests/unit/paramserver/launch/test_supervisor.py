"""Which peers the supervisor restarts, when, and what it reports."""

import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from paramserver.config.launch import LaunchConfig
from paramserver.errors import NotReady, TryAgain, UserError
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import LaunchJob, PeerCommand, PeerStatus
from paramserver.launch.supervisor import MAX_CRASHES, MIN_UPTIME, NOTICE_INTERVAL, Supervisor

RUNNING = PeerStatus("running")
QUEUED = PeerStatus("pending", "Resources")


def exited(code: int | None, host: str | None = None) -> PeerStatus:
    return PeerStatus("exited", exit_code=code, host=host)


class ScriptedLauncher:
    """Two peers whose statuses a test sets; a restarted one has the status ``restarted``."""

    poll_interval = 0.01

    def __init__(self, directory: Path, on: str = "local", min_peers: int = 2) -> None:
        self.statuses = dict.fromkeys(("peer-0", "peer-1"), RUNNING)
        self.restarted: PeerStatus | Exception = RUNNING
        self.outage: Exception | None = None
        self.output = ""
        self.stopped = False
        self.reports: list[str] = []
        commands = dict.fromkeys(self.statuses, PeerCommand("paramserver", ()))
        config = LaunchConfig.model_validate({"on": on, "queue_timeout": 100.0})
        job = LaunchJob("run", commands, min_peers, config, directory)
        bootstrap = BootstrapInfo(b"0", "host:1", remote=on != "local")
        self.supervisor = Supervisor(self, job, commands, bootstrap, self.reports.append, 60.0)

    def connect(self) -> str:
        return "host"

    def start(self, names: Sequence[str], bootstrap: BootstrapInfo) -> None:
        if isinstance(self.restarted, Exception):
            raise self.restarted
        self.statuses |= dict.fromkeys(names, self.restarted)

    def poll(self) -> Mapping[str, PeerStatus]:
        if self.outage is not None:
            raise self.outage
        return dict(self.statuses)

    def logs(self, name: str) -> str:
        return self.output

    def stop(self) -> None:
        self.stopped = True


def training(directory: Path, on: str = "local") -> tuple[ScriptedLauncher, Supervisor]:
    launcher = ScriptedLauncher(directory, on)
    launcher.supervisor.run_started = True
    return launcher, launcher.supervisor


def test_killed_peer_restarts_immediately(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path)
    launcher.statuses["peer-1"] = exited(-signal.SIGKILL)
    supervisor.poll(100.0)
    supervisor.poll(101.0)
    assert (supervisor.replaced, supervisor.gone, launcher.statuses["peer-1"]) == (1, {}, RUNNING)
    assert launcher.reports == ["peer-1 was killed by signal 9: restarting it"]


def test_crash_loop_backs_off_and_gives_up(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path)
    launcher.statuses["peer-1"] = launcher.restarted = exited(1)
    for tenth in range(1000):
        supervisor.poll(100 + tenth / 10)
    assert launcher.reports == [
        "peer-1 exited with code 1: restarting it",
        "peer-1 exited with code 1: restarting it in 1 s",
        "peer-1 exited with code 1: restarting it in 2 s",
        "peer-1 exited with code 1: restarting it in 3 s",
        f"peer-1 exited with code 1, 5 times in a row: giving up; see {tmp_path}/peer-1.log",
    ]
    assert supervisor.replaced == MAX_CRASHES - 1
    assert [*supervisor.gone] == ["peer-1"]


def test_crash_count_resets_after_min_uptime(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path)
    for death in range(50):
        supervisor.poll(death * (MIN_UPTIME + 1))
        launcher.statuses["peer-1"] = exited(-signal.SIGSEGV)
        supervisor.poll(death * (MIN_UPTIME + 1) + MIN_UPTIME)
    assert supervisor.replaced == 50
    assert {*launcher.reports} == {"peer-1 was killed by signal 11: restarting it"}


@pytest.mark.parametrize("code", [0, -signal.SIGTERM])
def test_graceful_exit_is_restarted_only_on_a_manager(code: int, tmp_path: Path) -> None:
    for on, expected in (("local", (0, ["peer-1"])), ("slurm", (1, []))):
        launcher, supervisor = training(tmp_path, on)
        launcher.statuses["peer-1"] = exited(code)
        supervisor.poll(100.0)
        assert (supervisor.replaced, [*supervisor.gone]) == expected
        assert not supervisor.is_running("peer-1")


def test_refused_restart_is_retried(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path)
    launcher.statuses["peer-1"] = exited(-signal.SIGKILL)
    launcher.restarted = NotReady("cannot start peer-1: Out of memory")
    supervisor.poll(100.0)
    assert launcher.reports[1:] == ["cannot start peer-1: Out of memory: restarting it in 1 s"]
    launcher.restarted = RUNNING
    supervisor.poll(101.0)
    assert (supervisor.replaced, supervisor.gone) == (1, {})


def test_run_fails_when_no_worker_is_left(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path)
    launcher.statuses = dict.fromkeys(launcher.statuses, exited(-signal.SIGTERM))
    with pytest.raises(TryAgain, match=r"^peer-1 was terminated \(SIGTERM\): see "):
        supervisor.poll(100.0)


@pytest.mark.parametrize(
    ("code", "output", "kind", "text"),
    [
        (2, "starting\nparamserver: bad option\nbye\n", UserError, "bad option"),
        (1, "python: No module named nodes\n", NotReady, "paramserver is not installed there"),
        (1, "Traceback:\n  …\nMemoryError: 3 GB\n\n", Exception, "MemoryError: 3 GB"),
    ],
)
def test_remote_error_before_the_start_fails_the_run(
    code: int, output: str, kind: type[Exception], text: str, tmp_path: Path
) -> None:
    launcher = ScriptedLauncher(tmp_path, "ray")
    launcher.statuses["peer-1"] = exited(code, "n2")
    launcher.output = output
    with pytest.raises(kind, match=f"^peer-1 on n2 exited with code {code}: {text}"):
        launcher.supervisor.poll(100.0)
    assert (tmp_path / "peer-1.log").read_text() == output


def test_node_lost_before_the_start_is_replaced(tmp_path: Path) -> None:
    launcher = ScriptedLauncher(tmp_path, "ray")
    launcher.statuses["peer-1"] = PeerStatus("exited", "its node died", host="n2")
    launcher.supervisor.poll(100.0)
    assert launcher.reports == ["peer-1 on n2 was lost (its node died): restarting it"]


def test_queue_is_shown_and_bounded(tmp_path: Path) -> None:
    launcher = ScriptedLauncher(tmp_path, "slurm")
    launcher.statuses["peer-1"] = QUEUED
    for second in range(int(NOTICE_INTERVAL) + 3):
        launcher.supervisor.poll(second)
        assert launcher.supervisor.check()
    assert launcher.reports == [
        f"waiting for slurm to start 1 peer (Resources); 1 running after {seconds} s"
        for seconds in (2, 32)
    ]
    with pytest.raises(NotReady, match=r"101 s \(launch.queue_timeout\) .* slurm"):
        launcher.supervisor.poll(101)


def test_queue_of_a_range_names_the_minimum(tmp_path: Path) -> None:
    launcher = ScriptedLauncher(tmp_path, "slurm", min_peers=1)
    launcher.statuses = dict.fromkeys(launcher.statuses, QUEUED)
    for second in (0, 2):
        launcher.supervisor.poll(second)
    (report,) = launcher.reports
    assert report.endswith("2 peers (Resources); 0 running after 2 s, and the run starts with 1")


def test_peers_beyond_the_minimum_may_stay_queued(tmp_path: Path) -> None:
    launcher = ScriptedLauncher(tmp_path, "slurm", min_peers=1)
    launcher.statuses["peer-1"] = QUEUED
    for second in (0, 1000):
        launcher.supervisor.poll(second)
    assert (launcher.supervisor.check(), launcher.reports) == (False, [])


def test_restarted_attempt_waits_in_the_queue_for_its_peers(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path, "slurm")
    launcher.statuses["peer-1"] = QUEUED
    for needed, waits in (((1, 1), False), ((2, 2), True)):
        supervisor.needed = needed
        supervisor.poll(0)
        assert supervisor.check() is waits


def test_replacement_gets_time_to_declare_the_slices_lost(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path, "slurm")
    supervisor.needed = 1, 1
    launcher.statuses["peer-1"] = exited(None)
    for second, waits in ((0, False), (1, True), (60, True), (62, False)):
        supervisor.poll(second)
        assert supervisor.check() is waits


def test_peer_that_keeps_failing_to_join_is_retried_but_not_awaited(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path, "slurm")
    for death in range(2 * MAX_CRASHES):
        supervisor.check()
        for second in (0, 1):
            supervisor.poll(100 * death + second)
        launcher.statuses["peer-1"] = exited(NotReady.exit_code)
        supervisor.poll(100 * death + 2 * MIN_UPTIME)
    assert (supervisor.absent, supervisor.check()) == ({"peer-1"}, False)
    assert len(launcher.reports) == MAX_CRASHES
    for second in (2000, 2001, 2100):
        supervisor.poll(second)
    assert supervisor.is_running("peer-1")
    assert not supervisor.gone


def test_extra_worker_does_not_stand_in_for_a_queued_shard(tmp_path: Path) -> None:
    launcher = ScriptedLauncher(tmp_path, "slurm")
    launcher.statuses |= {"shard-0": RUNNING, "shard-1": QUEUED}
    commands = dict.fromkeys(launcher.statuses, PeerCommand("paramserver", ()))
    job = LaunchJob("run", commands, 3, LaunchConfig(on="slurm"), tmp_path)
    supervisor = Supervisor(launcher, job, ("peer-0", "peer-1"), BootstrapInfo(b"0", "host:1"))
    supervisor.poll(0)
    assert supervisor.waits_for == "slurm to start 1 peer (Resources)"


def test_startup_progress_is_shown_once_and_extends_the_wait(tmp_path: Path) -> None:
    launcher = ScriptedLauncher(tmp_path)
    del launcher.statuses["peer-1"]
    launcher.output = "first start: building kernels\nfirst start: an incomplete li"
    for waits in (True, False):
        launcher.supervisor.poll(0)
        assert launcher.supervisor.check() is waits
    assert launcher.reports == ["peer-0: building kernels"]


def test_run_survives_an_outage_of_the_manager(tmp_path: Path) -> None:
    launcher, supervisor = training(tmp_path, "slurm")
    launcher.outage = NotReady("squeue timed out")
    for second in (0, 1000):
        supervisor.poll(second)
    assert launcher.reports == ["squeue timed out; peers cannot be restarted until it responds"]


def test_manager_that_never_responds_fails_the_start(tmp_path: Path) -> None:
    launcher = ScriptedLauncher(tmp_path, "slurm")
    launcher.statuses["peer-1"] = QUEUED
    launcher.supervisor.poll(0)
    launcher.outage = NotReady("squeue timed out")
    with pytest.raises(NotReady, match="launch.queue_timeout"):
        launcher.supervisor.poll(101)


async def test_peers_are_stopped_if_the_manager_refuses_the_job(tmp_path: Path) -> None:
    launcher = ScriptedLauncher(tmp_path, "slurm")
    launcher.restarted = NotReady("invalid account")
    with pytest.raises(NotReady, match="invalid account"):
        async with launcher.supervisor.running():
            pass
    assert launcher.stopped


def test_blocked_peer_fails_the_run_only_if_it_is_needed_to_start(tmp_path: Path) -> None:
    blocked = PeerStatus("pending", "no such image", blocked=True)
    launcher = ScriptedLauncher(tmp_path, "kubernetes", min_peers=1)
    launcher.statuses = {"peer-0": QUEUED, "peer-1": blocked}
    launcher.supervisor.poll(100.0)
    launcher.statuses["peer-0"] = blocked
    with pytest.raises(NotReady, match="kubernetes .* no such image"):
        launcher.supervisor.poll(101.0)
    launcher.supervisor.run_started = True
    launcher.supervisor.poll(102.0)
