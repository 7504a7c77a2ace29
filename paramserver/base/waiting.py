"""Waiting with a timeout: for a change, for several coroutines, for a task to end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar

from paramserver.errors import NotReady, ParamserverError, Rejected, UserError

T = TypeVar("T")


class Notifier:
    """Tells that something has changed: waiters look again, subscribers are called at once."""

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], None] = {}  # a set would have no order
        self._subscribers: list[Callable[[], None]] = []

    def __repr__(self) -> str:
        return f"<Notifier, {len(self._waiters)} waiters, {len(self._subscribers)} subscribers>"

    def notify(self) -> None:
        """Let every waiter look again, the first to wait first, and call every subscriber."""
        for waiter in self._waiters:
            _wake(waiter)
        self._waiters.clear()
        for subscriber in tuple(self._subscribers):
            subscriber()

    def subscribe(self, subscriber: Callable[[], None]) -> Callable[[], None]:
        """Call ``subscriber`` at each change; return the function that ends that."""
        self._subscribers.append(subscriber)

        def leave() -> None:
            if subscriber in self._subscribers:
                self._subscribers.remove(subscriber)

        return leave

    async def until(self, predicate: Callable[[], bool], seconds: float) -> bool:
        """Wait until ``predicate()`` is true, for ``seconds`` at most; return True if it is."""
        if predicate():
            return True
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        while loop.time() < end:
            waiter: asyncio.Future[None] = loop.create_future()
            self._waiters[waiter] = None
            alarm = loop.call_at(end, _wake, waiter)
            try:
                await waiter
            finally:
                alarm.cancel()
                self._waiters.pop(waiter, None)
            if predicate():
                return True
        return False


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


async def gather_or_cancel(work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines at once and return their results in order.

    The first to fail cancels the others, and its error is raised as it is. (Not by a TaskGroup: in
    Python 3.11 a group whose child fails leaves its caller with a cancellation that was never asked
    for, and an `asyncio.timeout` around it raises CancelledError when it fires later.)
    """
    coroutines = list(work)
    if len(coroutines) == 1:
        return [await coroutines[0]]
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        if _errors(tasks):
            raise _most_telling(_errors(tasks))
        return [task.result() for task in tasks]
    finally:
        if running := [task for task in tasks if task.cancel()]:
            await asyncio.gather(*running, return_exceptions=True)
        tasks.clear()  # a failed task and this frame would form a reference cycle


def _errors(tasks: Iterable[asyncio.Task[Any]]) -> list[BaseException]:
    ended = (task.exception() for task in tasks if task.done() and not task.cancelled())
    return [error for error in ended if error is not None]


async def hedged_request(asks: Iterable[Coroutine[Any, Any, T]], patience: float) -> T:
    """Ask one after another, and return the first answer, or raise it if it is a refusal.

    The next one is asked once an earlier one has failed in any way or is not ready, or has been silent
    for ``patience`` seconds; the earlier ones may still answer.

    Raises:
        ParamserverError: none has an answer; this is one's failure.
    """
    waiting = iter(asks)
    asking: set[asyncio.Task[T]] = set()
    errors: list[ParamserverError] = []
    try:
        while True:
            following = next(waiting, None)
            if following is not None:
                asking.add(asyncio.create_task(following))
            if not asking:
                # Raise copies: this frame holds the originals, which would form a reference cycle.
                raise next((one for one in errors if isinstance(one, NotReady)), errors[0]).copy()
            done, asking = await asyncio.wait(
                asking,
                timeout=patience if following is not None else None,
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
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


async def cancel_and_wait(task: asyncio.Task[object]) -> None:
    """Cancel a task until it has ended.

    Once may not do: an `asyncio.TaskGroup` that is ending by an error swallows a cancellation, and a
    loop that tries again after the error goes on. A cancellation of the caller comes after that.
    """
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        task.cancel()
        try:
            await asyncio.wait({task}, timeout=1.0)
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled


def root_cause(several: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the error of a group that says most: one of ours if there is one."""
    return _most_telling(list(_flatten(several)))


def _most_telling(errors: Sequence[BaseException]) -> BaseException:
    return next((error for error in errors if isinstance(error, ParamserverError)), errors[0])


def _flatten(several: BaseExceptionGroup[BaseException]) -> Iterable[BaseException]:
    for error in several.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _flatten(error)
        else:
            yield error
