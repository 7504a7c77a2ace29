"""Which discarded deltas make a worker lower its learning rate."""

from __future__ import annotations

import math
from unittest import mock

import pytest

from paramserver.base.spans import Span
from paramserver.client.exchange import Fragment
from paramserver.config.spec.table import Optimizer
from paramserver.scheduler.messages import DeltaNorm, DeltaPlan, NormHistory
from paramserver.training.task import StepResult
from paramserver.training.worker.deltas.assignments import Trained
from paramserver.training.worker.deltas.checks import DeltaChecks, SuspiciousDelta
from paramserver.training.worker.deltas.schedule import LocalSchedule
from tests.harness.runs import spec

RATE = 0.5
USUAL = DeltaNorm(1.0, 1, 8, RATE, 0)


@pytest.mark.parametrize(
    ("workers", "norm", "loss", "rate"),
    [
        pytest.param(2, 1.0, 1e6, RATE / 2, id="exploded loss"),
        pytest.param(2, math.nan, math.nan, RATE / 2, id="NaN"),
        pytest.param(2, 1e6, 3.0, RATE / 2, id="outlier that is worse than untrained"),
        pytest.param(2, 1e6, 1.0, RATE, id="mere outlier"),
        pytest.param(1, 1.0, 1e6, RATE, id="lone worker"),
    ],
)
async def test_only_a_worker_that_diverges_on_a_share_halves_its_rate(
    workers: int, norm: float, loss: float, rate: float
) -> None:
    optimizer = Optimizer(learning_rate=RATE)
    run = spec("asp", microbatches=1, local_optimizer=optimizer, untrained_loss=2.0)
    plan = DeltaPlan([], False, 16, workers, 0, 10, 0, 0, None, [NormHistory(USUAL, USUAL)])
    schedule = LocalSchedule(run)
    checks = DeltaChecks(run, mock.Mock(), schedule)
    (whole,) = Fragment.split(run.table, 1)
    schedule.next_steps(plan, 0, [Span(0, 8)])
    with pytest.raises(SuspiciousDelta) as raised:
        checks.check(plan, whole, norm, [Trained(0, 8, 1, StepResult(8, {"loss": 8 * loss}))])
    await checks.discard(raised.value, plan)
    schedule.next_steps(plan, 0, [Span(0, 8)])
    assert schedule.last_rate == rate
