"""Fail points: moments in the life of a push at which a shard can be told to die.

``python -m tests.harness.faults.exactly_once.fail_points ...`` does what ``python -m paramserver ...`` does. But
after the signal of a fail point the process kills itself as soon as it comes there.
"""

from __future__ import annotations

import functools
import os
import signal
from collections.abc import Callable
from inspect import iscoroutinefunction
from typing import Any, NamedTuple

from paramserver.__main__ import main
from paramserver.replication.replicated_table import ReplicatedTable
from paramserver.replication.replicator import Replicator


class FailPoint(NamedTuple):
    """The moment before, or ``after``, a call of a method."""

    owner: type
    method: str
    after: bool


POINTS = {
    "applied": FailPoint(ReplicatedTable, "record", after=False),
    "numbered": FailPoint(ReplicatedTable, "record", after=True),
    "due": FailPoint(Replicator, "_deliver", after=False),
    "forwarded": FailPoint(Replicator, "_deliver", after=True),
    "received": FailPoint(ReplicatedTable, "receive", after=False),
    "taken": FailPoint(ReplicatedTable, "receive", after=True),
}
"""A push is applied and numbered by the primary, forwarded, received and taken by the backup."""


def signal_of(name: str) -> int:
    """Return the signal that tells a process to die at a fail point."""
    return signal.SIGRTMIN + [*POINTS].index(name)


def prepare(name: str) -> None:
    """Have this process die at a fail point once it gets the signal."""
    point, told = POINTS[name], False

    def tell(*_: object) -> None:
        nonlocal told
        told = True

    def pass_by(*, after: bool) -> None:
        if told and after == point.after:
            os.kill(os.getpid(), signal.SIGKILL)

    method: Callable[..., Any] = getattr(point.owner, point.method)

    @functools.wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        pass_by(after=False)
        found = method(*arguments, **options)
        pass_by(after=True)
        return found

    @functools.wraps(method)
    async def call_later(*arguments: Any, **options: Any) -> Any:
        pass_by(after=False)
        found = await method(*arguments, **options)
        pass_by(after=True)
        return found

    setattr(point.owner, point.method, call_later if iscoroutinefunction(method) else call)
    signal.signal(signal_of(name), tell)


if __name__ == "__main__":
    for one in POINTS:
        prepare(one)
    main()
