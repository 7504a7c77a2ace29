"""The base class that takes a recipe's or a script's run from its settings to its result."""

from __future__ import annotations

import asyncio
import contextlib
import time
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterator,
    Mapping,
)
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Self

from nodes.run.detached.marker import MARKER_FILE, Marker, read_marker
from nodes.run.detached.origin import RunOrigin
from nodes.run.driver.peers import (
    Daemons,
    Launch,
    Peers,
    peer_config,
)
from nodes.run.driver.remote_output import RemoteOutput
from nodes.run.driver.resume import flatten
from nodes.run.settings import CheckpointConfig, RunSettings, TrackingConfig
from nodes.run.variables import sent_variables, with_variables
from paramserver.base import announce, echo, is_own_host, name_on_host, nonblocking_echo
from paramserver.checkpoint import MODEL_FILE, Checkpoint, RunLog, TensorFile, open_log, row_counts
from paramserver.cli import Interrupted
from paramserver.config import RunSpec, read_secret
from paramserver.errors import (
    BadCheckpoint,
    NotReady,
    ParamserverError,
    UserError,
)
from paramserver.launch import LOCALHOST, create_launcher
from paramserver.monitor import (
    EventLog,
    History,
    MlflowWriter,
    ProgressDisplay,
    TensorBoardWriter,
    Tracker,
    Writer,
)
from paramserver.training import (
    EVENTS_FILE,
    RESULT_FILE,
    RUNS,
    BasePlan,
    EventStream,
    Result,
    RunDirectory,
    Sink,
)
from paramserver_kernels.errors import KernelError

if TYPE_CHECKING:
    from nodes.run.detached.handle import DetachedRun, OpenRun
    from nodes.run.driver.hosts import HostPlanner, Survey
    from nodes.run.driver.launched import LaunchedPeers
    from paramserver.launch import BootstrapInfo
    from paramserver.monitor import RunPage
    from paramserver.peer import Peer
    from paramserver.scheduler import RunDocument
    from paramserver.training import BaseDriver, DriverSite, StateListener


STOPPED_EARLY = "stopped before the run started"


@contextlib.contextmanager
def record_outcome(result: Result) -> Iterator[None]:
    """Record a run's duration and any error in ``result``, and write it to the run's directory."""
    started = time.monotonic()
    try:
        yield
    except (ParamserverError, KernelError) as error:
        result.fail(error)
        raise
    except Interrupted:
        result.status = "stopped"
        result.error = STOPPED_EARLY
        raise
    finally:
        # A run that has ended elsewhere, or earlier, comes with its own duration.
        if not result.total_seconds:
            result.total_seconds = time.monotonic() - started
        try:
            result.write()
        except NotReady as error:
            echo(str(error))


class Session[P: BasePlan[RunSpec]](ABC):
    """Manages one run from its preparation to its end.

    The caller prepares the session and awaits `run`. It may call `stop` or `cancel` from the same event
    loop.

    Use it as a context manager: it locks the run's directory, and stops leftover peers on exit.

    Args:
        result: Updated as the run progresses.
        output: The run's directory; defaults to the checkpoint's, or a new one under ``runs/``.
            For a URL, pass what `nodes.run.driver.remote_output.open_run` yields.
        join: Address of a running cluster's coordinator. Without it the run uses the configured
            ZooKeeper if there is one, and otherwise launches its own peers.
        checkpoint: The checkpoint to resume from.
        peer_file: The peers' configuration file, which the command that resumes the run repeats.

    Attributes:
        directory: The run's local directory.
        location: Where the run is kept: its URL if it has one, and otherwise `directory`.
        survey: The SSH hosts, if they were prepared before it was known where the driver runs.
        lock: The lock of the run's directory.
    """

    def __init__(
        self,
        result: Result,
        *,
        output: Path | RemoteOutput | None = None,
        join: str | None = None,
        checkpoint: Checkpoint | None = None,
        peer_file: Path | None = None,
    ) -> None:
        self.result = result
        self._remote: RemoteOutput | None = None
        if isinstance(output, RemoteOutput):
            self._remote = output
            output = output.directory
        home = checkpoint.home if checkpoint is not None else None
        self.directory = output or home or RUNS / result.run
        self.location: Path = self._remote.url if self._remote else self.directory
        self.survey: Survey | None = None
        self.origin: RunOrigin | None = None  # set with the inputs for a driver on another machine
        self._join = join
        self._peer_file = peer_file
        self._checkpoint = checkpoint
        self._resuming = home is not None and home.resolve() == self.directory.resolve()
        self.lock = RunDirectory(self.directory, resuming=self._resuming)
        self._exit_stack = contextlib.ExitStack()
        self._plan: P | None = None
        self._launched: Launch | None = None
        self._daemons: Daemons | None = None
        self._planner: HostPlanner | None = None
        self._driver: BaseDriver | None = None
        self._page: RunPage | None = None
        self._progress = ProgressDisplay()
        self._parameters: dict[str, object] = {}
        self._trackers: list[Tracker] = []
        self._task: asyncio.Task[object] | None = None
        self._stop_requested = False
        self._remedy: tuple[str, ...] = ()  # options for the resume command

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.lock)
            if not self._resuming:
                _require_own_result(self.directory / RESULT_FILE)
                _refuse_detached(self.directory)
            self._exit_stack.push(stack.pop_all())
        return self

    def __exit__(self, *_: object) -> None:
        self._plan = None
        self._exit_stack.close()

    def use_daemons(self, daemons: Daemons) -> None:
        """Make this the session of a driver on an SSH host. Call this before preparing the run."""
        self._daemons = daemons

    def _place(
        self,
        settings: RunSettings,
        plan: Callable[[RunSettings], Peers],
        *,
        script: Path | None = None,
        slot: int | None = None,
    ) -> Peers:
        """Plan the run's peers by calling ``plan``. With ``--on ssh``, also assign them to hosts."""
        if settings.launch.on != "ssh":
            return plan(settings)
        from nodes.run.driver.hosts import HostPlanner, survey_for  # slow to import

        source = self._daemons or self.survey or survey_for(settings, plan, script)
        self._planner = HostPlanner(settings, plan, source, slot, script=script is not None)
        return self._planner.place()

    def _connect(self, peers: Peers) -> None:
        if self._planner is not None:
            launcher = self._planner.create_launcher(peers.job)
        else:
            peers = replace(peers, job=with_variables(peers.job, sent_variables(peers.job.config)))
            launcher = create_launcher(peers.job)
        logs = [self.directory / f"{name}.log" for name in peers.job.commands]
        self._exit_stack.callback(self.lock.track, *(log for log in logs if not log.exists()))
        self._exit_stack.callback(launcher.stop)
        self._launched = Launch(peers, launcher, launcher.connect())

    def _new_cluster(
        self, settings: RunSettings, page: RunPage, *, shared: bool = False
    ) -> contextlib.AbstractAsyncContextManager[tuple[Peer, BootstrapInfo]]:
        """Host the coordinator for the peers that the run launches; see `new_cluster`."""
        from nodes.run.driver.launched import hosted_cluster, new_cluster  # slow to import

        assert self._launched is not None
        if self._daemons is not None:
            return hosted_cluster(settings, self.result.run, self._daemons, page)
        return new_cluster(settings, self.result.run, self._launched.host, page, shared=shared)

    def _track(self, config: TrackingConfig, settings: Mapping[str, object]) -> None:
        """Create the trackers; ``settings`` are the hyperparameters that they record.

        Raises:
            NotReady: An extra is not installed.
            ConfigurationError: MLflow has no tracking URI.
        """
        self._parameters = flatten(settings)
        writers = create_writers(config, self.result.run, self._first_step(), self._parameters)
        self._trackers = [Tracker(writer) for writer in writers]
        for tracker in self._trackers:  # closed last: a slow one must not hold on to the peers
            self._exit_stack.callback(tracker.close)

    def _first_step(self) -> int:
        return int(self._checkpoint.run["steps"]) if self._checkpoint is not None else 0

    @contextlib.asynccontextmanager
    async def submitting(
        self, settings: RunSettings, opening: OpenRun
    ) -> AsyncIterator[DetachedRun]:
        """Mark the directory as the copy of a detached run, submit that run, and yield its connection.

        Entering ``opening`` submits the run. If that fails, the previous marker is restored.
        """
        marker = Marker(
            run=self.result.run,
            keep=settings.checkpoint.keep,
            origin=self.origin,
            tracking=settings.tracking,
            parameters=self._parameters,
            tracked_step=self._first_step(),
        )
        if self._checkpoint is not None:  # the run's event log begins with those that were tracked
            with contextlib.suppress(OSError):
                marker.tracked_bytes = (self._checkpoint.home / EVENTS_FILE).stat().st_size
        with contextlib.ExitStack() as undo:
            if (previous := read_marker(self.directory)) is not None:
                undo.callback(previous.write, self.directory)
            else:
                undo.callback((self.directory / MARKER_FILE).unlink, missing_ok=True)
            # The marker comes first, because this machine may die during the submission.
            marker.write(self.directory)
            async with opening as run:
                undo.pop_all()
                yield run

    def _joins(self, settings: RunSettings) -> bool:
        """Return True if the run uses an existing cluster, and check that its secret can be read."""
        sent_variables(settings.launch)  # reports a missing value before the hosts install anything
        if settings.launch.ssh.hosts and settings.launch.on != "ssh":
            raise UserError("--hosts (launch.ssh.hosts) needs --on ssh")
        if settings.launch.ssh.driver and settings.launch.on != "ssh":
            raise UserError("--driver (launch.ssh.driver) needs --on ssh")
        if settings.launch.ssh.gpus and settings.launch.on != "ssh":
            raise UserError("--host-gpus (launch.ssh.gpus) needs --on ssh")
        if self._join is None and settings.cluster.zookeeper.address is None:
            return False
        if settings.launch.on != "local":
            raise UserError(
                f"--on {settings.launch.on} starts a new cluster: omit it, or --join and --zookeeper"
            )
        read_secret(peer_config(settings), self._join)
        return True

    def _commit(self, plan: P, config: CheckpointConfig) -> P:
        """Make ``plan`` the session's plan, now that the run is ready to start, and return it.

        From now on the run's directory is kept even if the run fails. If the output is a URL, this
        method also fences any earlier driver there.
        """
        remote = self._remote
        if remote is not None:
            upload = remote.start(config.upload_timeout)
            plan = replace(plan, log=remote.log, url=str(remote.url), upload=upload)
        elif plan.log is None:
            plan = replace(plan, log=RunLog(open_log(self.directory)))
        (self.directory / MARKER_FILE).unlink(missing_ok=True)
        self.lock.keep()
        self.result.output = str(self.directory)
        self._plan = plan
        return plan

    @abstractmethod
    async def _train(self, stream: EventStream, page: RunPage) -> None:
        """Drive the run to its end, and pass each of its states to ``stream``."""

    async def run(self, progress: ProgressDisplay, *sinks: Sink) -> None:
        """Train to the end, on the launched peers or on the cluster.

        A requested stop is not an error: the result's status is then "stopped".

        Args:
            progress: Displays the run's events.
            *sinks: Also receive the events, on the event loop, so they must not block.

        Raises:
            ParamserverError: The run failed, or could not start.
        """
        result = self.result
        # Imported here so that the local peers start in parallel with these slow imports.
        from paramserver.monitor import RunPage

        self._task = asyncio.current_task()
        self._progress = progress
        page = RunPage(result, progress.show_page)
        self._page = page
        history = self._earlier_history()
        with EventLog(self.directory / EVENTS_FILE) as events, progress, nonblocking_echo():
            if not self._resuming:  # a resumed run keeps its old result until it starts
                (self.directory / RESULT_FILE).unlink(missing_ok=True)

            stream = EventStream(events, history, page, progress, *self._trackers, *sinks)
            try:
                await self._train(stream, page)
                if result.model_file is not None:
                    result.rows = await asyncio.to_thread(_count_rows, self.directory / MODEL_FILE)
                result.raise_if_failed()
            except asyncio.CancelledError:
                if not self._stop_requested:
                    raise
                result.status = "stopped"
                if self._driver is not None and (self._driver.started or result.restarts > 0):
                    result.error = "stopped immediately, so the last steps are lost"
                else:
                    result.error = STOPPED_EARLY
            except Exception as error:  # the status is "done" before the model has been saved
                result.fail(error)
                raise
            finally:
                if result.status != "done" and self._plan is not None:
                    result.resume = self._plan.resume_command(self.directory, *self._remedy)
                result.history = history.columns()
                stream.end(result)

    def _earlier_history(self) -> History:
        history = History()
        checkpoint = self._checkpoint
        if checkpoint is not None:
            history.load(checkpoint.home / EVENTS_FILE, checkpoint.run["epochs_done"])
        return history

    def stop(self, reason: str) -> None:
        """Stop gracefully: finish the current step, then save the model and a checkpoint."""
        announce("stopping gracefully; interrupt again to stop immediately")
        self._stop_requested = True
        if self._driver is not None and self._driver.may_have_trained:
            self._driver.stop(reason)
        elif self._task is not None:
            self._task.cancel()

    def cancel(self) -> None:
        """Abort the run immediately, together with its local peers."""
        self._stop_requested = True
        if self._task is not None:
            self._task.cancel()

    def linger(self, seconds: float) -> None:
        """Keep serving the status page for ``seconds`` after the run has ended."""
        if self._page is not None:
            self._page.linger(seconds)

    async def _launched_spec(self, peers: LaunchedPeers, plan: P) -> RunSpec:
        return peers.spec(plan)

    def _site(self, plan: P, settings: RunSettings) -> DriverSite:
        """Return what the driver needs to decide whether the run may train on a single host."""
        from paramserver.training import DriverSite  # slow to import

        daemons = self._daemons
        is_elsewhere = daemons is not None and daemons.hosts[0].name != LOCALHOST
        on_localhost = (name_on_host("worker-", LOCALHOST), name_on_host("peer-", LOCALHOST))

        def obstacle(peers: Collection[str]) -> str | None:
            if is_elsewhere and any(name.startswith(on_localhost) for name in peers):
                return "it is your machine, which may leave; --driver localhost allows that"
            used = 0 if plan.renews_restarts else self.result.restarts
            if used >= settings.train.max_restarts:
                return "train.max_restarts allows no restart after a crash there"
            return None

        return DriverSite(obstacle, is_own_host, daemons.standby if daemons else None)

    async def _drive[D: BaseDriver](
        self,
        driver_class: type[D],
        plan: P,
        settings: RunSettings,
        peer: Peer,
        listener: StateListener,
        peers: LaunchedPeers | None = None,
        on_driver: Callable[[D], None] = lambda _: None,
    ) -> None:
        """Drive a run to its end, with a new attempt whenever slices are lost.

        Args:
            driver_class: The driver for the kind of run that ``plan`` describes.
            plan: What to train.
            settings: The run's settings.
            peer: The driver's running peer.
            listener: Called with each state of the run.
            peers: The peers that the run has started; None to train on the cluster's own workers.
            on_driver: Called with the driver of each attempt before it starts.
        """
        from nodes.run.driver.joined import spec_for_cluster  # slow to import
        from paramserver.training import drive

        page = self._page
        assert page is not None
        plan = replace(plan, site=self._site(plan, settings))

        def on_state(state: RunDocument) -> None:
            if peers is not None:
                peers.observe(state)
            # The peers that a run starts and stops itself are no news.
            is_ending = self._stop_requested or state["phase"] == "finished"
            if not is_ending and (line := peer.membership.poll(peer.coordinator)) is not None:
                announce(line)
            listener(state)

        def on_attempt(driver: D) -> None:
            self._driver = driver
            page.waits_for = driver.waits_for
            on_driver(driver)
            if peers is not None:
                peers.begin_attempt(driver)
                page.waits_for = lambda: peers.supervisor.waits_for or driver.waits_for()
            elif self.result.restarts or self.result.steps:
                # cluster.min_workers applies only to the run's start
                driver.require_peers(workers=1, shards=1)

        if peers is None:
            spec = await spec_for_cluster(peer, settings.cluster, plan, page)
            members = peer.coordinator.members.current.values()
            self.result.peers = sum(bool(one.roles) and not one.leaving for one in members)
            driver = driver_class(plan, spec, peer, self.directory, on_state)
        else:
            spec = await self._launched_spec(peers, plan)
            driver = driver_class(plan, spec, peer, self.directory, on_state, peers.check)
        await drive(driver, self.result, on_attempt, restarts=settings.train.max_restarts)


def create_writers(
    config: TrackingConfig, run: str, steps: int, parameters: Mapping[str, object]
) -> list[Writer]:
    """Return a writer for each configured tracker. ``steps`` is the step at which the run starts."""
    writers: list[Writer] = []
    if config.tensorboard is not None:
        writers.append(TensorBoardWriter(config.tensorboard / run, steps))
    if config.mlflow is not None:
        writers.append(MlflowWriter(config.mlflow, run, parameters))
    return writers


def _refuse_detached(directory: Path) -> None:
    """Raise `UserError` if a directory still waits for the files of a detached run."""
    marker = read_marker(directory)
    if marker is not None and marker.final is None:
        raise UserError(
            f"{directory} belongs to the detached run {marker.run}: choose another --output, "
            f"follow that run with `paramserver runs attach`, or delete {MARKER_FILE} there"
        )


def _require_own_result(path: Path) -> None:
    """Raise `UserError` if ``path`` holds anything but a run's result, as it will be overwritten."""
    try:
        if content := path.read_bytes():
            Result.from_json(content)
    except FileNotFoundError:
        pass
    except OSError, ValueError, TypeError:
        raise UserError(f"{path} would be overwritten: choose another --output") from None


def _count_rows(model: Path) -> dict[str, int]:
    """Return the number of rows in each sparse table of a model file, if the file is still there."""
    try:
        return row_counts(TensorFile(model))
    except BadCheckpoint:
        return {}
