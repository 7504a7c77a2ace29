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
    choose_driver,
    find_records,
    for_hosts,
    read_marker,
)
from paramserver.base import echo
from paramserver.cli import interruptible
from paramserver.errors import UserError

if TYPE_CHECKING:
    from nodes.cli.train import Foreground
    from nodes.run import Receiver, RunInputs, RunSettings, Session


def open_receiver(record: RunRecord) -> Receiver | None:
    """Return what writes a script's returned files into the project, if the run returns any."""
    if not record.project.exists():
        return None
    from nodes.frameworks import FileReceiver  # slow to import

    return FileReceiver(record.project)


def rejoin(command: Foreground, directory: Path, *, auto: bool, detach: bool) -> bool:
    """Follow the run in ``directory`` if its hosts still have it, and return whether they did.

    Raises:
        UserError: They do, and the command lacks ``--resume auto``. It would start a second run.
    """
    marker = read_marker(directory)
    for record in find_records(marker.run) if marker is not None else ():
        info = record.read()
        if info.is_closed or info.directory != directory.resolve():
            continue
        name = info.daemons.run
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


def submit_to_hosts(
    command: Foreground,
    session: Session[Any],
    settings: RunSettings,
    inputs: Callable[[Path], contextlib.AbstractContextManager[RunInputs]],
    *,
    script: Path | None = None,
    follows: bool = False,
    detach: bool,
) -> bool:
    """Hand a run to its hosts and follow it, or return False if this process must drive it.

    The arguments are those of `choose_driver` and `for_hosts`.
    """
    with interruptible():
        driver = choose_driver(session, settings, script, follows=follows, detach=detach)
    if driver is not None:
        prepare = for_hosts(session, settings, driver, inputs, open_receiver, detach=detach)
        command.submit(session, settings, prepare, detach=detach)
    return driver is not None
