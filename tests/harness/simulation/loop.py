"""An event loop that several simulated processes share: virtual time, and a seeded order of turns.

A process is a context variable of its callbacks, so whatever it starts belongs to it. Callbacks of one
process run in the order that asyncio promises. Which process has the next turn is drawn, as the loops
of real processes know nothing of each other. Time passes only when no process has anything to do.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Coroutine, MutableSequence
from contextvars import Context, ContextVar, copy_context
from random import Random
from typing import Any, TypeVar

T = TypeVar("T")

BEGINNING = 1000.0
"""The time at which every simulation begins, in seconds."""
MAX_TURNS = 3_000_000
"""Callbacks after which a simulation is taken for one that goes round in circles."""
MIN_WORK, MAX_WORK = 0.0002, 0.004
"""Seconds that a call in an executor takes."""

_process: ContextVar[Process | None] = ContextVar("process", default=None)


class Broken(AssertionError):
    """Something that must hold in a simulation does not."""


class Process:
    """A simulated process: its callbacks, which do not run while it is frozen.

    ``work`` is the seconds that a call in an executor takes at most, ``disk`` those of the default
    executor, which writes files.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.frozen = False
        self.work = self.disk = MAX_WORK
        self.ready: deque[asyncio.Handle] = deque()
        self.arrived: deque[asyncio.Handle] = deque()
        self.overdue: deque[asyncio.Handle] = deque()
        self.busy_until: dict[object, float] = {}
        """Until when each executor with one thread has work."""
        self.context = copy_context()
        self.context.run(_process.set, self)

    def __repr__(self) -> str:
        state = "frozen" if self.frozen else f"{len(self.ready)} ready"
        return f"<Process {self.name}, {state}>"


class _Ordered:
    """Gives futures and tasks a hash that depends on their order alone: sets of them then do too."""

    order = 0

    def __hash__(self) -> int:
        return self.order


class _Future(_Ordered, asyncio.Future[Any]):
    pass


class _Task(_Ordered, asyncio.Task[Any]):
    pass


class SimulatedLoop(asyncio.BaseEventLoop):
    """Runs the callbacks of simulated processes, in virtual time.

    ``random`` is the only source of chance. What is given to an executor, whichever it is, runs on the
    loop, at the beginning or at the end of the time that it takes. The simulation breaks off as soon as
    there is one of ``faults``.
    """

    _stopping: bool  # set by asyncio's stop

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.random = Random(seed)
        self.world = Process("world")
        self.turns = 0
        self.faults: MutableSequence[str] = []
        self._now = BEGINNING
        self._busy: list[Process] = []
        self.frozen: list[Process] = []
        self._timers: list[tuple[float, int, Process, bool, asyncio.Handle]] = []
        self._order = itertools.count(1)

    def __repr__(self) -> str:
        return f"<SimulatedLoop at {self._now:.3f}, {self.turns} turns>"

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now

    # What asyncio asks of a loop

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Run a callback at its process's next turns."""
        if context is None:
            context = copy_context()
        handle = asyncio.Handle(callback, args, self, context)
        process: Process | None = context.get(_process)
        self._enqueue(process or self.world, handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run a callback at a time, or as soon as its process runs again."""
        if context is None:
            context = copy_context()
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        process = context.get(_process) or self.world
        heapq.heappush(self._timers, (when, next(self._order), process, False, handle))
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future whose hash depends on its order."""
        made = _Future(loop=self)
        made.order = next(self._order)
        return made

    def create_task(  # type: ignore[override]
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        """Return a task whose hash depends on its order."""
        order = next(self._order)
        made = _Task.__new__(_Task)
        made.order = order  # asyncio puts the task into a set at once
        made.__init__(coro, loop=self, name=name or f"task-{order}", context=context)  # type: ignore[misc]
        return made

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run a function on the loop, and have its result after the time that it takes."""
        process = self.running()
        taken = self.random.uniform(MIN_WORK, process.disk if executor is None else process.work)
        begins = self._now
        if executor is not None:
            begins = max(begins, process.busy_until.get(executor, 0.0))
            process.busy_until[executor] = begins + taken
        future: asyncio.Future[T] = self.create_future()
        early = begins == self._now and self.random.random() < 0.5
        result = _outcome(func, args) if early else None

        def finish() -> None:
            found = result or _outcome(func, args)
            if future.cancelled():
                return
            if isinstance(found[1], BaseException):
                future.set_exception(found[1])
            else:
                future.set_result(found[0])  # type: ignore[arg-type]

        self.call_at(begins + taken, finish)
        return future

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled timer is passed over when its time comes."""

    # Processes

    def running(self) -> Process:
        """Return the process whose turn it is."""
        return _process.get() or self.world

    def arrive(
        self, when: float, process: Process, callback: Callable[..., object], *args: Any
    ) -> None:
        """Run a callback in a process when something reaches it from outside.

        A process that was frozen first reads what has arrived, and then sees which timers are due.
        """
        handle = asyncio.Handle(callback, args, self, process.context)
        heapq.heappush(self._timers, (when, next(self._order), process, True, handle))

    def freeze(self, process: Process) -> None:
        """Let a process stand still; time passes for it too."""
        if not process.frozen:
            process.frozen = True
            self.frozen.append(process)
            if process.ready:
                self._busy.remove(process)

    def thaw(self, process: Process) -> None:
        """Let a frozen process go on."""
        if process.frozen:
            process.frozen = False
            self.frozen.remove(process)
            process.ready += (*process.arrived, *process.overdue)
            process.arrived.clear()
            process.overdue.clear()
            if process.ready:
                self._busy.append(process)

    # Turns

    def _enqueue(self, process: Process, handle: asyncio.Handle) -> None:
        if not process.ready and not process.frozen:
            self._busy.append(process)
        process.ready.append(handle)

    def _run_once(self) -> None:
        """Run callbacks until the loop is stopped."""
        busy, draw = self._busy, self.random.random
        while not self._stopping:
            if self.faults:
                raise Broken(self.faults[0])
            while not busy:
                self._pass_time()
            self.turns += 1
            if self.turns > MAX_TURNS:
                raise RuntimeError(f"no end after {MAX_TURNS} turns")
            index = int(draw() * len(busy)) if len(busy) > 1 else 0
            process = busy[index]
            handle = process.ready.popleft()
            if not process.ready:
                del busy[index]
            if not handle.cancelled():
                handle._run()

    def _pass_time(self) -> None:
        """Go to the next moment at which something is due."""
        timers = self._timers
        if not timers:
            raise RuntimeError("every task waits for what nothing will bring")
        self._now = now = max(timers[0][0], self._now)
        while timers and timers[0][0] <= now:
            _, _, process, arrives, handle = heapq.heappop(timers)
            if handle.cancelled():
                continue
            if process.frozen:
                (process.arrived if arrives else process.overdue).append(handle)
            else:
                self._enqueue(process, handle)


def _outcome(func: Callable[..., T], args: tuple[Any, ...]) -> tuple[T | None, Exception | None]:
    """Return what a call returned, or what it raised."""
    try:
        return func(*args), None
    except Exception as error:
        return None, error
