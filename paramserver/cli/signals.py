"""Signal handling for commands: graceful shutdown first, immediate exit on a second signal."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from types import FrameType

from paramserver.base import TERMINATION_SIGNALS, echo

DEBOUNCE_INTERVAL = 0.5
"""Seconds within which a repeated signal counts as a duplicate of the first."""


class Interrupted(BaseException):
    """Raised inside `interruptible` when the termination signal ``number`` arrives."""

    def __init__(self, number: signal.Signals) -> None:
        super().__init__(number.name)
        self.number = number


class SignalDebouncer:
    """Distinguishes a second stop request from a duplicate of the first signal.

    timeout(1) signals both its command and the command's process group, so one request can arrive
    twice. SIGINT is never a duplicate: a user who presses Ctrl-C twice wants to force the exit.
    """

    def __init__(self) -> None:
        self._first: tuple[int, float] | None = None

    def is_new(self, number: int) -> bool:
        """Record a signal; return False if it duplicates the first one."""
        now = time.monotonic()
        if self._first is None:
            self._first = number, now
            return True
        same = number == self._first[0] and number != signal.SIGINT
        return not same or now - self._first[1] > DEBOUNCE_INTERVAL


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Turn SIGINT, SIGTERM and SIGHUP into `Interrupted` inside the context, so that cleanup runs.

    Python raises the exception between bytecodes, so a native call, e.g. into a device driver,
    finishes first. If the exception is swallowed, e.g. in a weakref callback of the import system, it
    is raised again when the context exits. A second signal terminates the process immediately.
    """
    received: list[signal.Signals] = []
    taken = [number for number in TERMINATION_SIGNALS if signal.getsignal(number) is signal.SIG_DFL]

    def restore_defaults() -> None:
        for number in taken:
            signal.signal(number, signal.SIG_DFL)

    def handle(number: int, _frame: FrameType | None) -> None:
        restore_defaults()
        received.append(signal.Signals(number))
        raise Interrupted(received[0])

    for number in taken:
        signal.signal(number, handle)
    try:
        yield
    finally:
        restore_defaults()
    if received:
        raise Interrupted(received[0])


def exit_by_signal(number: signal.Signals) -> None:
    """Terminate this process with a signal, so that its parent sees the real cause."""
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
    logging.shutdown()
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    os._exit(128 + number)  # PID 1 in a container ignores default signal actions


class Signals:
    """Handles SIGINT, SIGTERM and SIGHUP: graceful shutdown on the first, exit on the second.

    Args:
        on_stop: Starts the graceful shutdown; called with the first signal's name.
        on_force: Called just before a second signal terminates the process.

    Attributes:
        received: The first signal, or None. Call `reraise` after the shutdown to exit by it.
    """

    def __init__(
        self, on_stop: Callable[[str], None], on_force: Callable[[], None] = lambda: None
    ) -> None:
        self._on_stop = on_stop
        self._on_force = on_force
        self._requests = SignalDebouncer()
        self.received: signal.Signals | None = None

    def install(self) -> None:
        """Install the signal handlers on the running event loop."""
        import asyncio  # slow to import

        loop = asyncio.get_running_loop()
        # PoCL's LLVM would catch SIGXFSZ (file too large) and then uninstall our handlers too.
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        for number in TERMINATION_SIGNALS:
            if signal.getsignal(number) is signal.SIG_IGN:
                continue  # nohup ignores SIGHUP
            loop.add_signal_handler(number, self._handle, number)

    def _handle(self, number: signal.Signals) -> None:
        if not self._requests.is_new(number):
            return
        if self.received is not None:
            self._on_force()
            echo("exiting immediately")
            self.reraise()
        self.received = number
        self._on_stop(number.name)

    def reraise(self) -> None:
        """Terminate this process with the received signal, if any."""
        if self.received is not None:
            exit_by_signal(self.received)
