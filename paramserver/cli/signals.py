"""Signals: how Ctrl-C and SIGTERM end a command."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from types import FrameType

from paramserver.base.loop import TERMINATION_SIGNALS
from paramserver.base.wording import echo

DEBOUNCE_INTERVAL = 0.5
"""Seconds in which the same signal twice is one request."""


class Interrupted(BaseException):
    """A signal asked this process to end; see `interruptible`."""

    def __init__(self, number: signal.Signals) -> None:
        super().__init__(number.name)
        self.number = number


class SignalDebouncer:
    """Tells a second request to end from the first, which may come as two signals.

    `timeout` sends one to its command, and one to the command's process group. A person may well press
    Ctrl-C twice at once, and means it.
    """

    def __init__(self) -> None:
        self._first: tuple[int, float] | None = None

    def is_new(self, number: int) -> bool:
        """Note a signal; return False if it belongs to the first request."""
        now = time.monotonic()
        if self._first is None:
            self._first = number, now
            return True
        same = number == self._first[0] and number != signal.SIGINT
        return not same or now - self._first[1] > DEBOUNCE_INTERVAL


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Let SIGINT, SIGTERM and SIGHUP raise `Interrupted` in the context, so that its cleanup runs.

    The error is raised between two steps of Python, so a call into a library, such as a driver, ends
    first. In a callback whose errors Python ignores, as in its import system, the error is lost: it is
    raised again at the context's end. A second signal ends the process at once.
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
    """End this process by a signal, so that its parent sees the true cause."""
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
    logging.shutdown()
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    os._exit(128 + number)  # process 1 of a container is not ended by signals


class Signals:
    """SIGINT, SIGTERM and SIGHUP: the first asks for an end in good order, the second forces it.

    ``on_stop`` gets the first signal's name. ``on_force`` is called before the second signal ends the
    process. After an end in good order, `reraise` ends the process by the signal that it got.
    """

    def __init__(
        self, on_stop: Callable[[str], None], on_force: Callable[[], None] = lambda: None
    ) -> None:
        self._on_stop = on_stop
        self._on_force = on_force
        self._requests = SignalDebouncer()
        self.received: signal.Signals | None = None

    def install(self) -> None:
        """Take over the signals on the running loop."""
        loop = asyncio.get_running_loop()
        # LLVM in PoCL handles SIGXFSZ, and removes our handlers too at the first file that is too big.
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
            echo("ending at once")
            self.reraise()
        self.received = number
        self._on_stop(number.name)

    def reraise(self) -> None:
        """End this process by the signal it got, if it got one."""
        if self.received is not None:
            exit_by_signal(self.received)
