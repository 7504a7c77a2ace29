"""Drives one run of a user's script, from starting its workers until the script has ended."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import shlex
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from nodes.frameworks.description import Description
from nodes.frameworks.driver.roster import Roster
from nodes.frameworks.driver.service import CHECK_INTERVAL, ScriptService
from nodes.frameworks.messages import Line, ScriptEnd
from nodes.frameworks.settings import LISTENER_KEYS, ScriptConfig, script_hash, stored_script_config
from nodes.frameworks.task import ScriptTask, description_of
from nodes.run import (
    LaunchedPeers,
    Session,
    check_rounds,
    describe_changes,
    existing_cluster,
    join_options,
    load_resume,
    new_cluster,
    non_default_keys,
    plan_peers,
    resume_options,
)
from paramserver.base import cancel_and_wait, echo, pluralize
from paramserver.config import TlsConfig, is_loopback, split_address, to_options
from paramserver.errors import BadCheckpoint, InvalidDocument, ParamserverError, TryAgain, UserError
from paramserver.monitor import RunPage
from paramserver.peer import BootstrapInfo, LocalRun, Peer
from paramserver.scheduler import RunDocument
from paramserver.training import EVENTS_FILE, EventStream, Plan

log = logging.getLogger(__name__)


class ScriptSession(Session[ScriptTask]):
    """The driver's session for the run of a script. The arguments are those of `Session`."""

    def prepare(
        self,
        config: ScriptConfig,
        script: Sequence[str],
        show: Callable[[Line], None],
        parent: int | None = None,
    ) -> None:
        """Validate the checkpoint and the settings, and connect to the launcher. This method blocks.

        Args:
            config: The run's settings.
            script: The script's path and arguments.
            show: Writes one of the script's lines, or a traceback, for the user; may block.
            parent: If this process's parent is the only worker, the file descriptor of the pipe on
                which the parent waits for the run's address and secret. See
                `nodes.frameworks.worker.standalone`.

        Raises:
            UserError: The script does not exist, or the checkpoint is corrupt.
            NotReady: The cluster manager is unreachable, or the extra of a tracker is not installed.
        """
        self._config, self._script, self._show, self._parent = config, script, show, parent
        # The script need not be a local file: the parent may be a notebook, and a pod has its image.
        elsewhere = parent is not None or config.launch.on == "kubernetes"
        if not elsewhere and not os.path.isfile(script[0]):
            raise UserError(f"{script[0]}: no such file: pass the path of a Python script")
        self._saved = self._saved_description()
        parameters = {
            "script": shlex.join(script),
            "mode": config.mode,
            **config.train.model_dump(),
        }
        self._track(config.tracking, parameters)
        self._joined = self._joins(config)
        if not self._joined:  # a run's own cluster has a secret instead of certificates
            cluster = config.cluster.model_copy(update={"tls": TlsConfig()})
            if not (is_loopback(cluster.host) or cluster.secret_file or cluster.insecure):
                raise UserError(
                    "--listen needs --secret-file: cluster.tls is for standing clusters"
                )
            config = self._config = config.model_copy(update={"cluster": cluster})
        join = to_options({"--join": self._join}) if self._joined else None
        self.result.settings = {
            "script": list(script),
            "script_hash": script_hash(script),
            **config.dump(),
        }
        peers = plan_peers(config, self.result.run, self.directory, script=script, join=join)
        if parent is not None:
            shards = {name: peers.job.commands[name] for name in sorted(peers.shards)}
            peers = replace(peers, job=replace(peers.job, commands=shards))
        self._connect(peers)
        if not (self.directory / EVENTS_FILE).exists():
            self.track_file(self.directory / EVENTS_FILE)

    def _saved_description(self) -> Description | None:
        if (checkpoint := self._checkpoint) is None:
            return None
        where, spec = f"checkpoint {checkpoint.directory}", checkpoint.spec
        try:
            saved = description_of(spec)
        except InvalidDocument as error:
            raise BadCheckpoint(f"{where}: its manifest is corrupt: {error}") from None
        expected = ScriptTask(saved, self._config).spec(spec.name, 1, None)
        sizes = [
            (one.mode, one.table.size, one.table.state, one.examples, one.validation_examples)
            for one in (spec, expected)
        ]
        if sizes[0] != sizes[1]:
            raise BadCheckpoint(
                f"{where}: its manifest is corrupt: its sizes contradict each other"
            )
        return saved

    async def _train(self, stream: EventStream, page: RunPage) -> None:
        config, result, launch = self._config, self.result, self._launched
        assert launch is not None
        launched = launch.peers.workers
        roster = Roster(
            result.run, launched, socket.gethostname(), self._saved, diloco=config.mode == "diloco"
        )

        def on_state(state: RunDocument) -> None:
            roster.observe(state)
            stream(state)

        async with self._cluster(page) as (peer, bootstrap):
            peers = LaunchedPeers(
                config.cluster, launch, peer, bootstrap, roster.review, own=not self._joined
            )
            service = ScriptService(
                roster, result.run, peer, peers.supervisor, launched, self._show
            )
            if self._parent is not None:
                run = LocalRun(result.run, config.cluster.name, peer.address, bootstrap.secret)
                os.write(self._parent, f"{json.dumps(asdict(run))}\n".encode())
                os.close(self._parent)
            page.waits_for = lambda: peers.supervisor.waits_for or "the script to reach its loop"
            async with peers.running(result):
                try:
                    description = await service.wait_for_description(config.cluster.worker_count)
                    plan = await self._make_plan(description, peer)
                    async with self._stopping_on_failure(service):
                        await self._drive(plan, config, peer, on_state, peers)
                    if result.status == "done":
                        await self._finish(plan.task, service)
                except ParamserverError as error:
                    if not isinstance(error, UserError):  # a UserError is clear without the logs
                        self._directory.keep()
                    raise
                finally:
                    over = ScriptEnd(TryAgain.exit_code, f"run {result.run} has stopped")
                    await service.dismiss(over)

    @contextlib.asynccontextmanager
    async def _cluster(self, page: RunPage) -> AsyncIterator[tuple[Peer, BootstrapInfo]]:
        config, run = self._config, self.result.run
        assert self._launched is not None
        if self._joined:
            async with existing_cluster(config, self._join, page) as peer:
                yield peer, BootstrapInfo("", "")  # the workers' options name the cluster
        else:
            async with new_cluster(config, run, self._launched.host, page, shared=True) as cluster:
                yield cluster

    async def _make_plan(self, description: Description, peer: Peer) -> Plan[ScriptTask]:
        """Plan the run of the script that the workers have described, and print a summary."""
        config, checkpoint, run = self._config, self._checkpoint, self.result.run
        microbatches = None
        if checkpoint is not None and not checkpoint.spec.elastic_microbatches:
            microbatches = checkpoint.spec.table.microbatches
        command, standalone = self._script, self._parent is not None
        task = ScriptTask(description, config, microbatches, command=command, standalone=standalone)
        assert self._launched is not None
        workers = len(self._launched.peers.workers)
        spec = task.spec(run, workers, None)  # raises for microbatches that do not fit the script
        plan = Plan(
            task,
            run,
            config.checkpoint.every,
            config.checkpoint.keep,
            cluster_options=self._resume_options(),
            script=tuple(self._script),
        )
        if checkpoint is not None:
            stored = stored_script_config(checkpoint)
            resume = load_resume(checkpoint, stored, config)
            local = config.launch.on == "local" and not self._joined
            for note in describe_changes(stored, config, local=local):
                echo(note)
            plan = replace(plan, resume=resume)
        plan = self._commit(plan, config.checkpoint)
        steps = description.epochs * description.data.steps
        steps = min(steps, description.max_steps or steps)
        parameters = sum(slot.tensor.size for slot in description.parameters)
        rows = (
            f" and {pluralize(len(description.rows), 'sparse table')}" if description.rows else ""
        )
        method = "bsp" if spec.diloco is None else "diloco"
        method += f" with {config.train.compression}" if config.train.compression else ""
        echo(
            f"run {run}: {pluralize(parameters, 'trainable parameter')}{rows}, "
            f"{pluralize(description.data.examples, 'example')}, "
            f"{pluralize(steps, 'step')}{f', {method}' if method != 'bsp' else ''}"
        )
        if checkpoint is None:
            validations = -(-steps // description.data.steps) if spec.validation_examples else 0
            for warning in check_rounds(steps, spec.local_steps, workers, validations):
                echo(warning)
        else:
            done = pluralize(checkpoint.run["steps"], "step")
            echo(f"resuming from {checkpoint.directory}, after {done}")
        if self._parent is not None:
            return plan
        when = "" if config.launch.on == "local" else ", once the workers have exited"
        echo(f"what the loop prints is in {self.directory / 'worker-*.log'}{when}")
        echo(f"add a worker {self._invitation(peer)}")
        if (limit := task.explain_worker_limit(workers)) is not None:
            echo(limit)
        return plan

    def _resume_options(self) -> tuple[str, ...]:
        keys = non_default_keys("cluster", self._config.cluster)
        listener = {name: keys.get(name) for name in (f"cluster.{key}" for key in LISTENER_KEYS)}
        return (*resume_options(self._config, self._join), *to_options(listener))

    def _invitation(self, peer: Peer) -> str:
        """Return the text that tells the user where and how to start another worker."""
        cluster, options = self._config.cluster, ["--run", self.result.run]
        shared = self._joined or cluster.secret_file is not None or cluster.insecure
        if shared:
            options += join_options(cluster, self._join if self._joined else peer.address)
            options += ["--insecure"] * cluster.insecure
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
                await asyncio.sleep(CHECK_INTERVAL)
                try:
                    service.check()
                except ParamserverError as error:
                    failures[:] = failures or [error]
                    if self._driver is not None and self._driver.started:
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
            if isinstance(error, ParamserverError):
                log.warning("%s", error)
            elif self._task is not None:
                self._task.uncancel()
        finally:
            await cancel_and_wait(watching)
        if failures:
            self.result.stopped_because = None
            raise failures[0]

    async def _finish(self, task: ScriptTask, service: ScriptService) -> None:
        """Let one worker run the code after the loop. A request to stop the run cancels the wait."""
        result, self._driver = self.result, None

        def on_chosen(name: str) -> None:
            if self._parent is None:
                echo(f"training is done: {name} runs the rest of {self._script[0]}")
            self._progress.show_activity("finishing the script")

        try:
            if not self._stop_requested:
                assert result.model_file is not None
                model_file = Path(result.model_file)
                weights = await asyncio.to_thread(task.load, model_file)
                await service.finish(weights, model_file, on_chosen)
                return
        except asyncio.CancelledError:
            if not self._stop_requested or self._task is None:
                raise
            self._task.uncancel()
        result.status = "stopped"
        result.error = result.stopped_because = "stopped before the end of the code after the loop"

    def linger(self, seconds: float) -> None:
        """Keep serving the status page, unless the script never trained, as with ``--help``."""
        if self.result.steps:
            super().linger(seconds)
