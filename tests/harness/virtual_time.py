"""An event loop with virtual time, which advances only when all tasks are blocked.

A test that runs on it can assert how long something took, because computing takes no time and a busy
machine changes nothing. The test may use loopback sockets if both of their ends are on this loop, and
executors. It must not wait for another process or for a thread of its own.
"""

import asyncio
import contextlib
import fcntl
import selectors
import time
from collections.abc import Callable, Iterator
from typing import Any

SOCKET_GRACE = 0.002
"""Real seconds for the kernel to deliver bytes that are in flight, before the clock advances."""
BACKLOG_GRACE = 0.25
"""The same if TCP holds bytes back: it may be waiting for one of its own timers, which are real."""
SIOCOUTQNSD = 0x894B
"""Linux's ioctl that returns the number of bytes that a TCP socket has not sent yet."""


def _has_backlog(descriptor: int) -> bool:
    try:
        return any(fcntl.ioctl(descriptor, SIOCOUTQNSD, bytes(4)))
    except OSError:  # not a connected TCP socket
        return False


class _VirtualSelector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0
        self.hook: Callable[[], None] = lambda: None
        self.executor_jobs: set[asyncio.Future[Any]] = set()

    def select(self, timeout: float | None = None) -> Any:
        ready = super().select(0)
        self.hook()
        if ready or timeout == 0:
            return ready
        if self.executor_jobs:
            return super().select(None)  # a job that ends wakes the loop
        if len(watched := self.get_map()) > 1:  # the loop always watches its own wake-up socket
            grace = BACKLOG_GRACE if any(map(_has_backlog, watched)) else SOCKET_GRACE
            if ready := super().select(min(grace, timeout or grace)):
                return ready
        if timeout is None:
            raise RuntimeError("deadlock: all tasks are waiting and no timer is pending")
        self.now += timeout
        self.hook()
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to the next timer instead of waiting for it."""

    def __init__(self) -> None:
        self._virtual_selector = _VirtualSelector()
        super().__init__(self._virtual_selector)

    def time(self) -> float:
        return self._virtual_selector.now

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        """Run ``func`` in a thread; the clock stands still until it returns."""
        return self._stop_clock_for(super().run_in_executor(executor, func, *args))

    async def shutdown_default_executor(self, *args: Any) -> None:
        await self._stop_clock_for(self.create_task(super().shutdown_default_executor(*args)))

    def _stop_clock_for(self, job: asyncio.Future[Any]) -> asyncio.Future[Any]:
        self._virtual_selector.executor_jobs.add(job)
        job.add_done_callback(self._virtual_selector.executor_jobs.discard)
        return job

    def suspend(self, seconds: float) -> None:
        """Advance the clock without running callbacks, as if the process were suspended."""
        self._virtual_selector.now += seconds

    @contextlib.contextmanager
    def on_each_iteration(self, hook: Callable[[], None]) -> Iterator[None]:
        """Call ``hook`` in each loop iteration, before and after time advances; it must not raise."""
        before = self._virtual_selector.hook
        self._virtual_selector.hook = hook
        try:
            yield
        finally:
            self._virtual_selector.hook = before


def virtual_loop() -> VirtualLoop:
    """Return the running loop, asserting that it uses virtual time."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop), "this test needs the virtual-time event loop"
    return loop


async def elapse(seconds: float) -> None:
    """Sleep for ``seconds`` of virtual time."""
    virtual_loop()
    await asyncio.sleep(seconds)


@contextlib.contextmanager
def takes(*, at_least: float = 0.0, less_than: float) -> Iterator[None]:
    """Assert how many seconds the block takes. In real time, only the lower bound is certain."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    yield
    seconds = loop.time() - began
    assert seconds >= at_least
    assert seconds < less_than or not isinstance(loop, VirtualLoop)


def block_loop(seconds: float) -> None:
    """Let ``seconds`` pass while the running loop runs nothing, as in a paused process."""
    loop = asyncio.get_running_loop()
    if isinstance(loop, VirtualLoop):
        loop.suspend(seconds)
    else:
        time.sleep(seconds)
