"""The attempts of a run: if the last copy of some slices is lost, it goes on by itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from nodes.driver.driver import Driver
from nodes.driver.plan import Plan, Resume
from nodes.driver.resume import read
from paramserver.base.wording import echo
from paramserver.checkpoint.files import CHECKPOINTS_DIR, list_checkpoints, load_latest
from paramserver.errors import BadCheckpoint, SlicesLost
from paramserver.training.result import Result

RESTARTS = 3
"""How often a run on peers of its own goes on by itself, unless ``train.max_restarts`` says otherwise."""


async def drive(
    driver: Driver, result: Result, on_driver: Callable[[Driver], None], *, restarts: int
) -> Result:
    """Drive a run to its end, in up to ``restarts`` attempts more if slices are lost.

    Each goes on from the newest checkpoint, or begins again from the first weights if there is none.
    ``on_driver`` is called with the driver of each attempt.

    Raises:
        SlicesLost: slices were lost once more, or while the run was to stop; the text has the command
            that goes on.
        ParamserverError: as `Driver.run`.
    """
    while True:
        on_driver(driver)
        try:
            return await driver.run(result)
        except SlicesLost as error:
            if driver.stopping or result.restarts >= restarts:
                raise SlicesLost(f"{error}; {_advice(driver.plan, driver.output)}") from error
            lost = str(error)
        loop = asyncio.get_running_loop()
        resume = await loop.run_in_executor(None, newest, driver.plan, driver.output)
        if driver.stopping:  # asked meanwhile
            raise SlicesLost(f"{lost}; {_advice(driver.plan, driver.output)}")
        result.restarts += 1
        place = f"going on from {resume.checkpoint.directory}" if resume else "beginning again"
        echo(f"{lost}; {place} (restart {result.restarts}/{restarts})")
        driver = driver.next_attempt(resume)


def newest(plan: Plan, output: Path) -> Resume | None:
    """Read the newest checkpoint of a run; None if it has none.

    If the run was resumed, the folder may have newer ones that were given up. So it is one made since,
    or else the one that the run was resumed from.

    Raises:
        BadCheckpoint: all are damaged.
    """
    since = plan.resume.attempt if plan.resume is not None else 0
    if list_checkpoints(output / CHECKPOINTS_DIR, since):
        try:
            return read(load_latest(output, echo, since), plan, output)
        except BadCheckpoint:
            if plan.resume is None:
                raise
    return plan.resume


def _advice(plan: Plan, output: Path) -> str:
    command = plan.command_to_go_on(output)
    if command is None:
        return "it has no checkpoint: start it again"
    return f"go on from its last checkpoint with `{command}`"
