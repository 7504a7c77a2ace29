"""Restart a run from its latest checkpoint when all replicas of a slice are lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from paramserver.base import echo
from paramserver.checkpoint import CHECKPOINTS_DIR, list_checkpoints, load_latest
from paramserver.errors import BadCheckpoint, SlicesLost
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan, Resume
from paramserver.training.result import Result
from paramserver.training.task import Task


async def drive(
    driver: Driver, result: Result, on_driver: Callable[[Driver], None], *, restarts: int
) -> Result:
    """Drive a run to its end, starting a new attempt whenever slices are lost.

    Each new attempt resumes from the latest checkpoint, or starts from scratch if there is none.

    Args:
        driver: The driver of the first attempt.
        result: Updated as the run progresses.
        on_driver: Called with the driver of each attempt before it starts.
        restarts: Maximum number of additional attempts.

    Returns:
        ``result``.

    Raises:
        SlicesLost: Slices were lost with no restarts left, or while the run was stopping. The
            message includes the command that resumes the run.
        ParamserverError: See `Driver.run`.
    """
    while True:
        on_driver(driver)
        try:
            return await driver.run(result)
        except SlicesLost as error:
            if driver.stopping or result.restarts >= restarts:
                raise SlicesLost(f"{error}; {_advice(driver)}") from error
            lost = str(error)
        loop = asyncio.get_running_loop()
        resume = await loop.run_in_executor(None, latest_resume, driver.plan, driver.output)
        if driver.stopping:  # a stop was requested while the checkpoint loaded
            raise SlicesLost(f"{lost}; {_advice(driver)}")
        result.restarts += 1
        action = (
            f"resuming from {resume.checkpoint.directory}" if resume else "starting from scratch"
        )
        echo(f"{lost}; {action} (restart {result.restarts}/{restarts})")
        driver = driver.next_attempt(resume)


def latest_resume(plan: Plan[Task], output: Path) -> Resume | None:
    """Load the run's latest checkpoint; return None if it has none.

    A resumed run ignores checkpoints of earlier attempts that are newer than the one it resumed from.

    Raises:
        BadCheckpoint: All checkpoints are corrupt.
    """
    since = plan.resume.attempt if plan.resume is not None else 0
    if list_checkpoints(output / CHECKPOINTS_DIR, since):
        try:
            return Resume.load(load_latest(output, echo, since), plan.task, output)
        except BadCheckpoint:
            if plan.resume is None:
                raise
    return plan.resume


def _advice(driver: Driver) -> str:
    command = driver.plan.resume_command(driver.output)
    if command is None:
        return "the run has no checkpoint: start it again"
    return f"resume from the last checkpoint with `{command}`"
