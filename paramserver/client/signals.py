"""Keeps a program's signal handlers from running in the middle of the client's event loop.

Python runs a handler on the main thread, between any two of its instructions. If that thread runs the
loop, a KeyboardInterrupt could drop bytes that were just read from a socket, or end another call's
task. A handler that uses the client, say to save a checkpoint, would wait for the loop below itself.
"""

import _signal  # type: ignore[import-not-found]  # `signal` adds enums, and takes 20 times as long
import contextlib
import inspect
import math
import threading
import time
from collections.abc import Callable
from itertools import compress
from types import FrameType

MAX_DELAY = 1.0
"""Seconds after which a second signal is handled at once, so that Ctrl-C also ends a stuck loop."""

_SIGNALS = sorted(_signal.valid_signals())


class DeferredSignals:
    """A ``with`` block at whose end the handlers run for the signals that have arrived within it.

    Args:
        on_signal: Called for each such signal, to end the block soon.
    """

    def __init__(self, on_signal: Callable[[], None]) -> None:
        self._on_signal = on_signal
        self._thread = threading.get_ident()
        self._handlers: dict[int, Callable[[int, FrameType | None], object]] = {}
        self._arrived: dict[int, float] = {}
        self._patience = MAX_DELAY

    def __enter__(self) -> None:
        if self._thread == threading.main_thread().ident:
            try:
                for number in compress(_SIGNALS, map(callable, map(_signal.getsignal, _SIGNALS))):
                    self._handlers[number] = _signal.getsignal(number)
                    _signal.signal(number, self._receive)
            except BaseException:  # from a handler that was not replaced yet
                self.__exit__()
                raise

    def __exit__(self, *_: object) -> None:
        try:
            for number, handler in self._handlers.items():
                _signal.signal(number, handler)
        finally:
            # If a restored handler has raised, `_receive` stays in place for the others.
            self._patience = -math.inf
            if self._arrived:
                with contextlib.ExitStack() as stack:  # which runs all, even if one of them raises
                    for number in reversed(self._arrived):
                        stack.callback(self._handlers[number], number, inspect.currentframe())

    def _receive(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        is_forked = threading.get_ident() != self._thread  # by another thread, within the block
        if is_forked or now - self._arrived.get(number, now) > self._patience:
            self._handlers[number](number, frame)
        else:
            self._arrived.setdefault(number, now)
            self._on_signal()
