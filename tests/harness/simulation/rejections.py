"""Checks that a BSP worker does not repeat a rejected push forever."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from paramserver.client.steps import PartialSum, StepOutcome
from paramserver.errors import StepNotOpen
from paramserver.worker.table import WorkerTable

MAX_REJECTED_PUSHES = 1000
"""How often a worker may push the same step to slices that have not reached it."""


@contextlib.contextmanager
def checked_rejections(fail: Callable[[str], None]) -> Iterator[None]:
    """Call ``fail`` if a worker neither recomputes an undone step, nor waits for the others to.

    This also observes the pushes to a worker's own peer. They bypass the simulated network and take no
    time, so repeating one would stop the clock.
    """
    push = WorkerTable.push_sums
    rejected = Counter[tuple[object, ...]]()

    async def on_push(table: WorkerTable, sums: list[PartialSum], **more: Any) -> StepOutcome:
        try:
            return await push(table, sums, **more)
        except StepNotOpen as error:
            key = table.name, table.me, more["step"]
            rejected[key] += 1
            if rejected[key] > MAX_REJECTED_PUSHES:
                fail(f"{table.me.name} keeps repeating a rejected push: {error}")
            raise

    with mock.patch.object(WorkerTable, "push_sums", on_push):
        yield
