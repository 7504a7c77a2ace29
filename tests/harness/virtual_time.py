"""An event loop with virtual time, which advances only when all tasks are blocked."""

import asyncio
import contextlib
import selectors
from collections.abc import Callable, Iterator
from typing import Any


class _VirtualSelector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0
        self.hook: Callable[[], None] = lambda: None

    def select(self, timeout: float | None = None) -> Any:
        ready = super().select(0)
        self.hook()
        if not ready and timeout is None:
            raise RuntimeError("deadlock: all tasks are waiting and no timer is pending")
        if not ready and timeout is not None and timeout > 0:
            self.now += timeout
            self.hook()
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to the next timer instead of waiting for it."""

    def __init__(self) -> None:
        self._virtual_selector = _VirtualSelector()
        super().__init__(self._virtual_selector)

    def time(self) -> float:
        return self._virtual_selector.now

    def suspend(self, seconds: float) -> None:
        """Advance the clock without running callbacks, as if the process were suspended."""
        self._virtual_selector.now += seconds

    @contextlib.contextmanager
    def on_each_iteration(self, hook: Callable[[], None]) -> Iterator[None]:
        """Call ``hook`` in each loop iteration, before and after time advances; it must not raise."""
        before, self._virtual_selector.hook = self._virtual_selector.hook, hook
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
