"""Threads that block in virtual time, so that the simulator can execute synchronous code.

Either the event loop or one thread runs, but never both. A thread runs inside a callback of its
process until it blocks, so the seed determines the interleaving, and a frozen process freezes its
threads. Races between two statements of a thread are not simulated.
"""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections.abc import Callable, Coroutine
from typing import Any

from tests.harness.simulation.loop import Process, SimulatedLoop

HANG_TIMEOUT = 60.0
"""The real seconds after which a thread must have blocked in virtual time, or have ended."""

_local = threading.local()


class Killed(BaseException):
    """Unwinds a thread whose process has ended. Each further wait of that thread raises it again."""


class SimulatedThread:
    """A `threading.Thread` that executes ``target`` in a simulated process."""

    def __init__(self, loop: SimulatedLoop, process: Process, target: Callable[[], None]) -> None:
        self.loop = loop
        self._context = process.context.copy()
        self._thread = threading.Thread(
            target=process.context.copy().run, args=(self._main, target), daemon=True
        )
        self._may_run = threading.Lock()
        self._has_blocked = threading.Lock()
        self._may_run.acquire()
        self._has_blocked.acquire()
        self._ended = threading.Event()
        self._is_killed = False
        self._resumption: asyncio.Handle | None = None

    def start(self) -> None:
        """Let the thread run soon."""
        self.wake()

    def is_alive(self) -> bool:
        """Return True until the thread has ended."""
        return not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        """Block the calling thread until this one has ended, for at most ``timeout`` seconds."""
        self._ended.wait(timeout)

    def kill(self) -> None:
        """Unwind the thread. If a simulated thread calls this, that happens in a later callback."""
        self._is_killed = True
        if current_thread() is None:
            self._resume()
        else:
            self.wake()

    def wake(self) -> None:
        """End the thread's current `block`."""
        if self._resumption is not None:
            self._resumption.cancel()
        self._resumption = self.loop.call_soon(self._resume, context=self._context)

    def block(self, timeout: float | None) -> None:
        """Let the event loop run until `wake` is called, or for ``timeout`` seconds."""
        if not self._is_killed:
            if timeout is not None:
                self._resumption = self.loop.call_later(
                    timeout, self._resume, context=self._context
                )
            self._has_blocked.release()
            self._may_run.acquire()
        if self._is_killed:
            raise Killed

    def _resume(self) -> None:
        if not self.is_alive():
            return
        if self._thread.ident is None:
            self._thread.start()
        self._may_run.release()
        if not self._has_blocked.acquire(timeout=HANG_TIMEOUT):
            raise RuntimeError("a simulated thread waits for something outside of the simulation")

    def _main(self, target: Callable[[], None]) -> None:
        self._may_run.acquire()
        _local.thread = self
        try:
            if not self._is_killed:
                target()
        except Killed:
            pass
        except BaseException:
            self.loop.violations.append(f"a thread has failed: {traceback.format_exc(-3)}")
        finally:
            self._ended.set()
            self._has_blocked.release()


class _Waiter:
    """The lock on which a `threading.Condition` blocks one simulated thread until it is notified."""

    def __init__(self, thread: SimulatedThread) -> None:
        self._thread = thread
        self._is_locked = False

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        if self._is_locked and blocking:
            self._thread.block(timeout)
        was_free = not self._is_locked
        self._is_locked = True
        return was_free

    def release(self) -> None:
        self._is_locked = False
        self._thread.wake()


def allocate_waiter() -> object:
    """Return the lock for one wait on a condition, on which events, futures and queues are built."""
    thread = current_thread()
    return threading.Lock() if thread is None else _Waiter(thread)


def current_thread() -> SimulatedThread | None:
    """Return the simulated thread that is running, or None on the event loop."""
    return getattr(_local, "thread", None)


def sleep(seconds: float) -> None:
    """Block the calling thread for ``seconds`` of virtual time."""
    threading.Event().wait(seconds)


def wait_for[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in the calling thread's process, and block until it returns."""
    thread = current_thread()
    assert thread is not None
    return asyncio.run_coroutine_threadsafe(work, thread.loop).result()
