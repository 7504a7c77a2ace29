"""Resolves the run that a ``paramserver runs`` subcommand names, and reads its state."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from nodes.cli.over_ssh import open_receiver
from nodes.run import (
    RECIPE_FILE,
    RECIPE_HEADER,
    ClusterRun,
    DetachedRun,
    Download,
    OpenRun,
    RunRecord,
    SshRun,
    awaits_files,
    final_state,
    find_records,
    read_marker,
)
from paramserver.base import open_file, run_loop
from paramserver.checkpoint import newest_manifest
from paramserver.cli import (
    ClusterOptions,
    ClusterTarget,
    connect_operator,
    interruptible,
    resolve_cluster,
    run_operator,
)
from paramserver.client import Operator
from paramserver.config import RunSpec
from paramserver.coordination import is_name
from paramserver.errors import NotReady, ParamserverError, UserError
from paramserver.launch import find_local_run
from paramserver.remote import (
    MIN_VOTERS,
    ClusterRuns,
    DaemonRole,
    RunState,
    connect_stored_runs,
    voters,
)
from paramserver.remote.daemon.messages import Appointment, DaemonReport
from paramserver.training import RUNS, read_submitted

ENDED = ("done", "stopped", "failed")
"""The statuses of a run that has ended."""

LISTING_TIMEOUT = 30.0
"""Seconds for which a listing waits for the host of a run over SSH."""

RUN_HELP = "The run's name or directory."
RequiredRun = Annotated[str, typer.Argument(metavar="RUN", help=RUN_HELP)]
Run = Annotated[
    str | None,
    typer.Argument(metavar="RUN", help=f"{RUN_HELP} Needed only if there are several runs."),
]


class SelectedRun(NamedTuple):
    """A run that the user has named.

    Attributes:
        name: The run's name.
        directory: Its directory on this machine, which may not exist yet.
        place: Its cluster, or the connection to its own hosts, or else the state in which it has ended
            if ``directory`` has its complete download.
        record: Its record, if it is on its own hosts.
    """

    name: str
    directory: Path
    place: ClusterTarget | OpenRun | RunState
    record: RunRecord | None = None

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[DetachedRun]:
        """Connect to the run; raise `UserError` unless it is a detached run that is still stored."""
        place = self.place
        if isinstance(place, RunState):
            raise UserError(f"run {self.name} has ended, and its files are in {self.directory}")
        if not isinstance(place, ClusterTarget):
            async with place as run:
                yield run
            return
        async with connect_stored_runs(place.cluster, place.join, place.secret) as runs:
            state, _ = await find(runs, self.name)
            if state is None:
                raise UserError(
                    f"run {self.name} is not detached: its files are on the machine that submitted it"
                )
            yield ClusterRun(self.name, self.directory, runs, place)

    def copy_to(self, directory: Path) -> Download:
        """Return the run's local copy in ``directory``."""
        origin = self.record.read().origin if self.record is not None else None
        return Download(self.name, directory, origin=origin)

    def call[T](self, request: Callable[[DetachedRun], Awaitable[T]]) -> T:
        """Run ``request`` with the connection of `open`, and return its result."""
        return call_with(self.open(), request)

    def operate[T](self, request: Callable[[Operator], Awaitable[T]]) -> T:
        """Run ``request`` with an operator of the cluster that trains the run, detached or not."""
        if isinstance(self.place, ClusterTarget):
            return run_operator(self.place, request)

        async def connected(run: DetachedRun) -> T:
            async with connect_operator(await run.operator_target()) as operator:
                return await request(operator)

        return self.call(connected)


def find_record(run: str) -> RunRecord | None:
    """Return the record of the run over SSH that RUN names, if there is one.

    A run has several if it was resumed. One that its hosts still have is preferred.

    Raises:
        UserError: RUN is a name, and the hosts have several runs of that name.
    """
    name, directory = parse_run(run)
    records = find_records(name)
    here = [one for one in records if one.read().directory == directory.resolve()]
    if run != name and here:
        records = here
    records = _on_hosts(records) or sorted(records, key=lambda one: not one.read().holders)[:1]
    if len(records) > 1:
        directories = ", ".join(str(one.read().directory) for one in records)
        raise UserError(f"several runs are named {name}; name one of {directories}")
    return next(iter(records), None)


def _on_hosts(records: Iterable[RunRecord]) -> list[RunRecord]:
    return [record for record in records if not record.read().is_closed]


def _select_record(record: RunRecord, output: Path | None) -> SelectedRun:
    """Return the `SelectedRun` for the record of a run that is still on its SSH hosts."""
    if output is not None:
        record.relocate(output)
    info = record.read()
    if info.is_submitting:
        raise UserError(
            f"run {info.daemons.run} has not reached its hosts: if its command was killed, repeat it, "
            "or give the run up with `paramserver runs delete`"
        )
    opening = SshRun.connect(record, open_receiver(record))
    return SelectedRun(info.daemons.run, info.short_directory, opening, record)


def find_own_run(
    run: str | None, cluster: ClusterOptions, output: Path | None
) -> SelectedRun | None:
    """Look up the argument RUN among this user's runs over SSH and completely downloaded runs.

    The result is None if there is no such run, or if the options name a cluster.
    """
    if cluster.join or cluster.zookeeper or cluster.config:
        return None
    if run is None:
        return _only_own_run(cluster, output)
    name, directory = parse_run(run)
    state = final_state(directory, name)
    record = find_record(run)
    if record is not None:
        if awaits_files(directory, name):
            record.relocate(directory)
        is_meant = run == name or state is None or record.read().directory == directory.resolve()
        if is_meant and not record.read().is_closed:
            return _select_record(record, output)
        if run == name:
            directory = record.read().short_directory
            state = final_state(directory, name)
    return SelectedRun(name, directory, state) if state is not None else None


async def read_hosted_row(record: RunRecord) -> dict[str, object]:
    """Ask the hosts of a run over SSH for its state, and return its row for ``runs list``."""
    if not record.read().is_compatible:
        return {"status": f"needs paramserver {record.read().release}"}
    row: dict[str, object] = {"status": "unreachable"}
    reports: Mapping[str, DaemonReport] = {}
    with contextlib.suppress(
        ParamserverError, OSError
    ):  # also a timeout, or this machine's full disk
        async with SshRun.connect(record) as run, asyncio.timeout(LISTING_TIMEOUT):
            reports = await run.find_driver()
            await run.wait_for_driver_host()
            report = await run.failover.report()
            state = await run.runs.state(run.name) if report is not None else None
            if report is not None and state is not None:
                row = stored_row(state) | {
                    "standby": report.standby if report.standby in record.read().holders else None,
                    "copied_step": report.safe_step,
                }
                if not state.ended:
                    row["write_error"] = report.write_error
                    if report.role is DaemonRole.FAILING:  # the host cannot write
                        row["status"] = "failing"
                    elif report.role is not DaemonRole.DRIVING:  # it has rebooted
                        row["status"] = "interrupted"
    appointment = record.read().appointment
    if appointment is not None and row["status"] in ("unreachable", "interrupted"):
        row["obstacle"] = next((one.obstacle for one in reports.values() if one.obstacle), None)
        row["diagnosis"] = _diagnose(appointment, is_unreachable=row["status"] == "unreachable")
    return row


def _diagnose(appointment: Appointment, *, is_unreachable: bool) -> str:
    """Say what becomes of a run whose driver's host does not answer, or no longer drives it."""
    if is_unreachable:
        loss = f"{appointment.host} does not answer; if it is lost, the run waits for"
    else:
        loss = f"{appointment.host} no longer drives the run, which waits for"
    if voters(appointment):
        return f"{loss} a majority of its hosts, or for an attach"
    return f"{loss} an attach, because only {MIN_VOTERS} or more hosts hold an election"


def _only_own_run(cluster: ClusterOptions, output: Path | None) -> SelectedRun | None:
    records = _on_hosts(find_records())
    if not records or cluster.load().cluster.zookeeper.address is not None:
        return None
    names = [record.read().daemons.run for record in records]
    with contextlib.suppress(NotReady):
        local = find_local_run(None).run  # which an attached command registers too
        if local not in names:
            names.append(local)
    if len(names) > 1:
        raise UserError(f"several runs can be meant; name one of them: {', '.join(names):.400}")
    return _select_record(records[0], output)


def resolve_run(
    run: str | None, cluster: ClusterOptions, *, training: bool = False, output: Path | None = None
) -> SelectedRun:
    """Return the run that the argument RUN and the cluster options select.

    Without cluster options, the run must be in progress on this machine, or be known to `find_own_run`.

    Args:
        run: The argument RUN. If it is omitted, the result is the cluster's only run that has not
            ended. If all runs have ended, the cluster must have exactly one run.
        cluster: The cluster options.
        training: True if the command acts on training, so that only a run in progress can be selected.
        output: The option ``--output``. A run over SSH that has lost its directory adopts that one.

    Raises:
        UserError: ``run`` is invalid, or it is omitted and there is not exactly one candidate.
        NotReady: The cluster is unreachable, or has no matching run in progress.
    """
    if (own := find_own_run(run, cluster, output)) is not None:
        return own
    name, directory = parse_run(run) if run is not None else (None, None)
    try:
        target = resolve_cluster(cluster, name)
    except NotReady:  # only now, because the user may have resumed it on this machine
        records = find_records(name) if name is not None else []
        if records and not _on_hosts(records):
            raise NotReady(
                f"run {name} is not in progress, and is no longer on its hosts"
            ) from None
        if directory is not None and any(directory.glob("*.log")):
            raise NotReady(
                f"run {name} is not in progress on this machine: its peers' logs are "
                f"{directory / '*.log'}; for a run on another cluster, use --join or --zookeeper"
            ) from None
        raise

    async def in_progress(operator: Operator) -> str:
        return operator.run

    if name is None:
        name = run_operator(target, in_progress) if training else _only_run(target)
    return SelectedRun(name, directory or RUNS / name, target._replace(run=name))


def parse_run(run: str) -> tuple[str, Path]:
    """Return the name and the directory of a run, given either of them.

    Raises:
        UserError: ``run`` is neither a run's directory nor a valid name.
    """
    path = Path(run)
    marker = read_marker(path)
    name = marker.run if marker is not None else _recipe_run(path)
    if not name:
        spec = read_checkpoint_spec(path)
        if spec is not None:
            name = spec.name
    if not name and path.parent == RUNS:  # it has no files yet, or is about to be downloaded
        name = path.name
    if not is_name(name or run) or (name or run).startswith("."):
        raise UserError(f"{run!r:.200} is neither the name nor the directory of a run")
    return (name, path) if name else (run, RUNS / run)


def _recipe_run(directory: Path) -> str:
    """Return the name of the run from the header of its recipe file, or "" if there is none."""
    with contextlib.suppress(OSError, ValueError), open_file(directory / RECIPE_FILE) as file:
        line = file.readline(1024).decode()
        if line.startswith(RECIPE_HEADER):
            return line.removeprefix(RECIPE_HEADER).removesuffix(".\n")
    return ""


def read_checkpoint_spec(directory: Path) -> RunSpec | None:
    """Return a run's specification from a checkpoint in its directory; None without one."""
    with contextlib.suppress(OSError, ParamserverError):
        manifest = newest_manifest(directory)
        if manifest is not None and manifest.run is not None:
            return manifest.run.spec
    return None


def _only_run(target: ClusterTarget) -> str:
    rows = call(target, read_rows)
    names = [str(row["run"]) for row in [row for row in rows if row["status"] not in ENDED] or rows]
    if len(names) > 1:
        raise UserError(f"several runs can be meant; name one of them: {', '.join(names):.400}")
    if not names:
        raise UserError(f"cluster {target.cluster.name} has no runs")
    return names[0]


def call[T](target: ClusterTarget, request: Callable[[ClusterRuns], Awaitable[T]]) -> T:
    """Run ``request`` with a connection to a cluster's runs, and return its result."""
    return call_with(connect_stored_runs(target.cluster, target.join, target.secret), request)


def call_with[C, T](
    opening: AbstractAsyncContextManager[C], request: Callable[[C], Awaitable[T]]
) -> T:
    """Open a connection, run ``request`` with it, and return its result. A signal interrupts it."""

    async def connected() -> T:
        async with opening as connection:
            return await request(connection)

    with interruptible():
        return run_loop(connected())


async def find(runs: ClusterRuns, name: str) -> tuple[RunState | None, RunSpec | None]:
    """Return a run's state in the cluster's storage, and its specification in the coordinator.

    Raises:
        UserError: The cluster has neither.
    """
    state = await runs.state(name) if await runs.hosts() else None
    _, spec = await read_submitted(runs.coordinator.records, name)
    if state is None and spec is None:
        raise UserError(f"the cluster has no run {name}: `paramserver runs` with --join lists them")
    return state, spec


async def read_rows(runs: ClusterRuns) -> list[dict[str, object]]:
    """Describe a cluster's runs: the detached ones, the oldest first, and then the attached ones."""
    states = await runs.states() if await runs.hosts() else []
    rows = {state.run: stored_row(state) for state in states}
    detached = {state.run for state in states if not state.ended}
    members = {member.id for member in await runs.coordinator.members.read()}
    for name in await runs.coordinator.records.config_documents():
        if is_name(name) and name not in detached:
            _, spec = await read_submitted(runs.coordinator.records, name)
            if spec is not None:
                rows[name] = _attached_row(spec, alive=spec.driver in members)
    return [*rows.values()]


def stored_row(state: RunState) -> dict[str, object]:
    """Describe a stored run, with the keys of ``paramserver runs list --json``."""
    keys = ("run", "status", "waits_for", "error", "submitted", "epochs", "steps", "loss")
    row = {key: getattr(state, key) for key in keys}
    return {**row, "detached": True, "driver": None if state.ended else state.host}


def _attached_row(spec: RunSpec, *, alive: bool) -> dict[str, object]:
    return {
        "run": spec.name,
        "status": "running",
        "waits_for": None if alive else f"its driver, for up to {spec.recovery_timeout:g} s",
        **dict.fromkeys(("error", "submitted", "epochs", "steps", "loss")),
        "detached": False,
        "driver": spec.driver[0] if alive and spec.driver else None,
    }
