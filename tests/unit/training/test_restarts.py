"""A run that loses slices goes on by itself, as often as it may."""

from pathlib import Path

import pytest

from paramserver.errors import SlicesLost
from paramserver.training.driver import restarts as restarts_module
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan, Resume
from paramserver.training.driver.restarts import drive
from paramserver.training.result import Result
from tests.harness.cluster import plan_of, recipe_of

LOST = "lost peer-1 (2 of 5 slices)"


class Unlucky(Driver):
    """The driver of an attempt that loses slices, unless ``left`` attempts did so before."""

    def __init__(self, plan: Plan, output: Path, left: int) -> None:
        self.plan, self.output, self.left = plan, output, left
        self._stop_reason = None

    async def run(self, result: Result) -> Result:
        if self.left:
            raise SlicesLost(LOST)
        return result

    def next_attempt(self, resume: Resume | None) -> Driver:
        assert resume is None
        return Unlucky(self.plan, self.output, self.left - 1)


@pytest.fixture(scope="module")
def plan() -> Plan:
    return plan_of(recipe_of())


async def test_a_run_without_a_checkpoint_begins_again(
    plan: Plan, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    drivers: list[Driver] = []
    result = Result("r", "iris")
    await drive(Unlucky(plan, tmp_path, 2), result, drivers.append, restarts=3)
    assert (result.restarts, len(drivers)) == (2, 3)
    assert capsys.readouterr().err.splitlines() == [
        f"{LOST}; starting from scratch (restart 1/3)",
        f"{LOST}; starting from scratch (restart 2/3)",
    ]


@pytest.mark.parametrize("restarts", [0, 2])
async def test_a_run_that_may_not_go_on_says_how_to(
    plan: Plan, tmp_path: Path, restarts: int
) -> None:
    result = Result("r", "iris")
    with pytest.raises(SlicesLost, match=r"5 slices\); the run has no checkpoint: start it again"):
        await drive(Unlucky(plan, tmp_path, 9), result, lambda _: None, restarts=restarts)
    assert result.restarts == restarts


async def test_a_run_that_was_to_stop_does_not_begin_again(plan: Plan, tmp_path: Path) -> None:
    driver, result = Unlucky(plan, tmp_path, 1), Result("r", "iris")
    driver._stop_reason = "SIGTERM"
    with pytest.raises(SlicesLost, match="start it again"):
        await drive(driver, result, lambda _: None, restarts=3)
    assert result.restarts == 0


async def test_a_run_that_is_to_stop_while_its_checkpoint_is_read_does_not_begin_again(
    plan: Plan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, result = Unlucky(plan, tmp_path, 1), Result("r", "iris")
    monkeypatch.setattr(
        restarts_module, "latest_resume", lambda *_: setattr(driver, "_stop_reason", "SIGTERM")
    )
    with pytest.raises(SlicesLost, match="start it again"):
        await drive(driver, result, lambda _: None, restarts=3)
    assert result.restarts == 0
