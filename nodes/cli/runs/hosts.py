"""The commands ``paramserver runs add-host`` and ``remove-host``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated

import typer

from nodes.cli.runs.selection import RequiredRun, call_with, find_record
from nodes.run import RunRecord, SshRun, add_host, remove_host, survey_new_host
from paramserver.base import echo
from paramserver.cli import Json, interruptible, print_result
from paramserver.config import check_host
from paramserver.errors import UserError

Host = Annotated[str, typer.Argument(metavar="HOST", help="The machine, as in --hosts.")]


def add(run: RequiredRun, host: Host, json_: Json = False) -> None:
    """Add a machine to a run over SSH. The others train on while it installs the packages.

    Examples:
        paramserver runs add-host NAME gpu-box
    """
    try:
        check_host(host)
    except ValueError as error:
        raise UserError(str(error)) from None
    record = _require_record(run)
    call_with(SshRun.connect(record), SshRun.find_driver)  # which the new host must reach
    with interruptible():
        surveyed = survey_new_host(record, host)
    _change(record, lambda opened: add_host(opened, surveyed), json_=json_)


def remove(run: RequiredRun, host: Host, json_: Json = False) -> None:
    """Take a machine out of a run over SSH, or declare that an unreachable one is gone.

    If it runs the driver, the run stops at a checkpoint, and continues on another host.

    Examples:
        paramserver runs remove-host NAME gpu-box
    """
    _change(_require_record(run), lambda opened: remove_host(opened, host), json_=json_)


def _require_record(run: str) -> RunRecord:
    record = find_record(run)
    if record is None or record.read().is_closed:
        raise UserError(f"{run} is not a run in progress whose driver is on an SSH host")
    return record


def _change(record: RunRecord, change: Callable[[SshRun], Awaitable[None]], *, json_: bool) -> None:
    call_with(SshRun.connect(record), change)
    info = record.read()
    hosts = [] if info.is_closed else list(info.hosts)
    if hosts:
        echo(f"run {info.daemons.run} now has {', '.join(hosts)}")
    print_result({"run": info.daemons.run, "hosts": hosts}, [], json_=json_)
