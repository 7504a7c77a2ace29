"""Counters around a resumed loop are advanced, and main-only code leaves the generators alone."""

from __future__ import annotations

import itertools
import random
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from nodes.frameworks.state import NUMPY, Generators, advance_counters, isolate_branch
from paramserver.errors import UserError


def resumed() -> Iterator[int]:
    """Return an iterator over range(5) that continues at 3. Like the run's, it is library code."""
    names: dict[str, Any] = {"advance": advance_counters}
    source = "def steps():\n advance(box[0], 3)\n yield from (3, 4)\nbox = [steps()]"
    exec(compile(source, "/site-packages/run.py", "exec"), names)
    iterator: Iterator[int] = names["box"][0]
    return iterator


def progress_bar(items: Iterator[int]) -> Any:
    source = "(item for item in items)"
    return eval(compile(source, "/site-packages/bar.py", "eval"), {"items": items})


@pytest.mark.parametrize(
    ("wrap", "expected"),
    [
        (enumerate, [(3, 3), (4, 4)]),
        (lambda steps: enumerate(progress_bar(steps), 1), [(4, 3), (5, 4)]),
        (lambda steps: progress_bar(enumerate(map(str, steps))), [(3, "3"), (4, "4")]),
        (lambda steps: zip(steps, range(4), strict=False), [(3, 3)]),
    ],
)
def test_counters_continue_where_the_loop_does(wrap: Callable[[Any], Any], expected: Any) -> None:
    assert list(wrap(resumed())) == expected


@pytest.mark.parametrize(
    ("wrap", "name"),
    [
        (lambda steps: itertools.islice(steps, 4), "islice"),
        (lambda steps: zip(steps, "abcde", strict=False), "zip"),
        (lambda steps: zip(range(5), steps, strict=False), "zip"),
        (lambda steps: enumerate(step for step in steps if step % 2), "enumerate"),
    ],
)
def test_other_wrappers_are_refused(wrap: Callable[[Any], Any], name: str) -> None:
    with pytest.raises(UserError, match=rf"cannot move the {name}\(\)"):
        list(wrap(resumed()))


class Flag:
    def __init__(self, value: bool) -> None:
        self.value = value

    def __bool__(self) -> bool:
        if self.value:
            isolate_branch(sys._getframe(1), Generators(NUMPY), {})
        return self.value


def guarded(is_main: Flag) -> None:
    for step in range(4):
        random.random()
        if is_main and step % 2:
            random.random()
            if is_main:
                random.random()


def with_shared_else(is_main: Flag) -> None:
    if is_main and not is_main.value:
        pass
    else:
        random.random()


def returning(is_main: Flag) -> None:
    random.random()
    if not is_main:
        return
    random.random()


def continuing(is_main: Flag) -> None:
    for step in range(4):
        random.random()
        if step % 2 or not is_main:
            continue
        random.random()


def raising(is_main: Flag) -> None:
    try:
        if is_main:
            raise KeyError(random.random())
    except KeyError:
        pass
    random.random()


@pytest.mark.parametrize("code", [guarded, with_shared_else, returning, continuing, raising])
def test_the_main_worker_draws_the_same_shared_numbers(code: Callable[[Flag], None]) -> None:
    drawn = []
    for is_main in (False, True):
        with Generators(NUMPY).seeded(0):
            code(Flag(is_main))
            drawn.append(random.random())
    assert drawn[0] == drawn[1]
    assert sys.gettrace() is None


def test_a_debugger_keeps_its_trace_function() -> None:
    sys.settrace(debugger := lambda *_: None)
    try:
        guarded(Flag(True))
        assert sys.gettrace() is debugger
    finally:
        sys.settrace(None)
