"""An event loop shared by simulated processes, with virtual time and seeded scheduling.

A context variable identifies the process, so tasks and callbacks belong to the process that
created them. Within a process, callbacks run in asyncio's order. The next process to run is chosen
at random, because real processes are not synchronized. Time advances only when all are idle.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Coroutine, MutableSequence
from contextvars import Context, ContextVar, copy_context
from functools import partial
from random import Random
from typing import Any

from paramserver.rpc.network import Traffic

START_TIME = 1000.0
"""The virtual time at which every simulation starts, in seconds."""
MAX_CALLBACKS = 3_000_000
"""Number of callbacks after which a simulation counts as livelocked."""
MIN_WORK = 0.0002
"""The shortest time that a call in an executor takes, in seconds."""
MAX_WORK = 0.004
"""The longest time that a call in an executor takes, in seconds."""

_process: ContextVar[Process | None] = ContextVar("process", default=None)


class InvariantViolation(AssertionError):
    """A simulation violated an invariant."""


class WouldBlock(Exception):
    """Raised by a call in an executor instead of blocking: it is repeated once ``future`` is done."""

    def __init__(self, future: asyncio.Future[Any]) -> None:
        self.future = future


class _Handle:
    """A scheduled callback, like `asyncio.Handle` but without the cost of its debugging aids."""

    __slots__ = ("args", "callback", "context", "due")

    def __init__(
        self,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: Context,
        due: float = 0.0,
    ) -> None:
        self.callback: Callable[..., object] | None = callback
        self.args = args
        self.context = context
        self.due = due

    def cancel(self) -> None:
        self.callback = None
        self.args = ()

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self.due


class Process:
    """A simulated process: a queue of callbacks that do not run while it is frozen.

    Attributes:
        work: Maximum seconds per call in an explicit executor.
        min_work: Minimum seconds per call in an explicit executor.
        traffic: What the process has sent.
        next_gradient_is_nan: True if its device is going to fail in the middle of a backward pass.
        disk: Maximum seconds per call in the default executor and on the storage threads.
        min_disk: Minimum seconds per such call.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.frozen = False
        self.work = self.disk = MAX_WORK
        self.min_work = self.min_disk = MIN_WORK
        self.traffic = Traffic()
        self.ready: deque[_Handle] = deque()
        self.arrived: deque[_Handle] = deque()
        self.overdue: deque[_Handle] = deque()
        self.busy_until: dict[object, float] = {}
        """The time at which each single-threaded executor becomes idle."""
        self.blocked: dict[object, asyncio.Future[Any]] = {}
        """For each such executor, a future that ends with its call that raised `WouldBlock`."""
        self.next_gradient_is_nan = False
        self.context = copy_context()
        self.context.run(_process.set, self)

    def __repr__(self) -> str:
        state = "frozen" if self.frozen else f"{len(self.ready)} ready"
        return f"<Process {self.name}, {state}>"


class _Ordered:
    """Hashes futures and tasks by creation order, so that iterating over sets is deterministic."""

    order = 0

    def __hash__(self) -> int:
        return self.order


class _Future(_Ordered, asyncio.Future[Any]):
    pass


class _Task(_Ordered, asyncio.Task[Any]):
    process: Process | None


class SimulatedLoop(asyncio.BaseEventLoop):
    """Runs the callbacks of simulated processes in virtual time.

    Executor calls run on the loop itself, at the start or the end of their simulated duration.

    Attributes:
        random: The only source of randomness.
        max_callbacks: The livelock limit.
        violations: Invariant violations; the first one aborts the simulation.
        wrap_call: If set, returns what an executor runs in place of each call, except on a worker's
            compute thread.
    """

    _stopping: bool  # set by asyncio's stop

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.random = Random(seed)
        self.default_process = Process("simulator")
        self.callbacks = 0
        self.max_callbacks = MAX_CALLBACKS
        self.violations: MutableSequence[str] = []
        self.wrap_call: Callable[[Callable[[], Any]], Callable[[], Any]] | None = None
        self._now = START_TIME
        self._busy: list[Process] = []
        self.frozen: list[Process] = []
        self._timers: list[tuple[float, int, Process, bool, _Handle]] = []
        self._order = itertools.count(1)

    def __repr__(self) -> str:
        return f"<SimulatedLoop at {self._now:.3f}, {self.callbacks} callbacks>"

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now

    # The asyncio event loop interface

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Queue a callback in the process that ``context`` belongs to."""
        if context is None:
            context = copy_context()
        handle = _Handle(callback, args, context)
        process: Process | None = context.get(_process)
        self._enqueue(process or self.default_process, handle)
        return handle  # type: ignore[return-value]

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run a callback at time ``when``, or when its frozen process resumes."""
        if context is None:
            context = copy_context()
        handle = _Handle(callback, args, context, when)
        process = context.get(_process) or self.default_process
        heapq.heappush(self._timers, (when, next(self._order), process, False, handle))
        return handle  # type: ignore[return-value]

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run a callback after ``delay`` seconds; see `call_at`."""
        return self.call_at(self._now + delay, callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future with a deterministic hash."""
        created = _Future(loop=self)
        created.order = next(self._order)
        return created

    def create_task[T](  # type: ignore[override]
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        """Return a task with a deterministic hash."""
        order = next(self._order)
        created = _Task.__new__(_Task)
        created.order = order  # asyncio puts the task into a set at once
        created.process = _process.get() if context is None else context.get(_process)
        created.__init__(coro, loop=self, name=name or f"task-{order}", context=context)  # type: ignore[misc]
        return created

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run a function on the loop, and deliver its result after a random duration."""
        process = self.running()
        if getattr(executor, "_thread_name_prefix", None) == "storage":
            executor = None  # these threads wait for a disk, and several of them at a time
        if self.wrap_call is not None and getattr(executor, "name", None) != "compute":
            func = self.wrap_call(partial(func, *args))
            args = ()
        bounds = process.min_work, process.work
        if executor is None:
            bounds = process.min_disk, process.disk
        duration = self.random.uniform(*bounds)
        start = self._now
        if executor is not None:
            start = max(start, process.busy_until.get(executor, 0.0))
            process.busy_until[executor] = start + duration
        future: asyncio.Future[T] = self.create_future()
        early = start == self._now and self.random.random() < 0.5
        result = _outcome(func, args) if early and executor not in process.blocked else None
        unblocked: asyncio.Future[None] | None = None

        # It is passed to itself, because a recursive closure is a cycle that would keep the arguments.
        def finish(again: Any, result: tuple[T | None, Exception | None] | None) -> None:
            nonlocal unblocked
            if unblocked is None and result is None and executor in process.blocked:
                process.blocked[executor].add_done_callback(lambda _: again(again, None))
                return
            outcome = result or _outcome(func, args)
            if isinstance(outcome[1], WouldBlock):  # a thread goes on even if its call is cancelled
                if unblocked is None and executor is not None:
                    unblocked = process.blocked[executor] = self.create_future()
                outcome[1].future.add_done_callback(lambda _: again(again, None))
                return
            if unblocked is not None:
                process.blocked.pop(executor).set_result(None)
            if future.cancelled():
                return
            if isinstance(outcome[1], BaseException):
                future.set_exception(outcome[1])
            else:
                future.set_result(outcome[0])  # type: ignore[arg-type]

        self.call_at(start + duration, finish, finish, result)
        return future

    # Processes

    def running(self) -> Process:
        """Return the currently running process."""
        return _process.get() or self.default_process

    def tasks_of(self, process: Process) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks of a process, the oldest first."""
        tasks = sorted(asyncio.all_tasks(self), key=hash)
        return [task for task in tasks if isinstance(task, _Task) and task.process is process]

    def arrive(
        self, when: float, process: Process, callback: Callable[..., object], *args: Any
    ) -> None:
        """Schedule a network event in ``process`` at time ``when``.

        A process that resumes after a freeze handles network events before its overdue timers.
        """
        handle = _Handle(callback, args, process.context)
        heapq.heappush(self._timers, (when, next(self._order), process, True, handle))

    def freeze(self, process: Process) -> None:
        """Suspend a process, like SIGSTOP; its clock keeps running."""
        if not process.frozen:
            process.frozen = True
            self.frozen.append(process)
            if process.ready:
                self._busy.remove(process)

    def thaw(self, process: Process) -> None:
        """Resume a frozen process."""
        if process.frozen:
            process.frozen = False
            self.frozen.remove(process)
            process.ready += (*process.arrived, *process.overdue)
            process.arrived.clear()
            process.overdue.clear()
            if process.ready:
                self._busy.append(process)

    # Scheduling

    def _enqueue(self, process: Process, handle: _Handle) -> None:
        if not process.ready and not process.frozen:
            self._busy.append(process)
        process.ready.append(handle)

    def _run_once(self) -> None:
        """Run callbacks until the loop is stopped."""
        busy = self._busy
        draw = self.random.random
        while not self._stopping:
            if self.violations:
                raise InvariantViolation(self.violations[0])
            while not busy:
                self._advance_time()
            self.callbacks += 1
            if self.callbacks > self.max_callbacks:
                raise RuntimeError(f"livelock: still running after {self.max_callbacks} callbacks")
            index = int(draw() * len(busy)) if len(busy) > 1 else 0
            process = busy[index]
            handle = process.ready.popleft()
            if not process.ready:
                del busy[index]
            if (callback := handle.callback) is not None:
                try:
                    handle.context.run(callback, *handle.args)
                except (Exception, asyncio.CancelledError) as error:
                    message = f"Exception in callback {callback}"
                    self.call_exception_handler({"message": message, "exception": error})

    def _advance_time(self) -> None:
        """Advance the clock to the next timer, and queue the callbacks that are due."""
        timers = self._timers
        if not timers:
            raise RuntimeError("deadlock: all tasks are waiting and no timer is pending")
        self._now = now = max(timers[0][0], self._now)
        while timers and timers[0][0] <= now:
            _, _, process, arrives, handle = heapq.heappop(timers)
            if handle.callback is None:
                continue
            if process.frozen:
                (process.arrived if arrives else process.overdue).append(handle)
            else:
                self._enqueue(process, handle)


def _outcome[T](func: Callable[..., T], args: tuple[Any, ...]) -> tuple[T | None, Exception | None]:
    """Call a function and return (result, exception)."""
    try:
        return func(*args), None
    except Exception as error:
        return None, error
