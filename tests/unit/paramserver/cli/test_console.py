"""Console support: signals around the event loop, output encoding and log flushing."""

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


def test_signal_handlers_are_restored_after_the_loop() -> None:
    before = [signal.getsignal(number) for number in TERMINATION_SIGNALS]

    async def install() -> None:
        Signals(lambda _: None).install()
        assert signal.getsignal(signal.SIGTERM) not in before

    run_loop(install())
    assert [signal.getsignal(number) for number in TERMINATION_SIGNALS] == before


def test_signal_before_the_loop_runs_cleanup() -> None:
    cleaned_up = []

    def start() -> None:
        try:
            os.kill(os.getpid(), signal.SIGTERM)
        finally:
            cleaned_up.append(signal.getsignal(signal.SIGTERM))

    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    with pytest.raises(Interrupted) as caught, interruptible():
        start()
    assert caught.value.number is signal.SIGTERM
    assert cleaned_up == [signal.SIG_DFL], "a second signal terminates immediately"


def test_ignored_signals_stay_ignored() -> None:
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


class SlowTerminal(io.StringIO):
    """A terminal that is slow to accept writes from the logging thread."""

    def write(self, text: str) -> int:
        if threading.current_thread() is not threading.main_thread():
            threading.Event().wait(0.05)
        return super().write(text)


def test_log_is_flushed_before_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = SlowTerminal()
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
