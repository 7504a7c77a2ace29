"""Which children are started again, when, and what a person reads of it."""

import errno
import os
import signal
import subprocess
from pathlib import Path

import pytest

from paramserver.launch.children import Child, Children, Command
from paramserver.launch.replacement import MAX_DEATHS, SHORT_LIFE, Replacer


class Process(subprocess.Popen[bytes]):
    """A process that has ended with ``code``, or runs if that is None."""

    def __init__(self, code: int | None) -> None:
        self.returncode = code

    def poll(self) -> int | None:
        return self.returncode


class Played(Children):
    """Children that are not there: each new one ends with the next of ``codes``."""

    def __init__(self, *codes: int | None) -> None:
        super().__init__(Path("out"))
        self.codes = list(codes)

    def _launch(self, name: str, command: Command) -> Child:
        if not self.codes:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        process = Process(self.codes.pop(0))
        return Child(name, command, process, -1, Path("out") / f"{name}.log", 0)


def replacer_of(children: Played) -> tuple[Replacer, list[str]]:
    children.start("peer-1", "nodes", ["start"], {})
    said: list[str] = []
    return Replacer(children, said.append), said


def test_a_child_that_was_killed_is_started_again_at_once() -> None:
    children = Played(-signal.SIGKILL, None)
    replacer, said = replacer_of(children)
    (dead,) = children.all
    replacer.look(100.0)
    replacer.look(101.0)
    (fresh,) = children.all
    assert (fresh.name, fresh.command, fresh.ended) == (dead.name, dead.command, False)
    assert (replacer.replaced, replacer.gone) == (1, {})
    assert said == ["peer-1 was killed by signal 9: starting it again"]


def test_a_child_that_dies_at_once_each_time_is_given_up() -> None:
    replacer, said = replacer_of(Played(*[1] * 99))
    for tenth in range(1000):
        replacer.look(100 + tenth / 10)
    assert said == [
        "peer-1 ended (1): starting it again",
        "peer-1 ended (1): starting it again in 1 s",
        "peer-1 ended (1): starting it again in 2 s",
        "peer-1 ended (1): starting it again in 3 s",
        "peer-1 ended (1), 5 times in a row: given up; see out/peer-1.log",
    ]
    assert replacer.replaced == MAX_DEATHS - 1
    assert [*replacer.gone] == ["peer-1"]


def test_a_child_that_lived_for_a_while_is_never_given_up() -> None:
    replacer, said = replacer_of(Played(*[-signal.SIGSEGV] * 99))
    for death in range(50):
        replacer.look(death * SHORT_LIFE)
    assert replacer.replaced == 50
    assert {*said} == {"peer-1 was killed by signal 11: starting it again"}


@pytest.mark.parametrize("code", [0, -signal.SIGTERM])
def test_a_child_that_left_in_good_order_stays_away(code: int) -> None:
    replacer, said = replacer_of(Played(code, None))
    replacer.look(100.0)
    assert (replacer.replaced, [*replacer.gone], said) == (0, ["peer-1"], [])


def test_a_system_without_processes_to_spare_is_asked_again() -> None:
    children = Played(-signal.SIGKILL)
    replacer, said = replacer_of(children)
    replacer.look(100.0)
    assert said[1:] == [
        "peer-1 cannot be started (Resource temporarily unavailable): starting it again in 1 s"
    ]
    children.codes = [None]
    replacer.look(101.0)
    assert (replacer.replaced, replacer.gone) == (1, {})
