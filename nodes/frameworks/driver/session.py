"""Drives one run of a user's script, from starting its workers until the script has ended."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import shlex
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import nodes.run
import paramserver.monitor
import paramserver.peer
import paramserver.training
from nodes.frameworks.command import ScriptCommand
from nodes.frameworks.description import Description
from nodes.frameworks.driver.project import DriverProject
from nodes.frameworks.driver.roster import Roster
from nodes.frameworks.driver.service import CHECK_INTERVAL, ScriptService
from nodes.frameworks.driver.stalls import StallMonitor
from nodes.frameworks.driver.states import StateService
from nodes.frameworks.messages import Line, ScriptEnd, ScriptSetup
from nodes.frameworks.project.lost_saves import LossRecord
from nodes.frameworks.project.manifest import path_in
from nodes.frameworks.project.messages import PROJECT_STORE
from nodes.frameworks.project.service import ProjectService
from nodes.frameworks.settings import (
    LISTENER_KEYS,
    ScriptConfig,
    hash_seed,
    keeps_worker_count,
    script_hash,
    stored_script_config,
)
from nodes.frameworks.state_files import STATE_STORE
from nodes.frameworks.task import ScriptTask, script_recipe
from nodes.run import (
    Peers,
    RunOrigin,
    RunSettings,
    Session,
    count_script_workers,
    describe_changes,
    join_options,
    load_resume,
    non_default_keys,
    plan_peers,
    resume_options,
    with_peers,
)
from paramserver.base import cancel_and_wait, echo, join_first, pluralize
from paramserver.checkpoint import STATE_FILE
from paramserver.config import ScriptRunSpec, TlsConfig, is_loopback, split_address, to_options
from paramserver.errors import (
    BadCheckpoint,
    ParamserverError,
    ScriptFailed,
    SlicesLost,
    TryAgain,
    UserError,
)
from paramserver.launch import BootstrapInfo, Supervisor, Verdict
from paramserver.remote import RunState
from paramserver.rpc import collect_handlers
from paramserver.scheduler import RunDocument
from paramserver.training import EVENTS_FILE, RUNS, EventStream, Resume, ScriptPlan

if TYPE_CHECKING:
    from nodes.frameworks.project.stored import StoredProject
    from nodes.run import RunInputs

log = logging.getLogger(__name__)

DRIVER_MODULE = "nodes.frameworks.driver.successor"
SCRIPT_INPUT = "script.json"
"""The submitted file with the script's name, command and hash seed."""


class ScriptSession(Session[ScriptPlan]):
    """The driver's session for the run of a script. The arguments are those of `Session`."""

    _project: DriverProject | StoredProject | None
    _follows_gpus = False

    def prepare(
        self, config: ScriptConfig, script: Sequence[str], show: Callable[[Line], None]
    ) -> None:
        """Validate the checkpoint and the settings, and connect to the launcher. This method blocks.

        Args:
            config: The run's settings.
            script: The script's path, or ``-m`` and its module, and then its arguments.
            show: Writes one of the script's lines, or a traceback, for the user; may block.

        Raises:
            UserError: The script does not exist, or the checkpoint is corrupt.
            NotReady: The cluster manager is unreachable, or the extra of a tracker is not installed.
        """
        self._show = show
        count = None if keeps_worker_count(self._checkpoint) else count_script_workers(config)
        if count is not None:
            config = with_peers(config, count)
            self._follows_gpus = True
        self._describe(config, script)
        self._joined = self._joins(config)
        if not self._joined:  # a run's own cluster has a secret instead of certificates
            cluster = config.cluster.model_copy(update={"tls": TlsConfig()})
            if not (is_loopback(cluster.host) or cluster.secret_file or cluster.insecure):
                raise UserError(
                    "--listen needs --secret-file: cluster.tls is for standing clusters"
                )
            config = config.model_copy(update={"cluster": cluster})
            self._config = config
        join = to_options({"--join": self._join}) if self._joined else None
        self._project = self._take_project()
        plan = partial(self._plan_peers, join=join)
        self._connect(self._place(config, plan, script=ScriptCommand.parse(script).find()))
        if not (self.directory / EVENTS_FILE).exists():
            self.lock.track(self.directory / EVENTS_FILE)

    def _plan_peers(self, settings: RunSettings, join: Sequence[str] | None = None) -> Peers:
        peers = plan_peers(
            settings, self.result.run, self.directory, script=self._script, join=join
        )
        options = self._project.worker_options if self._project is not None else []
        commands = {
            name: replace(one, environment={**one.environment, "PYTHONHASHSEED": self._hash_seed})
            for name, one in peers.job.commands.items()
        }
        for name in peers.workers:
            arguments = tuple(commands[name].with_options(*options))
            commands[name] = replace(commands[name], arguments=arguments)
        return replace(peers, job=replace(peers.job, commands=commands))

    @contextlib.contextmanager
    def inputs(
        self, config: ScriptConfig, script: Sequence[str], private: Path
    ) -> Iterator[RunInputs]:
        """Take the project's snapshot, and yield what a driver on a host needs, instead of `prepare`.

        The directory ``private`` gets the state of the run's `FileReceiver`. This method blocks.
        """
        from nodes.frameworks.project.stored import snapshot_files  # slow to import
        from nodes.run import checkpoint_files, inputs_for_hosts, plan_templates

        self._describe(config, script)
        self._joins(config)  # mistakes are reported here, and not on a host
        resumed = self._checkpoint.home if self._checkpoint is not None else None
        self._project = DriverProject(config, script, self.directory, resumed, private)
        files = snapshot_files(self._project.snapshot)
        result = self.result
        document = {
            "name": result.recipe,
            "settings": result.settings,
            "hash_seed": self._hash_seed,
        }
        files[SCRIPT_INPUT] = json.dumps(document).encode
        code_hash = self._project.snapshot.manifest.code_hash()
        self.origin = RunOrigin(
            name=result.recipe,
            settings=result.settings or {},
            recipe=script_recipe(config, script, self._hash_seed, code_hash, follows_gpus=False),
            options=self._resume_options(),
            script=tuple(script),
        )
        if self._checkpoint is not None:
            files |= checkpoint_files(Resume(self._checkpoint).verified().checkpoint)
            stored = stored_script_config(self._checkpoint)
            self.origin.note_resume(load_resume(self._checkpoint, stored, config))
            notice = self._checkpoint.manifest.notice
            for note in describe_changes(stored, config, local=False, notice=notice):
                echo(note)
        inputs = inputs_for_hosts(config, files, DRIVER_MODULE, self.directory)
        yield replace(inputs, templates=plan_templates(config, self._plan_peers, script=True))

    def _describe(self, config: ScriptConfig, script: Sequence[str]) -> None:
        self._config = config
        self._script = script
        saved = self._checkpoint
        if saved is not None and STATE_FILE not in saved.manifest.opaque:
            raise BadCheckpoint(f"checkpoint {saved.directory} has no {STATE_FILE}")
        self._hash_seed = hash_seed(saved)
        self.result.settings = {
            "script": list(script),
            "script_hash": script_hash(script),
            **config.dump(),
        }
        # Other users read a tracker, and the script's arguments may hold a secret.
        target = ScriptCommand.parse(script).target
        self._track(config.tracking, {"script": target, **config.train.model_dump()})

    def _take_project(self) -> DriverProject | None:
        """Take the project's snapshot, or return None if the script is only in a Kubernetes image."""
        config = self._config
        if config.launch.on == "kubernetes" and ScriptCommand.parse(self._script).find() is None:
            return None
        if self._joined and not config.works_in_place:
            raise UserError("project.in_place: with --join or --zookeeper, workers work in place")
        if self._remote is not None:  # whose local directory is temporary
            output = RUNS / self.result.run
            return DriverProject(config, self._script, output, output)
        resumed = self._checkpoint.home if self._checkpoint is not None else None
        return DriverProject(config, self._script, self.directory, resumed)

    async def _train(self, stream: EventStream, page: paramserver.monitor.RunPage) -> None:
        config = self._config
        result = self.result
        launch = self._launched
        assert launch is not None
        page.shows_error = False
        states = StateService(self.directory)
        settings = config.model_dump_json()
        setup = ScriptSetup(result.run, settings, self._hash_seed, str(states.folder))

        gaps: object = []

        def note_workers() -> None:
            result.turned_away |= peers.supervisor.crashed | roster.turned_away
            result.idle_gpus = dict(roster.idle_gpus)
            result.missed_steps = dict(roster.missed_steps)

        def on_state(state: RunDocument) -> None:
            nonlocal gaps
            if state["main_gaps"] != gaps:
                gaps = state["main_gaps"]
                losses.note_loss()
            roster.observe(state)
            note_workers()
            stream(state)

        def on_attempt(driver: paramserver.training.ScriptDriver) -> None:
            losses.note_loss()  # that is one reason for a further attempt
            states.begin_attempt(driver)

        def review(name: str) -> Verdict | None:
            return roster.review(name)

        async with states, self._cluster(page) as (peer, bootstrap):
            peers = nodes.run.LaunchedPeers(
                config.cluster, launch, peer, bootstrap, review, own=not self._joined
            )
            roster = Roster(result.run, peers.workers, peers.preferred_to)
            peer.requests.add(collect_handlers(states))
            peer.files.stores[STATE_STORE] = states
            stalls = StallMonitor(roster, config, peers.supervisor.is_running)
            page.stalls = lambda: stalls.awaited
            service = ScriptService(
                roster,
                stalls,
                setup,
                peer,
                peers.supervisor,
                peers.workers,
                self._show,
                self._progress,
            )
            page.waits_for = lambda: peers.supervisor.waits_for or RunState.SCRIPT_START
            files = self._serve_project(peer, states)
            async with (
                self._requiring_whole_files(files) as losses,
                peers.running(result),
                self._awaiting_files(files, peers.supervisor),
            ):
                end = ScriptEnd(TryAgain.exit_code, f"run {result.run} has stopped")
                try:
                    description = await service.wait_for_description(lambda: peers.min_workers)
                    plan = self._make_plan(description, peer)
                    async with self._stopping_on_failure(service):
                        await self._drive(
                            paramserver.training.ScriptDriver,
                            plan,
                            config,
                            peer,
                            on_state,
                            peers,
                            on_attempt,
                        )
                    if result.status == "done":
                        end = ScriptEnd(0)
                        await service.finish()
                except ParamserverError as error:
                    if not isinstance(error, UserError):  # a UserError is clear without the logs
                        self.lock.keep()
                    if isinstance(error, SlicesLost) and roster.last_failure is not None:
                        raise roster.last_failure from error
                    raise
                finally:
                    await service.dismiss(end)
                    note_workers()

    def _serve_project(
        self, peer: paramserver.peer.Peer, states: StateService
    ) -> ProjectService | None:
        if self._project is None:
            return None
        service = ProjectService(
            self._project.snapshot,
            self._project.destination,
            states.folder / "files",
            lambda: self._driver.spec.attempt if self._driver is not None else None,
            self._config.cluster.timeout,
            states.record_write_error,
        )
        peer.requests.add(service.handlers)
        peer.files.stores[PROJECT_STORE] = service
        return service

    @contextlib.asynccontextmanager
    async def _requiring_whole_files(
        self, files: ProjectService | None
    ) -> AsyncIterator[LossRecord]:
        """After the block, name the files that a lost main worker may have left cut off.

        Raises:
            ScriptFailed: There are such files, although the script has completed.
        """
        losses = LossRecord(self.directory)
        label: Callable[[str], str] = str
        roots = [str(self.directory)]
        if self._project is not None:
            manifest = self._project.snapshot.manifest
            label = manifest.label
            named = ("", *(path_in(word) or word for word in self._script))
            roots += [manifest.root, *(os.path.join(manifest.directory, one) for one in named)]
        try:
            yield losses
        finally:
            has_gaps = bool(self.result.main_gaps or self.result.restarts)
            paths = await asyncio.to_thread(losses.close, roots, has_gaps=has_gaps)
            paths |= files.unsaved if files is not None else set()
            names = sorted(map(label, paths))
            self.result.interrupted_files = sorted({*self.result.interrupted_files, *names})
        if names and self.result.status == "done":
            raise ScriptFailed(
                f"{join_first(names)}: may be cut off or out of date, as the main worker was lost "
                "while it saved; the training itself is complete. Call run.barrier() after saving, "
                "so that a run saves again"
            )

    @contextlib.asynccontextmanager
    async def _awaiting_files(
        self, files: ProjectService | None, supervisor: Supervisor
    ) -> AsyncIterator[None]:
        """Wait for the main worker's last files after the block, unless that is cancelled.

        Raises:
            TryAgain: The script has completed, but some of its files have not arrived.
        """
        if files is None:
            yield
            return

        async def wait(*, is_required: bool) -> None:
            cluster = self._config.cluster
            patience = cluster.recovery_timeout if is_required else cluster.timeout
            loss = await files.wait_for_last_files(
                lambda name: name not in supervisor.gone, patience
            )
            # A script without any file at its end could have written one only in an exit handler.
            if loss is not None and is_required and files.has_outputs:
                raise TryAgain(loss)
            if loss is not None:
                echo(f"warning: {loss}")

        try:
            yield
        except ParamserverError:
            await wait(is_required=False)
            raise
        else:
            await wait(is_required=self.result.status == "done" and files.has_ended)
        finally:
            await files.close()
            self.result.interrupted_files = sorted(files.interrupted)
            if self._project is not None and self._project.destination is not None:
                self._project.destination.report()

    @contextlib.asynccontextmanager
    async def _cluster(
        self, page: paramserver.monitor.RunPage
    ) -> AsyncIterator[tuple[paramserver.peer.Peer, BootstrapInfo]]:
        config = self._config
        if self._joined:
            reason = "a cluster never receives a script, even with cluster.storage"
            async with nodes.run.existing_cluster(
                config, self._join, page, reason=reason, reachable=True
            ) as peer:
                yield peer, BootstrapInfo(b"", "")  # the workers' options name the cluster
        else:
            async with self._new_cluster(config, page, shared=True) as cluster:
                yield cluster

    def _make_plan(self, description: Description, peer: paramserver.peer.Peer) -> ScriptPlan:
        """Plan the run of the script that the workers have described, and print a summary."""
        config = self._config
        checkpoint = self._checkpoint
        run = self.result.run
        resumed = checkpoint.spec_as(ScriptRunSpec) if checkpoint is not None else None
        code = self._project.snapshot.manifest.code_hash() if self._project is not None else None
        if resumed is not None and resumed.recipe.get("code_hash") != code:
            echo(
                "the project's code has changed since the checkpoint: continuing with the new code"
            )
        task = ScriptTask(
            description, config, self._script, self._hash_seed, resumed, code, self._follows_gpus
        )
        assert self._launched is not None
        workers = len(self._launched.peers.workers)
        task.spec(run, workers, None)  # raises for microbatches that do not fit the script
        plan = ScriptPlan(
            task,
            run,
            config.checkpoint.interval,
            config.checkpoint.keep,
            cluster_options=self._resume_options(),
            script=tuple(self._script),
            adapts_interval=config.checkpoint.every is None,
        )
        if checkpoint is not None:
            stored = stored_script_config(checkpoint)
            resume = load_resume(checkpoint, stored, config)
            local = config.launch.on == "local" and not self._joined
            if self._daemons is None:  # otherwise `inputs` has told the user, who may have detached
                notice = checkpoint.manifest.notice
                for note in describe_changes(stored, config, local=local, notice=notice):
                    echo(note)
            plan = replace(plan, resume=resume)
        plan = self._commit(plan, config.checkpoint)
        counts = [pluralize(description.parameters, "trainable parameter")]
        if description.rows:
            counts.append(pluralize(len(description.rows), "sparse table"))
        steps = f", local steps: {config.train.local_steps}" if config.takes_local_steps else ""
        echo(f"run {run}: {' and '.join(counts)}{steps}")
        if checkpoint is not None:
            done = pluralize(checkpoint.run["steps"], "step")
            echo(f"resuming from {checkpoint.directory}, after {done}")
        if self._daemons is None:  # users are told to paste no command that a host has printed
            echo(f"add a worker {self._invitation(peer)}")
        return plan

    def _resume_options(self) -> tuple[str, ...]:
        keys = non_default_keys("cluster", self._config.cluster)
        listener = {name: keys.get(name) for name in (f"cluster.{key}" for key in LISTENER_KEYS)}
        project = non_default_keys("project", self._config.project)
        paths = {f"--{key}": project.pop(f"project.{key}", None) for key in ("include", "exclude")}
        return (
            *resume_options(self._config, self._join, self._peer_file),
            *to_options(listener | paths | project),
        )

    def _invitation(self, peer: paramserver.peer.Peer) -> str:
        """Return the text that tells the user where and how to start another worker."""
        cluster = self._config.cluster
        options = ["--run", self.result.run]
        shared = self._joined or cluster.secret_file is not None or cluster.insecure
        if shared:
            options += join_options(cluster, self._join if self._joined else peer.address)
            if cluster.insecure:
                options.append("--insecure")
        anywhere = shared and not is_loopback(split_address(peer.address)[0])
        command = shlex.join(["paramserver", "worker", *options, *self._script])
        return f"on {'any' if anywhere else 'this'} machine with: {command}"

    @contextlib.asynccontextmanager
    async def _stopping_on_failure(self, service: ScriptService) -> AsyncIterator[None]:
        """Watch for a script failure that restarts cannot fix, and raise it from the ``with`` block.

        If training has started, the run is first stopped gracefully, so that it writes a checkpoint.
        """
        failures: list[ParamserverError] = []

        async def watch() -> None:
            while True:
                await service.changes.until(
                    lambda: not failures and service.has_failed, CHECK_INTERVAL
                )
                try:
                    service.check(is_stopping=self._stop_requested or bool(failures))
                except ParamserverError as error:
                    if not failures:
                        failures.append(error)
                    if self._driver is not None and self._driver.may_have_trained:
                        self._driver.stop("the script has failed")
                    elif self._task is not None:
                        self._task.cancel()
                        return

        watching = asyncio.create_task(watch())
        try:
            yield
        except (asyncio.CancelledError, ParamserverError) as error:
            if not failures or self._stop_requested:
                raise
            if isinstance(error, asyncio.CancelledError) and self._task is not None:
                self._task.uncancel()
            elif not isinstance(error, SlicesLost):  # which only says that all workers have failed
                log.warning("%s", error)
        finally:
            await cancel_and_wait(watching)
        # The last worker exits as soon as the run has ended, which is not a lack of workers.
        status = self.result.status
        has_ended = status == "done" or (status == "stopped" and self._stop_requested)
        if failures and (service.has_failed or not has_ended):
            self.result.stopped_because = None
            raise failures[0]

    def linger(self, seconds: float) -> None:
        """Keep serving the status page, unless the script never trained, as with ``--help``."""
        if self.result.steps:
            super().linger(seconds)
