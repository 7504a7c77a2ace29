"""A run that loses slices restarts automatically, up to its restart limit."""

import contextlib
from pathlib import Path
from unittest import mock

import pytest

from paramserver.errors import SlicesLost
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan, Resume
from paramserver.training.driver.restarts import drive
from paramserver.training.result import Result
from tests.harness.cluster import plan_of, recipe_of

LOST = "lost peer-1 (2 of 5 slices)"


class FailingDriver(Driver):
    """A driver whose next ``left`` attempts fail with `SlicesLost`."""

    def __init__(self, plan: Plan, output: Path, left: int) -> None:
        self.plan = plan
        self.output = output
        self.left = left
        self._stop_reason = None

    async def run(self, result: Result) -> Result:
        if self.left:
            raise SlicesLost(LOST)
        return result

    def next_attempt(self, resume: Resume | None) -> Driver:
        assert resume is None
        return FailingDriver(self.plan, self.output, self.left - 1)


@pytest.fixture(scope="module")
def plan() -> Plan:
    return plan_of(recipe_of())


async def test_run_without_a_checkpoint_restarts_from_scratch(
    plan: Plan, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    drivers: list[Driver] = []
    result = Result("r", "iris")
    await drive(FailingDriver(plan, tmp_path, 2), result, drivers.append, restarts=3)
    assert (result.restarts, len(drivers)) == (2, 3)
    assert capsys.readouterr().err.splitlines() == [
        f"{LOST}; starting from scratch (restart 1/3)",
        f"{LOST}; starting from scratch (restart 2/3)",
    ]


@pytest.mark.parametrize("restarts", [0, 2])
async def test_exhausted_restarts_explain_how_to_continue(
    plan: Plan, tmp_path: Path, restarts: int
) -> None:
    result = Result("r", "iris")
    with pytest.raises(SlicesLost, match=r"5 slices.* no checkpoint"):
        await drive(FailingDriver(plan, tmp_path, 9), result, lambda _: None, restarts=restarts)
    assert result.restarts == restarts


async def test_stopping_run_does_not_restart(plan: Plan, tmp_path: Path) -> None:
    driver = FailingDriver(plan, tmp_path, 1)
    result = Result("r", "iris")
    driver._stop_reason = "SIGTERM"
    with pytest.raises(SlicesLost, match="start it again"):
        await drive(driver, result, lambda _: None, restarts=3)
    assert result.restarts == 0


async def test_stop_during_checkpoint_read_prevents_restart(
    plan: Plan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = FailingDriver(plan, tmp_path, 1)
    result = Result("r", "iris")
    monkeypatch.setattr(
        Plan, "latest_resume", lambda *_: setattr(driver, "_stop_reason", "SIGTERM")
    )
    with pytest.raises(SlicesLost, match="start it again"):
        await drive(driver, result, lambda _: None, restarts=3)
    assert result.restarts == 0


@pytest.mark.parametrize(("saves_every", "survives"), [(3, True), (4, False)])
async def test_script_counts_only_the_attempts_since_its_last_progress(
    tmp_path: Path, saves_every: int, survives: bool
) -> None:
    plan = mock.Mock(renews_restarts=True)
    result = Result("r", "iris")
    plan.latest_resume.return_value = None
    fail = FailingDriver.run

    async def save_and_fail(driver: FailingDriver, result: Result) -> Result:
        plan.log.newest = result.restarts // saves_every
        return await fail(driver, result)

    with mock.patch.object(FailingDriver, "run", save_and_fail), contextlib.suppress(SlicesLost):
        await drive(FailingDriver(plan, tmp_path, 20), result, lambda _: None, restarts=2)
    assert (result.restarts == 20) == survives
