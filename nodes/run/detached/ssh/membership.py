"""Adds hosts to a run in progress, and removes them.

A command only edits the run's record. Whichever command has the lock of the run's directory tells the
daemons: an attached one, or else this one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from nodes.run.detached.ssh.connection import SshRun
from nodes.run.detached.ssh.record import RunRecord
from paramserver.base import POLL_INTERVAL, echo, in_background
from paramserver.config import split_address
from paramserver.errors import DirectoryInUse, NotReady, TryAgain, UserError
from paramserver.launch import LOCALHOST, SurveyedHost
from paramserver.remote import survey_hosts
from paramserver.training import RunDirectory

PATIENCE = 10
"""How long a command waits for a change of the hosts, as a multiple of ``recovery_timeout``."""


def survey_new_host(record: RunRecord, host: str) -> SurveyedHost:
    """Install a run's packages on ``host``, and test it against the run's other hosts. Blocks.

    Raises:
        UserError: The run already has that host.
        NotReady: It cannot be used, or cannot connect to the driver's host.
    """
    info = record.read()
    info.require_compatible()
    if host in info.hosts or info.appointment is None:
        raise UserError(f"run {info.daemons.run} already has {host}, or has not started")
    names = [*(name for name, other in info.hosts.items() if other.address), host]
    config = info.config.model_copy(update={"hosts": names, "tunnel": False})
    ready = {one.name: one for one in survey_hosts(config, info.packages, None) if one.is_ready}
    if host not in ready:
        raise NotReady(f"{host} is not ready, so it was not added")
    driver = ready.get(info.appointment.host)
    address = split_address(info.appointment.address)[0]
    if host != LOCALHOST and driver is not None and driver.address != address:
        raise NotReady(f"{host} cannot connect to the driver's host {driver.name} at {address}")
    return ready[host]


async def add_host(run: SshRun, host: SurveyedHost) -> None:
    """Add a host from `survey_new_host`, and wait until its daemon has reached the driver's host."""
    state = await run.runs.state(run.name)
    if state is None or state.ended:
        raise UserError(f"run {run.name} has ended")
    with run.record.editing() as info:
        info.hosts[host.name] = host
        info.removed.pop(host.name, None)
        if host.name not in info.proposers:
            info.proposers += (host.name,)
    if host.name == LOCALHOST:  # its daemon belongs to the attached command
        return
    login = run.log_in(host.name)

    async def has_joined() -> bool:
        if login.has_ended:
            raise NotReady(f"{host.name} cannot join: {login.error}")
        report = await run.failover.report(host.name)
        return report is not None and report.has_heard

    await _manage_until(run, has_joined, f"{host.name} to reach the driver's host")


async def remove_host(run: SshRun, host: str) -> None:
    """Remove a host, and wait until it has left, or until the run goes on without it.

    Raises:
        UserError: The run has no such host, or cannot do without it.
    """
    info = run.record.read()
    if host not in info.hosts:
        raise UserError(f"run {run.name} has no host {host}; it has {', '.join(info.hosts)}")
    await run.wait_for_logins(
        name for name, one in info.hosts.items() if one.is_ready or name == host
    )
    await run.find_driver()  # if the hosts have elected this one, it must hand the run over
    login = run.logins[host]
    if len(info.hosts) == 1 and login.address is not None:
        raise UserError(f"{host} is the run's last host: `paramserver runs stop` ends the run")
    if not any(other.address for other in run.logins.values() if other is not login):
        raise NotReady(
            f"no other host of run {run.name} answers: try again later, or give the run up with "
            "`paramserver runs delete --force`"
        )
    with run.record.editing() as info:
        info.removed[host] = info.hosts.pop(host)
    login.restarts = False

    async def has_left() -> bool:
        appointment = run.record.read().appointment
        if appointment is None or host in (appointment.host, *appointment.hosts):
            return False
        await run.wait_for_logins([appointment.host])
        report = await run.failover.report()
        return report is not None and report.version == appointment.version and not login.address

    await _manage_until(run, has_left, f"{host} to hand its work to the other hosts")
    if login.error is None:  # its daemon has deleted its files
        run.record.forget_hosts([host])


async def _manage_until(run: SshRun, is_done: Callable[[], Awaitable[bool]], what: str) -> None:
    """Wait for ``what``, and manage the hosts meanwhile unless another command does."""
    echo(f"waiting for {what}")
    patience = PATIENCE * run.record.read().daemons.cluster.recovery_timeout
    now = asyncio.get_running_loop().time
    deadline = now() + patience
    managing = None
    async with contextlib.AsyncExitStack() as stack:
        while not await is_done() and not run.record.read().is_closed:
            if managing is None:
                with contextlib.suppress(DirectoryInUse):
                    stack.enter_context(RunDirectory(run.directory, resuming=True))
                    managing = await stack.enter_async_context(in_background(run.manage_hosts()))
            elif managing.done():
                managing.result()
            if now() > deadline:
                raise TryAgain(
                    f"waited {patience:g} s for {what}: `paramserver runs attach` goes on waiting"
                )
            await asyncio.sleep(POLL_INTERVAL)
