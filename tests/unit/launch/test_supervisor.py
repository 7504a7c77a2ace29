"""Which children are started again, when, and what a person reads of it."""

import errno
import os
import signal
import subprocess
from pathlib import Path

import pytest

from paramserver.launch.children import Child, Children, Command
from paramserver.launch.supervisor import MAX_CRASHES, MIN_UPTIME, Supervisor


class Process(subprocess.Popen[bytes]):
    """A process that has ended with ``code``, or runs if that is None."""

    def __init__(self, code: int | None) -> None:
        self.returncode = code

    def poll(self) -> int | None:
        return self.returncode


class FakeChildren(Children):
    """Children that are not there: each new one ends with the next of ``codes``."""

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
    said: list[str] = []
    return Supervisor(children, said.append), said


def test_a_child_that_was_killed_is_started_again_at_once() -> None:
    children = FakeChildren(-signal.SIGKILL, None)
    supervisor, said = make_supervisor(children)
    (dead,) = children.all
    supervisor.poll(100.0)
    supervisor.poll(101.0)
    (fresh,) = children.all
    assert (fresh.name, fresh.command, fresh.ended) == (dead.name, dead.command, False)
    assert (supervisor.replaced, supervisor.gone) == (1, {})
    assert said == ["peer-1 was killed by signal 9: starting it again"]


def test_a_child_that_dies_at_once_each_time_is_given_up() -> None:
    supervisor, said = make_supervisor(FakeChildren(*[1] * 99))
    for tenth in range(1000):
        supervisor.poll(100 + tenth / 10)
    assert said == [
        "peer-1 ended (1): starting it again",
        "peer-1 ended (1): starting it again in 1 s",
        "peer-1 ended (1): starting it again in 2 s",
        "peer-1 ended (1): starting it again in 3 s",
        "peer-1 ended (1), 5 times in a row: given up; see out/peer-1.log",
    ]
    assert supervisor.replaced == MAX_CRASHES - 1
    assert [*supervisor.gone] == ["peer-1"]


def test_a_child_that_lived_for_a_while_is_never_given_up() -> None:
    supervisor, said = make_supervisor(FakeChildren(*[-signal.SIGSEGV] * 99))
    for death in range(50):
        supervisor.poll(death * MIN_UPTIME)
    assert supervisor.replaced == 50
    assert {*said} == {"peer-1 was killed by signal 11: starting it again"}


@pytest.mark.parametrize("code", [0, -signal.SIGTERM])
def test_a_child_that_left_in_good_order_stays_away(code: int) -> None:
    supervisor, said = make_supervisor(FakeChildren(code, None))
    supervisor.poll(100.0)
    assert (supervisor.replaced, [*supervisor.gone], said) == (0, ["peer-1"], [])


def test_a_system_without_processes_to_spare_is_asked_again() -> None:
    children = FakeChildren(-signal.SIGKILL)
    supervisor, said = make_supervisor(children)
    supervisor.poll(100.0)
    assert said[1:] == [
        "peer-1 cannot be started (Resource temporarily unavailable): starting it again in 1 s"
    ]
    children.codes = [None]
    supervisor.poll(101.0)
    assert (supervisor.replaced, supervisor.gone) == (1, {})
