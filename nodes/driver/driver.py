"""Drive one run: publish it, follow it to its end, and withdraw it."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from nodes.driver.plan import Plan, Resume
from nodes.driver.saver import RunSaver
from nodes.driver.solving.run import Solving
from nodes.reports.run_metrics import add_test_metrics
from paramserver.base.clock import PauseAwareClock
from paramserver.base.timing import PROBE_TIMEOUT
from paramserver.base.waiting import root_cause
from paramserver.base.wording import echo, pluralize
from paramserver.client.retry import SCHEDULER_UNAVAILABLE
from paramserver.config.untrusted import parse_lenient
from paramserver.errors import (
    InvalidDocument,
    ParamserverError,
    RequestFailed,
    SlicesLost,
    StoreError,
    TryAgain,
    UnknownTable,
    UserError,
)
from paramserver.peer.peer import Peer
from paramserver.spec.run import RunSpec
from paramserver.training.events.progress import State
from paramserver.training.events.run_page import missing_peers
from paramserver.training.result import Result
from paramserver.wire.messages.cluster import Probe
from paramserver.wire.messages.scheduler import AwaitDirective, StopRun

log = logging.getLogger(__name__)

SAID_AFTER = 3.0
"""Seconds until a run is said to be out of reach: if its scheduler dies, another goes on sooner."""

SESSIONS = 1.5
"""Sessions' time for which a run's earlier driver may be a member after its death."""

StateListener = Callable[[State], None]
"""Takes each state of a run that its driver gets."""


class Driver:
    """Follows one run through ``peer``, which holds no slices and does not lead.

    ``lost`` raises if the run cannot go on because its child processes ended.
    """

    def __init__(
        self,
        plan: Plan,
        spec: RunSpec,
        peer: Peer,
        output: Path,
        listener: StateListener,
        lost: Callable[[], None] = lambda: None,
    ) -> None:
        self.plan = plan
        self.output = output
        before = plan.resume.checkpoint.run.get("kinds", ()) if plan.resume is not None else ()
        self._kinds = frozenset(before) if spec.table.consistency == "bsp" else frozenset()
        self._spec = spec.model_copy(update={"driver": tuple(peer.me)})
        self._peer = peer
        self._listener = listener
        self._lost = lost
        self._stop_asked: str | None = None
        self._limit: asyncio.Timeout | None = None
        self._waits_for: str | None = None
        self._out_of_reach = False
        self._said_so = False
        self._told_idle = False
        self._solving: Solving | None = None
        self._solver: asyncio.Task[None] | None = None
        self.begun = False
        """True if the scheduler has answered once."""
        self._timeout = spec.timeout
        self._awake = PauseAwareClock(time.monotonic(), 2 * spec.timeout)

    def __repr__(self) -> str:
        return f"<Driver of {self._spec.name}>"

    def next_attempt(self, resume: Resume | None) -> Driver:
        """Return a driver for the run's next attempt; without ``resume`` it begins from the start."""
        before = self._spec
        weights = self.plan.weights if resume is None else None
        plan = replace(self.plan, resume=resume, weights=weights)
        spec = plan.spec(
            workers=before.workers,
            microbatches=before.table.microbatches,
            min_workers=before.min_workers,
            min_shards=before.min_shards,
        )
        attempt = max(spec.attempt, before.attempt + 1)
        spec = spec.model_copy(update={"attempt": attempt})
        return Driver(plan, spec, self._peer, self.output, self._listener, self._lost)

    def need(self, *, workers: int, shards: int) -> None:
        """Have the run begin with so many workers and shards."""
        need = {"workers": workers, "min_workers": workers, "min_shards": shards}
        self._spec = self._spec.model_copy(update=need)

    @property
    def stopping(self) -> bool:
        """True if the run was asked to end."""
        return self._stop_asked is not None

    def stop(self, reason: str) -> None:
        """End the run in good order: the next request asks the scheduler for it.

        If the run is out of reach, it has one more timeout to answer.
        """
        self._stop_asked = reason
        self._limit_silence()

    def waits_for(self) -> str | None:
        """Return what the run waits for, None if it is under way."""
        run = self._peer.view.map.run
        if run is not None and run.name != self._spec.name:
            return f"run {run.name} to end"
        if self._out_of_reach:
            return "a peer that does not answer"
        if self.begun:
            return None
        members = self._peer.coordinator.members.current.values()
        missing = missing_peers(members, self._spec.min_workers, self._spec.min_shards)
        return missing or "the cluster to begin it"

    async def run(self, result: Result) -> Result:
        """Publish the run, follow it to its end, keep its model; ``result`` is filled as it goes.

        Raises:
            SlicesLost: the last copy of some slices is gone.
            TryAgain: the run was out of reach for ``recovery_timeout`` seconds, or when it was to stop.
            ParamserverError: the run failed.
        """
        await self._publish()
        try:
            if self._spec.uses_solver:
                self._solving = Solving(self.plan, self._spec, self._peer)
            saver = RunSaver(self.plan, self._spec, self._peer, self.output, self._solving)
            async with asyncio.TaskGroup() as group:
                state = await self._follow(result, saver, group)
                if self._solver is not None:
                    await self._end_solver(self._solver, state)
            result.update(state)
            if self._solving is not None:
                result.objective, result.loss, why = self._solving.found
                result.stopped_because = result.stopped_because or why
            if result.steps and result.status != "failed":
                schema = self.plan.dataset.schema
                await add_test_metrics(result, schema, self._spec, self._peer)
                await self._unless_lost(lambda: saver.keep_last(result, self._patience))
            elif result.exit_code == ParamserverError.exit_code:  # it has diverged
                kept = saver.keep_earlier(result)
                told = f"{kept}, is kept" if kept else "no model was saved before that"
                trained = any(end.get("pretraining") is None for end in state["epoch_ends"][:-1])
                if not kept and trained and not self._spec.validation_examples:
                    told += ": data.validation = 0.1 keeps the best"
                result.error = f"{result.error}; {told}"
            elif result.steps and result.exit_code == TryAgain.exit_code:  # as without workers
                folder, _ = await saver.checkpoint()
                result.checkpoint = str(folder) if folder is not None else None
        except BaseExceptionGroup as several:
            raise root_cause(several) from several
        finally:
            await self._withdraw()
        return result

    def _patience(self) -> float:
        """Return the seconds for which peers out of reach are waited for at the run's end."""
        return self._spec.recovery_timeout if not self.stopping else 0.0

    async def _end_solver(self, solver: asyncio.Task[None], state: State) -> None:
        """Let the solver of a run that is over bring its best weights, if they will be kept."""
        if state["status"] != "failed" or state["exit_code"] == TryAgain.exit_code:
            _, late = await asyncio.wait((solver,), timeout=self._spec.recovery_timeout)
            if late:
                log.warning(
                    "the solver's best weights did not come: those of a later trial are kept"
                )
        solver.cancel()

    async def _publish(self) -> None:
        """Publish the run to the cluster, and drop the outcome of its earlier attempt.

        Raises:
            UserError: another driver is at work on the run.
        """
        coordinator = self._peer.coordinator
        try:
            config = await coordinator.records.get_config(self._spec.name)
            before = parse_lenient(RunSpec, config)[0] if config is not None else None
        except InvalidDocument:
            before = None  # it is written over
        driver = before.driver if before is not None else None
        if driver is not None and driver != (*self._peer.me,):  # an earlier attempt's is no other

            def gone() -> bool:
                here = coordinator.members.current.get(driver[0])
                return here is None or here.incarnation != driver[1]

            patience = SESSIONS * self.plan.recipe.cluster.session_timeout  # it may have died
            if not await coordinator.changes.until(gone, patience):
                name = self._spec.name
                raise UserError(f"run {name} is already driven by {driver[0]}: stop it there")
        # An attempt that died before its first checkpoint may still be in the cluster, half restored.
        placed = self._peer.view.map.run
        attempts = [before.attempt] if before is not None else []
        if placed is not None and placed.name == self._spec.name:
            attempts.append(placed.attempt)
        if attempts:
            attempt = max(self._spec.attempt, *(one + 1 for one in attempts))
            self._spec = self._spec.model_copy(update={"attempt": attempt})
        await coordinator.records.put_config(self._spec.name, self._spec.model_dump(mode="json"))
        # Only now: an outcome may say that the configuration which was there could not be used.
        await coordinator.records.drop_outcome(self._spec.name)

    async def _follow(self, result: Result, saver: RunSaver, group: asyncio.TaskGroup) -> State:
        """Follow the run until it has finished; return its last state.

        Raises:
            TryAgain: it was to stop, and a peer that it needs did not answer.
        """
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._limit = limit
                return await self._take_states(result, saver, group)
        except TimeoutError:
            if not limit.expired():
                raise
            raise TryAgain(
                f"run {self._spec.name} was to stop, but a peer that it needs did not answer within "
                f"{self._timeout:g} s: its last steps are lost"
            ) from None
        finally:
            self._limit = None

    async def _take_states(
        self, result: Result, saver: RunSaver, group: asyncio.TaskGroup
    ) -> State:
        """Take the run's states as they come, up to the last, which is returned.

        Checkpoints are taken by tasks of ``group``.
        """
        serial = -1
        stopping = False
        silent_since: float | None = None
        while True:
            self._lost()
            try:
                address = self._peer.runs.address(self._spec.name)
                if self._stop_asked is not None and not stopping:
                    await self._peer.pool.request(
                        address,
                        StopRun(run=self._spec.name, reason=self._stop_asked),
                        timeout=self._timeout,
                    )
                    stopping = True
                directive = await self._peer.pool.request(
                    address,
                    AwaitDirective(run=self._spec.name, after=serial),
                    timeout=self._timeout,
                )
                if directive.attempt != self._spec.attempt:
                    raise UnknownTable(f"run {self._spec.name} is still at an earlier attempt")
                await saver.restore(begins=directive.initializing)
                if directive.save_best is not None:
                    await saver.keep_best(directive.save_best)
                if directive.state["steps"] == result.steps and not directive.finished:
                    await self._look_for_holders()
            except SCHEDULER_UNAVAILABLE as error:
                await self._ask_again()
                await self._look_for_outcome()
                silent_since = self._since_when(silent_since, error)
                seen = self._peer.view.map.serial
                await self._peer.maps.wait_for_newer(seen, 0.2)
                continue
            await self._ask_again()
            silent_since = None
            self._awake.read(time.monotonic())
            self._reached()
            self.begun = True
            if self._solving is not None and self._solver is None:
                self._solver = group.create_task(self._unless_lost(self._solving.run))
            serial = directive.serial
            result.update(directive.state)
            self._listener(directive.state)
            self._compare_kinds(directive.state)
            self._count_idle(directive.state)
            if directive.checkpoint is not None:
                saver.tend_checkpoints(
                    directive.checkpoint, asked=directive.checkpoint_requested, group=group
                )
            if directive.finished:
                return directive.state
            await asyncio.sleep(0.1)

    async def _look_for_holders(self) -> None:
        """Look whether a run that makes no step can go on while the coordinator is away.

        Its scheduler may answer, and yet no step end: without a leader none takes a dead peer's place.

        Raises:
            RequestFailed: a peer that holds slices of the run, or its state, does not answer.
        """
        if self._peer.coordinator.state == "connected":
            return
        chains = self._peer.view.map.chains_of_run
        for holder in dict.fromkeys(one for chain in chains for one in chain.members):
            try:
                found = await self._peer.pool.request(
                    holder.address, Probe(), timeout=PROBE_TIMEOUT
                )
            except ParamserverError:
                found = None
            if found is None or (found.name, found.incarnation) != holder.id:
                raise RequestFailed(
                    f"{holder.name} at {holder.address} does not answer, and no other peer can take "
                    "its place while the coordinator is away"
                )

    async def _unless_lost(self, work: Callable[[], Awaitable[None]]) -> None:
        """Do work on the run's weights.

        Raises:
            SlicesLost: a peer that held some of them is gone.
        """
        try:
            await work()
        except UnknownTable:
            await self._look_for_outcome()
            raise

    async def _ask_again(self) -> None:
        """Ask for the run again if the coordinator was wiped.

        It has lost the map then. If the run's configuration alone is gone, somebody withdrew the run.
        """
        coordinator, view, spec = self._peer.coordinator, self._peer.view, self._spec
        run = view.map.run
        over = self.begun and (run is None or (run.name, run.attempt) != (spec.name, spec.attempt))
        if not view.lost or over or coordinator.state != "connected":
            return
        try:
            if await coordinator.records.get_config(spec.name) is None:
                await coordinator.records.put_config(spec.name, spec.model_dump(mode="json"))
                log.warning("the coordinator had lost run %s: it is asked for again", spec.name)
        except ParamserverError as error:
            log.info("run %s is not asked for again yet: %s", spec.name, error)

    def _compare_kinds(self, state: State) -> None:
        """Report once if a worker's kind of device computes other bits than the earlier attempt's."""
        here = {worker["kind"] for worker in state["workers"].values() if worker["kind"]}
        if self._kinds and here - self._kinds:
            echo(
                f"another kind of device: {', '.join(sorted(here - self._kinds))}; the run began on "
                f"{', '.join(sorted(self._kinds))}: its weights' last bits will differ from those of "
                "a run that stayed there"
            )
            self._kinds = frozenset()

    def _count_idle(self, state: State) -> None:
        """Report once if there are more workers than a step has microbatches: some have no work."""
        there, microbatches = len(state["workers"]), self._spec.table.microbatches
        if state["consistency"] == "bsp" and there > microbatches and not self._told_idle:
            self._told_idle = True
            has = f"{pluralize(there, 'worker')}, and {pluralize(microbatches, 'microbatch')} in each step"
            echo(
                f"{has}: the others wait; a new run with `--set train.microbatches={there}` has work for all"
            )

    async def _look_for_outcome(self) -> None:
        """Raise the error that the leader ended the run with, if it did."""
        try:
            outcome = await self._peer.coordinator.records.get_outcome(self._spec.name)
        except StoreError as error:
            log.debug("the coordinator does not answer: %s", error)
            return
        if outcome is not None and outcome.get("attempt", self._spec.attempt) == self._spec.attempt:
            raise self._failure(outcome)

    def _since_when(self, since: float | None, error: ParamserverError) -> float:
        """Return since when the run is out of reach; give up after ``recovery_timeout`` seconds of it.

        Time in which this process stood still does not count.
        """
        now = self._awake.read(time.monotonic())
        began = since if since is not None else now
        run = self._peer.view.map.run
        if run is not None and run.name != self._spec.name:
            if self._waits_for != run.name:
                self._waits_for = run.name
                echo(f"the cluster trains run {run.name} now: this one begins when that has ended")
            return now
        self._out_of_reach |= self.begun
        if self._out_of_reach and not self._said_so and now - began >= SAID_AFTER:
            self._said_so = True
            left = self._spec.recovery_timeout if self._stop_asked is None else self._timeout
            log.warning("run %s is out of reach, trying for %g s: %s", self._spec.name, left, error)
        self._limit_silence()
        if now - began > self._spec.recovery_timeout:
            raise TryAgain(
                f"run {self._spec.name} was out of reach for {now - began:.0f} s: {error}"
            ) from error
        return began

    def _limit_silence(self) -> None:
        """Let a run that is to stop, and is out of reach, end after one more timeout."""
        late = self._stop_asked is not None and self._out_of_reach
        if late and self._limit is not None and self._limit.when() is None:
            self._limit.reschedule(asyncio.get_running_loop().time() + self._timeout)

    def _reached(self) -> None:
        if self._out_of_reach:
            self._out_of_reach = False
            if self._limit is not None:
                self._limit.reschedule(None)
        if self._said_so:
            self._said_so = False
            log.warning("run %s is in reach again", self._spec.name)

    async def _withdraw(self) -> None:
        """Withdraw the run from the cluster, so that peers free its slices."""
        if self._out_of_reach and self._peer.coordinator.state != "connected":
            return  # the cluster is gone, or its leader misses this driver
        try:
            await self._peer.coordinator.records.drop_config(self._spec.name)
        except (ParamserverError, TimeoutError) as error:
            log.warning("run %s could not be withdrawn: %s", self._spec.name, error)

    def _failure(self, outcome: dict[str, object]) -> ParamserverError:
        error = str(
            outcome.get("error", "the leader ended the run because it took its driver for dead")
        )
        if outcome.get("exit_code") == UserError.exit_code:
            return UserError(error)
        if outcome.get("exit_code") != SlicesLost.exit_code:
            return ParamserverError(error)
        return SlicesLost(error)
