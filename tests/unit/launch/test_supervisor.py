"""Which children the supervisor restarts, when, and what it reports."""

import errno
import os
import signal
import subprocess
from pathlib import Path

import pytest

from paramserver.launch.children import Child, Children, Command
from paramserver.launch.supervisor import MAX_CRASHES, MIN_UPTIME, Supervisor


class Process(subprocess.Popen[bytes]):
    """A fake process that exited with ``code``, or is running if ``code`` is None."""

    def __init__(self, code: int | None) -> None:
        self.returncode = code

    def poll(self) -> int | None:
        return self.returncode


class FakeChildren(Children):
    """Launches fake processes, each with the next exit code in ``codes``."""

    def __init__(self, *codes: int | None) -> None:
        super().__init__(Path("out"))
        self.codes = list(codes)

    def _launch(self, name: str, command: Command) -> Child:
        if not self.codes:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        process = Process(self.codes.pop(0))
        return Child(name, command, process, -1, Path("out") / f"{name}.log", 0)


def make_supervisor(children: FakeChildren) -> tuple[Supervisor, list[str]]:
    children.start("peer-1", "nodes", ["start"], {})
    reports: list[str] = []
    return Supervisor(children, reports.append), reports


def test_killed_child_restarts_immediately() -> None:
    children = FakeChildren(-signal.SIGKILL, None)
    supervisor, reports = make_supervisor(children)
    (dead,) = children.all
    supervisor.poll(100.0)
    supervisor.poll(101.0)
    (fresh,) = children.all
    assert (fresh.name, fresh.command, fresh.ended) == (dead.name, dead.command, False)
    assert (supervisor.replaced, supervisor.gone) == (1, {})
    assert reports == ["peer-1 was killed by signal 9: restarting it"]


def test_crash_loop_backs_off_and_gives_up() -> None:
    supervisor, reports = make_supervisor(FakeChildren(*[1] * 99))
    for tenth in range(1000):
        supervisor.poll(100 + tenth / 10)
    assert reports == [
        "peer-1 exited with code 1: restarting it",
        "peer-1 exited with code 1: restarting it in 1 s",
        "peer-1 exited with code 1: restarting it in 2 s",
        "peer-1 exited with code 1: restarting it in 3 s",
        "peer-1 exited with code 1, 5 times in a row: giving up; see out/peer-1.log",
    ]
    assert supervisor.replaced == MAX_CRASHES - 1
    assert [*supervisor.gone] == ["peer-1"]


def test_crash_count_resets_after_min_uptime() -> None:
    supervisor, reports = make_supervisor(FakeChildren(*[-signal.SIGSEGV] * 99))
    for death in range(50):
        supervisor.poll(death * MIN_UPTIME)
    assert supervisor.replaced == 50
    assert {*reports} == {"peer-1 was killed by signal 11: restarting it"}


@pytest.mark.parametrize("code", [0, -signal.SIGTERM])
def test_graceful_exit_is_not_restarted(code: int) -> None:
    supervisor, reports = make_supervisor(FakeChildren(code, None))
    supervisor.poll(100.0)
    assert (supervisor.replaced, [*supervisor.gone], reports) == (0, ["peer-1"], [])


def test_failed_spawn_is_retried() -> None:
    children = FakeChildren(-signal.SIGKILL)
    supervisor, reports = make_supervisor(children)
    supervisor.poll(100.0)
    assert reports[1:] == [
        "peer-1 cannot be started (Resource temporarily unavailable): restarting it in 1 s"
    ]
    children.codes = [None]
    supervisor.poll(101.0)
    assert (supervisor.replaced, supervisor.gone) == (1, {})
