"""Decides where the driver of a run over SSH runs, and hands the run to that host."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shlex
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from nodes.run.detached.handle import OpenRun, ProjectWriter
from nodes.run.detached.inputs import RunInputs
from nodes.run.detached.ssh.connection import SshRun
from nodes.run.detached.ssh.record import RunRecord, SshRunInfo, find_records
from nodes.run.driver.hosts import survey_for
from nodes.run.driver.peers import daemon_cluster, plan_peers
from nodes.run.driver.session import Session
from nodes.run.progress_bar import show_transfer
from nodes.run.settings import RunSettings
from nodes.run.variables import sent_variables
from paramserver import __version__
from paramserver.base import POLL_INTERVAL, echo
from paramserver.checkpoint import ObjectUrl
from paramserver.config import is_loopback
from paramserver.errors import NotReady, ParamserverError, UserError
from paramserver.launch import LOCALHOST, SurveyedHost
from paramserver.remote import DaemonSettings, choose_port
from paramserver.rpc import PROTOCOL


def choose_driver(
    session: Session[Any],
    settings: RunSettings,
    script: Path | None,
    *,
    detach: bool,
) -> str | None:
    """Prepare the hosts, and return the driver's host, or None if the driver must stay here. Blocks.

    Args:
        session: The run's session, which gets the `Survey`.
        settings: The run's settings.
        script: The file of the script that the workers run; None for a recipe.
        detach: True if the driver may not stay here.

    Raises:
        UserError: The settings are invalid, or contradict each other.
        NotReady: No host can run the driver, and it may not stay here.
    """
    config = settings.launch.ssh
    if config.driver not in (None, LOCALHOST, *config.hosts):
        raise UserError(f"--driver (launch.ssh.driver): {config.driver} is not among --hosts")
    sent_variables(settings.launch)  # reports a missing value before the hosts install anything
    demand = "--detach" if detach else None
    if config.driver not in (None, LOCALHOST):
        demand = f"--driver {config.driver}"
    reason = _reason_to_stay(settings, session.location)
    if reason is not None and demand is not None:
        raise UserError(f"{demand}: the driver must run on this machine, because {reason}")
    if reason is None:
        plan = partial(plan_peers, run=session.result.run, directory=session.directory)
        session.survey = survey_for(settings, plan, script)
        try:
            return _first_reachable(session.survey.hosts, config.driver)
        except NotReady as error:
            if demand is not None:
                raise NotReady(f"{demand}: {error}") from None
            reason = str(error)
    if set(config.hosts) - {LOCALHOST}:
        echo(f"warning: this machine must stay on: the driver runs here, because {reason}")
    return None


def _reason_to_stay(settings: RunSettings, location: Path) -> str | None:
    config = settings.launch.ssh
    cluster = settings.cluster
    reasons = {
        "--driver is localhost": config.driver == LOCALHOST,
        "--hosts names no other machine": set(config.hosts) == {LOCALHOST},
        "launch.ssh.tunnel is set": config.tunnel,
        "it needs your credentials for the output's URL": isinstance(location, ObjectUrl),
        "other workers may join it here": not is_loopback(cluster.host),
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def _first_reachable(hosts: Sequence[SurveyedHost], wanted: str | None) -> str:
    """Return the first remote host that all others can connect to, or raise `NotReady`."""
    ready = [host for host in hosts if host.is_ready and host.name != LOCALHOST]
    candidates = [host for host in ready if wanted in (None, host.name)]
    if not candidates:
        raise NotReady("it is not ready" if wanted else "no other host is ready")
    for host in candidates:
        if host.address is not None:
            return host.name
    raise NotReady(f"the hosts cannot connect to {wanted or 'each other'}")


@contextlib.contextmanager
def for_hosts(
    session: Session[Any],
    settings: RunSettings,
    driver: str,
    prepare: Callable[[Path], contextlib.AbstractContextManager[RunInputs]],
    open_receiver: Callable[[RunRecord], ProjectWriter | None],
    *,
    detach: bool,
) -> Iterator[OpenRun]:
    """Record a new run, and yield the connection that submits it. Blocks.

    Args:
        session: The run's open session, after `choose_driver`.
        settings: The run's settings.
        driver: The driver's host.
        prepare: Provides the run's inputs, given `RunRecord.project`.
        open_receiver: Returns what receives the script's files, if anything does.
        detach: True if this command leaves at once, so that ``localhost`` does not train yet.
    """
    # The new record replaces those from before a resume, which may have had other hosts.
    caching = {host for old in find_records(session.result.run) for host in old.read().caching}
    record = RunRecord.create(session.result.run)
    has_begun = False

    @contextlib.asynccontextmanager
    async def submitting(inputs: RunInputs) -> AsyncIterator[SshRun]:
        nonlocal has_begun
        has_begun = True  # even a failed submission may leave data on the hosts
        async with SshRun.connect(record, open_receiver(record)) as run:
            try:
                await _hand_over(run, driver, inputs, with_localhost=not detach)
                if detach:
                    await run.failover.wait_for_copy()
            except BaseException:
                await run.delete()
                raise
            echo(f"{driver} drives run {run.name}, which goes on if this machine leaves")
            if not detach:
                attach = shlex.join(["paramserver", "runs", "attach", str(run.directory)])
                echo(f"Ctrl-C stops it; if you close the terminal, come back with `{attach}`")
            yield run

    try:
        with prepare(record.project) as inputs:
            info = _describe(record, session, settings, inputs)
            info.caching = caching
            record.write(info)
            yield submitting(inputs)
    finally:
        if not has_begun:
            record.delete()


def _describe(
    record: RunRecord, session: Session[Any], settings: RunSettings, inputs: RunInputs
) -> SshRunInfo:
    survey = session.survey
    assert survey is not None
    assert inputs.templates is not None
    daemons = DaemonSettings(
        run=session.result.run,
        submission=record.folder.name,
        cluster=daemon_cluster(settings.cluster),
        secret=secrets.token_hex(32),
        module=inputs.driver,
        templates=inputs.templates,
        variables=sent_variables(settings.launch),
        port=choose_port(),
    )
    return SshRunInfo(
        directory=session.directory.resolve(),
        daemons=daemons,
        config=settings.launch.ssh,
        packages=survey.packages,
        status_port=settings.status.port,
        hosts={host.name: host for host in survey.hosts},
        proposers=tuple(host.name for host in survey.hosts),
        origin=session.origin,
        release=__version__,
        protocol=PROTOCOL,
        is_submitting=True,
    )


async def _hand_over(run: SshRun, driver: str, inputs: RunInputs, *, with_localhost: bool) -> None:
    """Start the hosts' daemons, and submit the run to the host ``driver``.

    The daemons learn which host drives the run before this returns, because the user's machine may
    disconnect afterward.
    """
    ready = [name for name, host in run.record.read().hosts.items() if host.is_ready]
    await run.wait_for_logins(name for name in ready if with_localhost or name != LOCALHOST)
    login = run.logins[driver]
    try:
        await run.failover.start(driver)
    except ParamserverError as error:
        await asyncio.sleep(POLL_INTERVAL)  # in which ssh may say why
        # Over a shared connection, only its master hears that the server refuses to forward.
        guess = f"{error}; if its SSH server refuses `ssh -L`, add --driver localhost"
        raise NotReady(f"cannot start the driver on {driver}: {login.error or guess}") from None
    await run.copy.submit(run.runs, inputs.recipe, inputs.files, show_transfer)
    with run.record.editing() as info:
        info.is_submitting = False
