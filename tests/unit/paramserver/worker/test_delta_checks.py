"""Which deltas are held back, and what follows."""

from __future__ import annotations

import math
from unittest import mock

import pytest

from paramserver.scheduler.messages import KnownAnswer
from paramserver.training.task import StepResult
from paramserver.worker.deltas.assignments import Trained
from paramserver.worker.deltas.checks import DeltaChecks, SuspiciousDelta


class Checked:
    """The checks of a worker whose known-answer test had a gradient and an update of the norm 1."""

    def __init__(self) -> None:
        self.reporter = mock.Mock()
        self.watch = mock.AsyncMock(known=KnownAnswer(1.0, 1.0))
        self.checks = DeltaChecks(self.reporter, self.watch)

    async def pushes(self, norm: float, loss: float = 1.0, gradient: float = 1.0) -> bool:
        result = StepResult(8, {"loss": 8 * loss}, math.isfinite(loss), step_norms=[gradient])
        try:
            self.checks.check(norm, [Trained(0, 8, 1, result, 1.0)])
        except SuspiciousDelta as delta:
            await self.checks.hold(delta, 0)
            return False
        self.checks.record_pushed()
        return True


async def test_no_loss_and_no_gradient_is_too_large_for_a_push() -> None:
    worker = Checked()
    assert await worker.pushes(1e6, loss=1e9, gradient=1e6)
    assert await worker.pushes(1e6), "a momentum carries that gradient on"
    worker.watch.test_local_steps.assert_not_called()


async def test_an_unexplained_delta_counts_once_the_device_has_passed_and_repeated_it() -> None:
    worker = Checked()
    assert [await worker.pushes(norm) for norm in (1e3, 1e6, 2e6, 2e6)] == [
        False,
        False,
        True,
        False,
    ]
    assert worker.watch.test_local_steps.await_count == 3
    worker.reporter.record_non_finite.assert_not_called()


@pytest.mark.parametrize(("norm", "loss"), [(math.nan, 1.0), (math.inf, 1.0), (1.0, math.nan)])
async def test_only_a_second_delta_that_is_not_finite_is_reported(norm: float, loss: float) -> None:
    worker = Checked()
    for reports in 0, 1:
        assert not await worker.pushes(norm, loss)
        assert worker.reporter.record_non_finite.call_count == reports
