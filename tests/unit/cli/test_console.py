"""What both commands share: signals before, in and after the event loop."""

import asyncio
import io
import logging
import os
import signal
import sys
import threading

import pytest

from paramserver.base.loop import run_loop
from paramserver.cli.console import run_app, start_logging
from paramserver.cli.signals import TERMINATION_SIGNALS, Interrupted, Signals, interruptible
from paramserver.errors import NotReady


def test_the_loop_gives_signals_back() -> None:
    before = [signal.getsignal(number) for number in TERMINATION_SIGNALS]

    async def install() -> None:
        Signals(lambda _: None).install()
        assert signal.getsignal(signal.SIGTERM) not in before

    run_loop(install())
    assert [signal.getsignal(number) for number in TERMINATION_SIGNALS] == before


def test_a_signal_before_the_loop_undoes_what_was_begun() -> None:
    undone = []

    def begin() -> None:
        try:
            os.kill(os.getpid(), signal.SIGTERM)
        finally:
            undone.append(signal.getsignal(signal.SIGTERM))

    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    with pytest.raises(Interrupted) as caught, interruptible():
        begin()
    assert caught.value.number is signal.SIGTERM
    assert undone == [signal.SIG_DFL], "the second one is not waited for"


def test_what_is_ignored_stays_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with interruptible():
            os.kill(os.getpid(), signal.SIGHUP)

        async def install() -> None:
            Signals(lambda name: pytest.fail(name)).install()
            os.kill(os.getpid(), signal.SIGHUP)
            await asyncio.sleep(0)

        run_loop(install())
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.parametrize(
    ("encoding", "printed"),
    [
        ("ascii", rb"model: runs/\xfcn\xef \u732b" + b" \xff\n"),
        ("latin-1", "model: runs/ünï ".encode("latin-1") + rb"\u732b" + b" \xff\n"),
        ("utf-8", "model: runs/ünï 猫 ".encode() + b"\xff\n"),
    ],
)
def test_any_text_is_printed_in_any_encoding(
    monkeypatch: pytest.MonkeyPatch, encoding: str, printed: bytes
) -> None:
    stream = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(stream, encoding))

    def app(**_: object) -> None:
        print("model: runs/ünï 猫", os.fsdecode(b"\xff"), flush=True)

    with pytest.raises(SystemExit) as ended:
        run_app(app, "node")
    assert (ended.value.code, stream.getvalue()) == (0, printed)


class SlowForTheLog(io.StringIO):
    """A terminal that takes its time for each line of the log."""

    def write(self, text: str) -> int:
        if threading.current_thread() is not threading.main_thread():
            threading.Event().wait(0.05)
        return super().write(text)


def test_what_was_logged_comes_before_the_last_line(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = SlowForTheLog()
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    loggers = [logging.getLogger(name) for name in ("paramserver_kernels", "nodes", "paramserver")]
    levels = [one.level for one in loggers]

    def app(**_: object) -> None:
        start_logging(False)
        loggers[-1].info("a peer is gone")
        raise NotReady("so it ends")

    try:
        with pytest.raises(SystemExit):
            run_app(app, "node")
    finally:
        for one, level in zip(loggers, levels, strict=True):
            one.setLevel(level)
    first, last = terminal.getvalue().splitlines()
    assert first.endswith(" a peer is gone")
    assert last == "node: so it ends"
