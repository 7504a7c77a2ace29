"""Fail points: places on the push path at which a shard can be made to crash.

Run as a module, this behaves like ``python -m paramserver``. After receiving a fail point's signal,
the process kills itself the next time it reaches that point.
"""

from __future__ import annotations

import functools
import os
import signal
from collections.abc import Callable
from inspect import iscoroutinefunction
from typing import Any, NamedTuple

from paramserver.__main__ import main
from paramserver.shard.replication.replicated_table import ReplicatedTable
from paramserver.shard.replication.replicator import Replicator


class FailPoint(NamedTuple):
    """The point just before a method call, or just after it if ``after`` is True."""

    owner: type
    method: str
    after: bool


POINTS = {
    "applied": FailPoint(ReplicatedTable, "record", after=False),
    "logged": FailPoint(ReplicatedTable, "record", after=True),
    "forwarding": FailPoint(Replicator, "_deliver", after=False),
    "forwarded": FailPoint(Replicator, "_deliver", after=True),
    "received": FailPoint(ReplicatedTable, "receive", after=False),
    "stored": FailPoint(ReplicatedTable, "receive", after=True),
}
"""The primary applies, logs and forwards a push; the backup then receives and stores it."""


def signal_of(name: str) -> int:
    """Return the signal that arms a fail point."""
    return signal.SIGRTMIN + [*POINTS].index(name)


def install(name: str) -> None:
    """Install a fail point and the signal handler that arms it."""
    point = POINTS[name]
    armed = False

    def arm(*_: object) -> None:
        nonlocal armed
        armed = True

    def crash_if_armed(*, after: bool) -> None:
        if armed and after == point.after:
            os.kill(os.getpid(), signal.SIGKILL)

    method: Callable[..., Any] = getattr(point.owner, point.method)

    @functools.wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        crash_if_armed(after=False)
        result = method(*arguments, **options)
        crash_if_armed(after=True)
        return result

    @functools.wraps(method)
    async def call_async(*arguments: Any, **options: Any) -> Any:
        crash_if_armed(after=False)
        result = await method(*arguments, **options)
        crash_if_armed(after=True)
        return result

    setattr(point.owner, point.method, call_async if iscoroutinefunction(method) else call)
    signal.signal(signal_of(name), arm)


if __name__ == "__main__":
    for point_name in POINTS:
        install(point_name)
    main()
