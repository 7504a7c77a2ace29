"""Restarts a run if all replicas of a slice are lost, or if the checkpoint that it loads is damaged."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from paramserver.base import echo, pluralize
from paramserver.errors import BadCheckpoint, SlicesLost, WorkersOutOfMemory
from paramserver.training.driver.base import BaseDriver
from paramserver.training.driver.spreading import Outgrown
from paramserver.training.result import Result


async def drive[D: BaseDriver](
    driver: D, result: Result, on_driver: Callable[[D], None], *, restarts: int
) -> Result:
    """Drive a run to its end, starting a new attempt whenever slices are lost.

    Each new attempt resumes from the latest checkpoint, or starts from scratch if there is none.

    Args:
        driver: The driver of the first attempt.
        result: Updated as the run progresses.
        on_driver: Called with the driver of each attempt before it starts.
        restarts: Maximum number of additional attempts. A script needs one whenever its only worker
            dies, so only its attempts since the last one that has committed a checkpoint count.
            An attempt that ends with `WorkersOutOfMemory` never counts.

    Returns:
        ``result``.

    Raises:
        SlicesLost: Slices were lost with no restarts left, or while the run was stopping. The
            message includes the command that resumes the run.
        BadCheckpoint: No intact checkpoint is left to resume from.
        ParamserverError: See `BaseDriver.run`.
    """
    loop = asyncio.get_running_loop()
    limit = restarts
    while True:
        on_driver(driver)
        log = driver.plan.log
        newest = log.newest if log else None
        try:
            return await driver.run(result)
        except Outgrown:
            driver = driver.next_attempt(
                await loop.run_in_executor(None, driver.plan.latest_resume)
            )
            continue
        except SlicesLost as error:
            is_free = isinstance(error, WorkersOutOfMemory)
            if restarts and driver.plan.renews_restarts and log and log.newest != newest:
                limit = result.restarts + 1 + restarts
            elif is_free:
                limit += 1
            if driver.stopping or result.restarts >= limit:
                raise error.with_advice(f"; {_advice(driver)}") from error
            lost = str(error)
        except BadCheckpoint as error:
            if driver.started or driver.plan.resume is None:
                raise
            older = await loop.run_in_executor(None, driver.plan.resume.fall_back, error)
            driver = driver.next_attempt(older)
            continue
        resume = await loop.run_in_executor(None, driver.plan.latest_resume)
        if driver.stopping:  # a stop was requested while the checkpoint loaded
            raise SlicesLost(lost).with_advice(f"; {_advice(driver)}")
        result.restarts += 1
        action = (
            f"resuming from {resume.checkpoint.directory}" if resume else "starting from scratch"
        )
        if is_free:
            repeated = result.steps - (resume.checkpoint.run["steps"] if resume else 0)
            echo(f"{lost}; {action}, which repeats {pluralize(repeated, 'step')}")
        else:
            echo(f"{lost}; {action} (restart {result.restarts}/{limit})")
        driver = driver.next_attempt(resume)


def _advice(driver: BaseDriver) -> str:
    command = driver.plan.resume_command(driver.output)
    if command is None:
        return "the run has no checkpoint: start it again"
    return f"resume from the last checkpoint with `{command}`"
