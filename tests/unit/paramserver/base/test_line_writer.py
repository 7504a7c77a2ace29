"""Lines are written in order, and a stalled stream never blocks the caller."""

from __future__ import annotations

import sys
import threading
from types import FrameType
from typing import Any

from paramserver.base.line_writer import CLOSE_TIMEOUT, MAX_LINES, LineWriter, nonblocking_echo
from paramserver.base.wording import echo, redirect_echo


def test_lines_are_written_in_order_through_the_outer_sink() -> None:
    lines: list[str] = []
    with redirect_echo(lines.append), nonblocking_echo():
        for number in range(100):
            echo(str(number))
    assert lines == [str(number) for number in range(100)]


def test_stalled_stream_does_not_block() -> None:
    moves = threading.Event()
    written: list[str] = []

    def write(line: str) -> None:
        moves.wait()
        written.append(line)

    writer = LineWriter(write)
    for number in range(2 * MAX_LINES):
        writer(str(number))
    assert written == [], "every call returned while the stream was stalled"
    moves.set()
    writer.close()
    assert MAX_LINES <= len(written) <= MAX_LINES + 1, "excess lines were dropped"
    assert written == sorted(written, key=int)


def test_an_error_of_the_stream_is_ignored() -> None:
    written: list[str] = []

    def write(line: str) -> None:
        if line == "bad":
            raise BrokenPipeError
        written.append(line)

    writer = LineWriter(write)
    for line in ("a", "bad", "b"):
        writer(line)
    writer.close()
    assert written == ["a", "b"]


def test_writer_is_reentrant() -> None:
    """Finalizers and signal handlers run between any two lines of Python."""
    written: list[str] = []
    writer = LineWriter(written.append)

    def interrupted() -> None:
        def trace(frame: FrameType, event: str, argument: Any) -> Any:
            sys.settrace(None)
            writer("from a finalizer")
            sys.settrace(trace)
            return trace

        sys.settrace(trace)
        writer("a")
        sys.settrace(None)

    thread = threading.Thread(target=interrupted, daemon=True)
    thread.start()
    thread.join(CLOSE_TIMEOUT)
    assert not thread.is_alive()
    writer.close()
    assert set(written) == {"a", "from a finalizer"}
