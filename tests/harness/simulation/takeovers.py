"""Checks that the scheduler does not trust the old speed of a BSP worker after a takeover."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from unittest import mock

from paramserver.base import Span
from paramserver.scheduler.dispatch.step import BspSteps, WindowAssignment
from paramserver.scheduler.state.records import Worker
from paramserver.scheduler.state.workers import Workers


@contextlib.contextmanager
def checked_takeovers(fail: Callable[[str], None]) -> Iterator[None]:
    """Call ``fail`` if a worker that lost its microbatches gets new ones by an uncalibrated speed.

    Such a worker would stall another step. The weights would still be right, so no check of the
    result can see this. A worker without any speed may get microbatches, if there is no other worker.
    """
    reclaim = BspSteps.reclaim
    admit = BspSteps.admit
    distribute = WindowAssignment.distribute
    uncalibrated: dict[int, Worker] = {}  # by identity: each replica has its own record of a worker

    def on_reclaim(steps: BspSteps, worker: Worker, workers: Workers) -> None:
        uncalibrated[id(worker)] = worker
        reclaim(steps, worker, workers)

    def on_calibrated(steps: BspSteps, worker: Worker, stride: int, workers: Workers) -> None:
        uncalibrated.pop(id(worker), None)
        admit(steps, worker, stride, workers)

    def on_distribute(
        window: WindowAssignment, gaps: list[Span], workers: Sequence[Worker], counts: list[int]
    ) -> None:
        for worker, count in zip(workers, counts, strict=True):
            if count and id(worker) in uncalibrated:
                del uncalibrated[id(worker)]
                if worker.speed is not None:
                    fail(f"{worker.id} got microbatches by its speed from before a takeover")
        distribute(window, gaps, workers, counts)

    with (
        mock.patch.object(BspSteps, "reclaim", on_reclaim),
        mock.patch.object(BspSteps, "admit", on_calibrated),
        mock.patch.object(WindowAssignment, "distribute", on_distribute),
    ):
        yield
