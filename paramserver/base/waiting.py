"""Asyncio helpers: backoff, waiting for a condition, running and canceling concurrent tasks."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from typing import Any

from paramserver.base.clock import Clock
from paramserver.base.timing import MAX_RETRY_DELAY, MIN_RETRY_DELAY
from paramserver.errors import NotReady, ParamserverError, Rejected, UserError


def precise_clock() -> Clock:
    """Return a clock for measuring short durations on the running event loop.

    uvloop's own clock has a resolution of only 1 ms, so it is not used. Any other loop's clock is used,
    because it may be a simulation's virtual clock.
    """
    loop = asyncio.get_running_loop()
    return time.monotonic if type(loop).__module__.startswith("uvloop") else loop.time


def thread_clock() -> Clock:
    """Return a clock of the calling thread's CPU time, or the virtual clock of a simulation."""
    clock = precise_clock()
    return time.thread_time if clock is time.monotonic else clock


class Backoff:
    """Exponential backoff: the delay between attempts starts at ``first`` seconds and grows.

    The delays have no jitter, so that a simulation is reproducible from its seed.

    Attributes:
        delay: The next delay in seconds, at most ``limit``.
    """

    def __init__(
        self, first: float = MIN_RETRY_DELAY, limit: float = MAX_RETRY_DELAY, factor: float = 2
    ) -> None:
        self.delay = first
        self._first = first
        self._limit = limit
        self._factor = factor

    def reset(self) -> None:
        """Go back to the first delay, because an attempt has succeeded."""
        self.delay = self._first

    def next(self) -> float:
        """Return the seconds to wait now, and lengthen the following delay."""
        delay = self.delay
        self.delay = min(self._factor * self.delay, self._limit)
        return delay

    async def sleep(self) -> None:
        """Wait for the `next` delay."""
        await asyncio.sleep(self.next())


class Notifier:
    """A condition variable without a lock, which also supports synchronous callbacks.

    A waiter and a notification may each name a topic, such as a table. If both do, and the topics
    differ, the waiter is not woken.
    """

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], str | None] = {}  # their topics
        self._subscribers: list[Callable[[], None]] = []

    def __repr__(self) -> str:
        return f"<Notifier, {len(self._waiters)} waiters, {len(self._subscribers)} subscribers>"

    def notify(self, topic: str | None = None) -> None:
        """Wake the waiters for ``topic``, or all, in FIFO order, and call all subscribers."""
        for waiter, awaited in tuple(self._waiters.items()):
            if topic is None or awaited is None or awaited == topic:
                del self._waiters[waiter]
                _wake(waiter)
        for subscriber in tuple(self._subscribers):
            subscriber()

    def subscribe(self, subscriber: Callable[[], None]) -> Callable[[], None]:
        """Call ``subscriber`` on every `notify`; return a function that unsubscribes it."""
        self._subscribers.append(subscriber)

        def unsubscribe() -> None:
            if subscriber in self._subscribers:
                self._subscribers.remove(subscriber)

        return unsubscribe

    def add_waiter(
        self, loop: asyncio.AbstractEventLoop, topic: str | None
    ) -> asyncio.Future[None]:
        """Return a future that is resolved the next time that `notify` is called for ``topic``."""
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters[waiter] = topic
        return waiter

    def remove_waiter(self, waiter: asyncio.Future[None]) -> None:
        """Unregister a future that `add_waiter` returned, whether or not it has been resolved."""
        self._waiters.pop(waiter, None)

    async def until(
        self, predicate: Callable[[], bool], seconds: float, topic: str | None = None
    ) -> bool:
        """Wait at most ``seconds`` for ``predicate()``, rechecking it on every `notify` of ``topic``.

        Returns:
            True if the predicate holds, False on timeout.
        """
        if predicate():
            return True
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while loop.time() < deadline:
            waiter = self.add_waiter(loop, topic)
            timer = loop.call_at(deadline, _wake, waiter)
            try:
                await waiter
            finally:
                timer.cancel()
                self.remove_waiter(waiter)
            if predicate():
                return True
        return False


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class Wakeup:
    """Ends the pause of a periodic task early. A call while the task works ends its next pause."""

    def __init__(self, *, is_set: bool = False) -> None:
        self.is_set = is_set
        self._changes = Notifier()

    def set(self) -> None:
        """Make the task run again as soon as possible."""
        self.is_set = True
        self._changes.notify()

    async def wait(self, seconds: float) -> None:
        """Pause for ``seconds``, or until `set` has been called since the previous pause."""
        await self._changes.until(lambda: self.is_set, seconds)
        self.is_set = False


async def gather_or_cancel[T](work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines concurrently and return their results in order.

    The first failure cancels the others and is raised unwrapped.
    """
    coroutines = list(work)
    if len(coroutines) <= 1:
        return [await coroutine for coroutine in coroutines]
    loop = asyncio.get_running_loop()
    tasks: list[asyncio.Task[T]] = [*map(loop.create_task, coroutines)]
    ended = loop.create_future()
    running = len(tasks)

    def on_done(task: asyncio.Task[T]) -> None:
        nonlocal running
        running -= 1
        has_failed = not task.cancelled() and task.exception() is not None
        if (has_failed or not running) and not ended.done():
            ended.set_result(has_failed)

    try:
        for index in range(running):
            tasks[index].add_done_callback(on_done)
        if await ended:
            raise _preferred(_errors(tasks))
        return [task.result() for task in tasks]
    finally:
        if running:
            await asyncio.gather(*[task for task in tasks if task.cancel()], return_exceptions=True)
        tasks.clear()  # a failed task and this frame would form a reference cycle


def _errors(tasks: Iterable[asyncio.Task[Any]]) -> list[BaseException]:
    ended = (task.exception() for task in tasks if task.done() and not task.cancelled())
    return [error for error in ended if error is not None]


async def hedged_request[T](requests: Iterable[Coroutine[Any, Any, T]], delay: float) -> T:
    """Send equivalent requests one after another, and return the first reply.

    This is a hedged request (Dean and Barroso 2013): earlier requests stay in flight.

    Args:
        requests: The requests, in order of preference; consumed lazily.
        delay: Seconds without a reply before the next request starts. A failure starts it at once.

    Raises:
        Rejected, UserError: A peer rejected the request; no further peer is tried.
        ParamserverError: All requests failed. A `NotReady` error is preferred to others.
    """
    remaining = iter(requests)
    in_flight: set[asyncio.Task[T]] = set()
    errors: list[ParamserverError] = []
    try:
        while True:
            request = next(remaining, None)
            if request is not None:
                in_flight.add(asyncio.create_task(request))
            if not in_flight:
                # Raise copies: this frame holds the originals, which would form a reference cycle.
                raise next(
                    (error for error in errors if isinstance(error, NotReady)), errors[0]
                ).copy()
            done, in_flight = await asyncio.wait(
                in_flight,
                timeout=delay if request is not None else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            ended = {task: task.exception() for task in done}
            for task, error in ended.items():
                if not isinstance(error, ParamserverError):
                    return task.result()
                if isinstance(error, Rejected | UserError):
                    raise error.copy()
                errors.append(error)
    finally:
        for task in in_flight:
            task.cancel()
        await asyncio.gather(*in_flight, return_exceptions=True)


async def cancel_and_wait(*tasks: asyncio.Task[object]) -> None:
    """Cancel each task in turn, repeatedly, until it has finished.

    One cancellation may not suffice: an `asyncio.TaskGroup` that is already failing swallows it,
    and a retry loop around the group then continues. If the caller is canceled meanwhile, that
    cancellation is raised once all tasks have finished. Pass them in one call, because the
    cancellation would end a loop of calls early and leave the other tasks running.
    """
    cancelled: asyncio.CancelledError | None = None
    for task in tasks:
        while not task.done():
            task.cancel()
            try:
                await asyncio.wait({task}, timeout=1.0)
            except asyncio.CancelledError as error:
                cancelled = error
    if cancelled is not None:
        raise cancelled


@contextlib.asynccontextmanager
async def in_background[T](work: Coroutine[Any, Any, T]) -> AsyncIterator[asyncio.Task[T]]:
    """Run ``work`` in a task during a block, and then end that task with `cancel_and_wait`.

    Unlike in an `asyncio.TaskGroup`, a failure of the task does not interrupt the block.
    """
    task = asyncio.create_task(work)
    try:
        yield task
    finally:
        await cancel_and_wait(task)


class RootCauseTaskGroup(asyncio.TaskGroup):
    """A task group that raises its `root_cause`, so that callers can catch that error by its class."""

    async def __aexit__(self, *exception: Any) -> None:
        """Wait for the tasks, and raise one error if any of them, or the body, has failed."""
        try:
            await super().__aexit__(*exception)
        except BaseExceptionGroup as errors:
            raise root_cause(errors) from errors


def root_cause(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first `ParamserverError` in an exception group, or else its first exception."""
    return _preferred(list(_flatten(group)))


def _preferred(errors: Sequence[BaseException]) -> BaseException:
    return next((error for error in errors if isinstance(error, ParamserverError)), errors[0])


def _flatten(group: BaseExceptionGroup[BaseException]) -> Iterable[BaseException]:
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _flatten(error)
        else:
            yield error
