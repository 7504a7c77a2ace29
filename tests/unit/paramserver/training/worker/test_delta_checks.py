"""Which deltas are discarded, and which make a worker lower its learning rate."""

from __future__ import annotations

import math
from unittest import mock

import pytest

from paramserver.base.spans import Span
from paramserver.config.spec.run import PretrainedLayer, TableRunSpec
from paramserver.config.spec.table import Optimizer
from paramserver.scheduler.dispatch.outliers import NormLimit
from paramserver.scheduler.messages import DeltaPlan, KnownAnswer
from paramserver.training.task import StepResult
from paramserver.training.worker.deltas.assignments import Trained
from paramserver.training.worker.deltas.checks import DeltaChecks, SuspiciousDelta
from paramserver.training.worker.deltas.schedule import LocalSchedule
from tests.harness.runs import spec

RATE = 0.5
RUN = spec("asp", microbatches=1, local_optimizer=Optimizer(learning_rate=RATE), untrained_loss=2.0)


def checks_of(schedule: LocalSchedule, limit: NormLimit, run: TableRunSpec = RUN) -> DeltaChecks:
    watch = mock.AsyncMock(known=KnownAnswer(1.0, 1.0), limit=lambda _: limit)
    return DeltaChecks(run, mock.Mock(), schedule, watch)


def plan_of(workers: int) -> DeltaPlan:
    return DeltaPlan([], False, 16, workers, 0, 10, 0, 0, None)


def step_with(loss: float = 1.0, gradient: float = 1.0) -> list[Trained]:
    return [Trained(0, 8, 1, StepResult(8, {"loss": 8 * loss}, step_norms=[gradient]), RATE)]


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
    plan = plan_of(workers)
    schedule = LocalSchedule(RUN)
    checks = checks_of(schedule, NormLimit())
    schedule.next_steps(plan, 0, [Span(0, 8)])
    with pytest.raises(SuspiciousDelta) as raised:
        checks.check(norm, step_with(loss))
    await checks.discard(raised.value, plan)
    schedule.next_steps(plan, 0, [Span(0, 8)])
    assert schedule.last_rate == rate


async def test_steep_steps_that_are_worse_than_untrained_are_discarded_once() -> None:
    checks = checks_of(LocalSchedule(RUN), NormLimit())
    cycle = step_with(loss=1.0) + step_with(loss=7.0, gradient=8.0)
    with pytest.raises(SuspiciousDelta) as raised:
        checks.check(1.0, cycle)
    assert raised.value.has_diverged
    await checks.discard(raised.value, plan_of(2))
    checks.check(1.0, cycle)


@pytest.mark.parametrize(
    ("loss", "gradient"),
    [pytest.param(4.0, 2.0, id="noisy loss"), pytest.param(1.0, 8.0, id="growing gradient")],
)
def test_a_high_loss_or_a_large_gradient_alone_is_no_divergence(
    loss: float, gradient: float
) -> None:
    checks_of(LocalSchedule(RUN), NormLimit()).check(1.0, step_with(loss, gradient))


def test_gradients_after_pretraining_are_not_compared_with_the_initial_one() -> None:
    run = RUN.model_copy(update={"pretraining": (PretrainedLayer(name="0", epochs=1),)})
    checks = checks_of(LocalSchedule(run), NormLimit(), run)
    checks.begin(1)
    checks.check(1.0, step_with(loss=4.0, gradient=8.0))


async def test_a_large_delta_counts_only_if_its_second_try_is_about_as_large() -> None:
    checks = checks_of(LocalSchedule(RUN), NormLimit())
    for norm in (1e3, 1e6):
        with pytest.raises(SuspiciousDelta) as raised:
            checks.check(norm, step_with())
        await checks.discard(raised.value, plan_of(2))
    checks.check(2e6, step_with())
    checks.record_pushed()
    checks.check(2e6, step_with())


def test_a_confirmed_gradient_explains_a_large_delta() -> None:
    limit = NormLimit()
    limit.confirm(1e3)
    checks_of(LocalSchedule(RUN), limit).check(1e3, step_with())
