"""The part of ``train`` and ``run`` that hands a run to its SSH hosts."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodes.run import (
    Download,
    RunRecord,
    SshRun,
    awaits_files,
    choose_driver,
    find_records,
    for_hosts,
    read_marker,
)
from paramserver.base import echo, run_loop
from paramserver.cli import interruptible
from paramserver.errors import DirectoryInUse, UserError
from paramserver.training import RunDirectory

if TYPE_CHECKING:
    from nodes.cli.foreground import Foreground
    from nodes.run import ProjectWriter, RunInputs, RunSettings, Session


def open_receiver(record: RunRecord) -> ProjectWriter | None:
    """Return the `ProjectWriter` for the files of a run's script, or None if it returns none."""
    if not (record.project.exists() and record.read().is_compatible):
        return None
    from nodes.frameworks import FileReceiver  # slow to import

    try:
        return FileReceiver(record.project, record.read().directory)
    except FileNotFoundError:
        if not record.read().is_closed:  # by a command that has just fetched the run
            raise
        return None


def rejoin(command: Foreground, directory: Path, *, auto: bool, detach: bool) -> bool:
    """Attach to the run in ``directory`` if it is still on its SSH hosts, and return True if it was.

    That requires ``--resume auto``. Without it the command would start a second run, so this function
    raises `UserError`.
    """
    marker = read_marker(directory)
    for record in find_records(marker.run) if marker is not None else ():
        name = record.read().daemons.run
        if awaits_files(directory, name):
            record.relocate(directory)
        info = record.read()
        if info.is_closed or info.directory != directory.resolve():
            continue
        if info.is_submitting:
            with interruptible():
                run_loop(_discard_submission(record))
            continue
        if not auto:
            raise UserError(
                f"run {name} is still on its hosts: `paramserver runs attach "
                f"{shlex.quote(str(directory))}` follows it, and fetches its newest checkpoint"
            )
        echo(f"warning: run {name} is still on its hosts, with the code and settings of its start")
        command.result.run = name
        if detach:
            command.report_detached()
        else:
            opening = SshRun.connect(record, open_receiver(record))
            command.attach(has_submitted=True).follow(
                opening, lambda run: Download(run.name, directory)
            )
        return True
    return False


async def _discard_submission(record: RunRecord) -> None:
    """Delete the remains of a run whose command was killed while it was submitting the run."""
    with contextlib.suppress(DirectoryInUse), RunDirectory(record.read().directory, resuming=True):
        if record.read().is_submitting:
            async with SshRun.connect(record) as run:
                echo(f"discarding run {run.name}, which has not reached its hosts")
                await run.delete()


def submit_to_hosts(
    command: Foreground,
    session: Session[Any],
    settings: RunSettings,
    inputs: Callable[[Path], contextlib.AbstractContextManager[RunInputs]],
    *,
    script: Path | None = None,
    detach: bool,
) -> bool:
    """Hand a run to its hosts and follow it, or return False if this process must drive it.

    The arguments are those of `choose_driver` and `for_hosts`.
    """
    with interruptible():
        driver = choose_driver(session, settings, script, detach=detach)
    if driver is not None:
        prepare = for_hosts(session, settings, driver, inputs, open_receiver, detach=detach)
        command.submit(session, settings, prepare, detach=detach)
    return driver is not None
