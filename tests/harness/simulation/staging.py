"""Checks that staging changes only when a push's bytes travel, and counts the paths of overlap."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.client.steps import PartialSum, StepOutcome
from paramserver.shard.dense.steps import accept_sums
from paramserver.shard.dense.sums import Staging
from paramserver.shard.messages import PushSums
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver.training.task import StepResult
from paramserver.worker.bsp.gradients import StepGradients
from paramserver.worker.compute_thread import ComputeThread
from paramserver.worker.table import WorkerTable


class StagingChecker:
    """Checks that a shard accepts staged sums only if their worker has pushed exactly these sums.

    A worker pushes only a complete and finite gradient, so nothing else can become part of a step.

    Args:
        fail: Aborts the simulation with a message.
        events: Counts what became of the staged sums, and of the microbatches that started ahead.
    """

    def __init__(self, fail: Callable[[str], None], events: Counter[str]) -> None:
        self._fail = fail
        self._events = events
        self._pushed: dict[tuple[str, str, int, int], list[Floats]] = {}
        """The sums of each push, float32 [sums, table size], by table, worker and step."""

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe all pushes and staged sums, also those for a worker's own peer."""
        push = WorkerTable.push_sums
        put = Staging.put
        take = Staging.take
        events = self._events
        finish = StepGradients._finish_ahead
        drop = StepGradients.drop_ahead
        check_finite = ComputeThread.check_finite

        async def on_push(table: WorkerTable, sums: list[PartialSum], **more: Any) -> StepOutcome:
            if (overlapped := more.get("overlapped")) is not None and overlapped.staged:
                pushes = self._pushed.setdefault((table.name, *table.me, more["step"]), [])
                ordered = sorted(sums, key=lambda one: one.microbatches.start)
                pushes.append(np.stack([one.values for one in ordered]))
            return await push(table, sums, **more)

        def on_accept(
            table: ShardTable, message: PushSums, slices: Sequence[Slice], *rest: Any
        ) -> list[Slice]:
            if message.staged:
                self._check(table, message, slices[0].index, rest[0])
            return accept_sums(table, message, slices, *rest)

        def on_put(staging: Staging, *arguments: Any) -> bool:
            stored = put(staging, *arguments)
            events["staged sums" if stored else "staged sums without room"] += 1
            return stored

        def on_take(staging: Staging, *arguments: Any) -> Floats | None:
            events["missing staged sums"] += (body := take(staging, *arguments)) is None
            return body

        async def on_finish(gradients: StepGradients, ahead: Any) -> Any:
            events["microbatches started ahead"] += 1
            return await finish(gradients, ahead)

        def on_drop(gradients: StepGradients) -> None:
            events["abandoned microbatches"] += gradients._ahead is not None
            drop(gradients)

        def on_check(thread: ComputeThread, result: StepResult, what: str) -> bool:
            events["overlapped gradients with NaN"] += thread.overlaps and not result.finite
            return check_finite(thread, result, what)

        with (
            mock.patch.object(WorkerTable, "push_sums", on_push),
            mock.patch("paramserver.shard.handlers.steps.accept_sums", on_accept),
            mock.patch.multiple(Staging, put=on_put, take=on_take),
            mock.patch.multiple(StepGradients, _finish_ahead=on_finish, drop_ahead=on_drop),
            mock.patch.object(ComputeThread, "check_finite", on_check),
        ):
            yield

    def _check(self, table: ShardTable, message: PushSums, index: int, values: Floats) -> None:
        self._events["pushes of staged sums"] += 1
        self._events["pushes of several staged sums"] += len(message.subtrees) > 1
        start, stop = table.bounds[index : index + 2]
        key = table.name, message.worker, message.incarnation, message.step
        if all(s[:, start:stop].tobytes() != values.tobytes() for s in self._pushed.get(key, ())):
            self._fail(
                f"slice {index} accepted sums of step {message.step} that {message.worker} has "
                "staged, but not pushed"
            )
