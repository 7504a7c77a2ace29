"""The driver of a run whose weights are in a table."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from paramserver.base import (
    Span,
    echo,
    pluralize,
)
from paramserver.checkpoint import BEST_FILE
from paramserver.config import RunSpec, TableRunSpec
from paramserver.errors import (
    ParamserverError,
)
from paramserver.scheduler import (
    RunDocument,
    epoch_ends,
    evaluation_ranges,
)
from paramserver.scheduler.messages import (
    FetchEvalStats,
)
from paramserver.training.blobs.server import BlobServer
from paramserver.training.context import PeerContext, ask_scheduler
from paramserver.training.driver.base import BaseDriver, StateListener
from paramserver.training.driver.best_model import set_best_aside
from paramserver.training.driver.ownership import (
    can_adopt,
)
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.spreading import HostGrowth, Outgrown, spread_over
from paramserver.training.driver.table_saver import TableSaver
from paramserver.training.result import Result
from paramserver.training.task import RunSolver, Task

log = logging.getLogger(__name__)


class Driver(BaseDriver):
    """Drives one attempt of a run whose weights are in a table; see `BaseDriver` for the arguments.

    It also serves the task's blobs, runs its solver, and merges the test report.
    Because the shards hold the run's state, it can continue an attempt whose driver has died.
    """

    plan: Plan[Task]
    _spec: TableRunSpec

    def __init__(
        self,
        plan: Plan[Task],
        spec: TableRunSpec,
        peer: PeerContext,
        output: Path,
        listener: StateListener,
        poll_peers: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(plan, spec, peer, output, listener, poll_peers)
        self._solver: RunSolver | None = None
        self._solving: asyncio.Task[None] | None = None
        self._has_adopted = False
        self._warned_idle = False
        self._growth = HostGrowth()

    @property
    def _shard_hosts(self) -> int:
        """The number of hosts that have a shard."""
        members = self._peer.coordinator.members.current.values()
        return len({one.host for one in members if "shard" in one.roles and not one.leaving})

    async def _choose_attempt(self, previous: RunSpec | None) -> RunSpec:
        spec = self._spec
        self._has_adopted = isinstance(previous, TableRunSpec) and await can_adopt(
            self._peer, spec, previous, self.output / BEST_FILE, self.plan.restores_best
        )
        if previous is not None and self._has_adopted:
            return previous.model_copy(update={"driver": spec.driver, "tenure": spec.tenure})
        hosts = max(self.expected_hosts, self._shard_hosts)
        self._spec = spread_over(spec, hosts, has_trained=self.plan.resume is not None)
        return await super()._choose_attempt(previous)

    async def _begin_attempt(self) -> None:
        spec = self._spec
        if self._has_adopted:
            self.plan = replace(self.plan, resume=None)
            echo(
                f"run {spec.name}: continuing attempt {spec.attempt} from its state in the cluster"
            )
            return
        await super()._begin_attempt()
        if self.plan.resume is None:  # an attempt may have died before its first checkpoint
            set_best_aside(self.output)
        elif self.plan.tenure:  # only now does a successor know that it needs the checkpoint
            checkpoint = self.plan.resume.checkpoint
            echo(f"resuming from {checkpoint.directory}, at step {checkpoint.step}")

    async def _drive(self, result: Result) -> None:
        checkpoint = self.plan.resume.checkpoint if self.plan.resume is not None else None
        self._solver = self.plan.task.solver(self._spec, self._peer, checkpoint)
        saver = TableSaver(self.plan, self._spec, self._peer, self.output, self._solver)
        self._saver = saver
        try:
            async with asyncio.TaskGroup() as group:
                serving = group.create_task(self._serve_blobs())
                state = await self._follow(result, saver, group)
                serving.cancel()
                if self._solving is not None:
                    await self._finish_solver(self._solving, result)
            if self._solver is not None:
                result.objective, result.loss, reason = self._solver.outcome
                result.stopped_because = result.stopped_because or reason
            await self._add_test_report(result)
            await self._finish(result, state, saver)
        finally:
            self._saver = None
            saver.close()

    async def _observe(self, result: Result, state: RunDocument, group: asyncio.TaskGroup) -> None:
        if self._solver is not None and self._solving is None:
            self._solving = group.create_task(self._detect_lost_slices(self._solver.run))
        await super()._observe(result, state, group)
        saver = self._saver
        assert isinstance(saver, TableSaver)
        if self._growth.needs_restart(self._spec, self._shard_hosts, self._loop.time()):
            saver.checkpoint_then(partial(self._restart_with_more_slices, result), group)

    def _restart_with_more_slices(self, result: Result) -> None:
        if result.status == "running" and not self.stopping:
            echo(f"spreading the model over {self._shard_hosts} hosts, from a new checkpoint")
            raise Outgrown

    async def _serve_blobs(self) -> None:
        """Serve the task's blobs, if it has any, until cancelled."""
        peer = self._peer
        spec = self._spec
        blobs = self.plan.task.blobs()
        if blobs:
            server = BlobServer(spec, blobs, peer.blob_pool, lambda: peer.runs.address(spec.name))
            await server.run(peer.files)

    async def _finish_solver(self, solving: asyncio.Task[None], result: Result) -> None:
        """Let the solver of a finished run restore its best weights, if they will be saved."""
        if result.status != "failed" or self._can_resume(result):
            _, pending = await asyncio.wait((solving,), timeout=self._spec.recovery_timeout)
            if pending:
                log.warning("timed out waiting for the solver's best weights: saving a trial point")
        solving.cancel()

    async def _add_test_report(self, result: Result) -> None:
        """Add the task's detailed test metrics to the result; a failure only logs a warning."""
        if result.test_loss is None or not result.steps or result.status == "failed":
            return
        try:
            spans = evaluation_ranges(Span(0, self._spec.test_examples))
            payloads = [await self._fetch_test_payload(span.start) for span in spans]
            result.metrics |= self.plan.task.test_report(payloads)
        except (ParamserverError, ArithmeticError) as error:
            log.warning("could not compute detailed test metrics: %s", error)

    async def _fetch_test_payload(self, start: int) -> bytes:
        """Download a worker's statistics for the range of test examples that begins at ``start``."""
        payload = b""
        while True:
            request = FetchEvalStats(self._spec.name, start, len(payload))
            reply = await ask_scheduler(self._peer, self._spec, request)
            payload += reply.chunk
            if not reply.chunk or len(payload) >= reply.size:
                return payload

    def _explain_no_model(self, state: RunDocument) -> str:
        advice = super()._explain_no_model(state)
        trained = any(end["pretraining"] is None for end in epoch_ends(state)[:-1])
        if trained and not self._spec.validation_examples:
            advice += ": set data.validation = 0.1 to keep the best model"
        return advice

    def _warn_about_workers(self, state: RunDocument) -> None:
        """Also warn once about workers for which a BSP step has no microbatch."""
        super()._warn_about_workers(state)
        if state["consistency"] == "bsp" and not self._warned_idle:
            note = self._explain_idle_workers(state)
            if note:
                self._warned_idle = True
                echo(note)

    def _explain_idle_workers(self, state: RunDocument) -> str | None:
        """Return how to use the workers for which a step has no microbatch, if there are any."""
        least = self._spec.min_examples
        workers = len(state["workers"])
        used = max(state["batch_size"] // least, 1)
        if least > 1 and workers > used:
            return (
                f"batch_norm needs {least} examples in a microbatch, so only {used} of {workers} "
                f"workers can get examples: to use all, pass --batch-size {least * workers}, or use "
                "layer_norm"
            )
        microbatches = state["microbatches"]
        if self._spec.elastic_microbatches or workers <= microbatches:
            return None
        return (
            f"{pluralize(workers, 'worker')} but train.microbatches = {microbatches}, so some workers "
            f"are idle; start a run with `--set train.microbatches={workers}` to use all"
        )
