"""Drive one attempt of a run: submit it, follow it to its end, save its model, and withdraw it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Self

from paramserver.base import (
    PauseAwareClock,
    announce,
    echo,
    root_cause,
)
from paramserver.checkpoint import RunLog, open_log
from paramserver.client import SCHEDULER_UNAVAILABLE
from paramserver.cluster import MAX_QUEUED_RUNS, STARVED
from paramserver.config import RunSpec
from paramserver.errors import (
    BadVersion,
    Diverged,
    FaultyDevice,
    NoContact,
    ParamserverError,
    ShardFull,
    SlicesLost,
    TryAgain,
    UnknownTable,
    WorkersOutOfMemory,
)
from paramserver.scheduler import (
    RunDocument,
)
from paramserver.scheduler.messages import (
    AwaitDirective,
    Directive,
    StopRun,
)
from paramserver.training.context import PeerContext
from paramserver.training.copies.keeper import CopyKeeper
from paramserver.training.driver.diagnosis import (
    explain_no_contact,
    missing_peers,
    probe_shards,
    raise_outcome,
)
from paramserver.training.driver.overload import OverloadDetector
from paramserver.training.driver.ownership import (
    last_attempt,
    read_submitted,
    taken_over,
    wait_for_turn,
    withdraw,
)
from paramserver.training.driver.plan import BasePlan, Resume
from paramserver.training.driver.saver import RunSaver
from paramserver.training.result import Result

log = logging.getLogger(__name__)

WARN_UNREACHABLE_AFTER = 3.0
"""Seconds before an unreachable run is logged; a scheduler failover takes less."""
MAX_SUBMISSIONS = 5
"""How often a driver tries to write a run's specification if other peers change it concurrently."""

StateListener = Callable[[RunDocument], None]
"""Callback that receives each run state that the driver fetches."""


class BaseDriver(ABC):
    """Drives one attempt of a run. Create it on the event loop.

    `Driver` adds what a run needs whose weights are in a table, and `ScriptDriver` what a script needs.

    Args:
        plan: What to train, and where to start.
        spec: The attempt's specification, from `BasePlan.spec`.
        peer: A running peer that holds no slices and is not a leader candidate.
        output: The run's directory, which must exist.
        listener: Called with each new state of the run.
        poll_peers: Called before each request to the scheduler. Raises if child processes that the
            run needs have exited; returns True if any of them reported startup progress.

    Attributes:
        started: True once the scheduler has replied.
        expected_hosts: The number of hosts that will have a shard, if the caller knows it before `run`.
    """

    def __init__(
        self,
        plan: BasePlan[RunSpec],
        spec: RunSpec,
        peer: PeerContext,
        output: Path,
        listener: StateListener,
        poll_peers: Callable[[], bool] = lambda: False,
    ) -> None:
        self.plan = replace(plan, log=plan.log or RunLog(open_log(output)))
        self.output = output
        self.started = False
        self.expected_hosts = 1
        self._spec = spec.model_copy(update={"driver": tuple(peer.me)})
        self._peer = peer
        self._listener = listener
        self._poll_peers = poll_peers
        kinds = plan.resume.checkpoint.run.get("kinds", ()) if plan.resume is not None else ()
        self._device_kinds = frozenset(kinds)
        self._submitted_minimums = (spec.min_workers, spec.min_shards)
        self._stop_reason: str | None = None
        self._stop_timeout: asyncio.Timeout | None = None
        self._long_poll: asyncio.Timeout | None = None  # lets `stop` interrupt it
        self._announced_wait: str | None = None
        self._unreachable = False
        self._warned_unreachable = False
        self._expiries: set[str] = set()  # over all attempts; see `_stop_if_stalled_again`
        self._is_stalled = False
        self._saver: RunSaver | None = None  # while `_drive` runs
        self._copies = CopyKeeper(self.plan, self._spec, peer)
        self._loop = asyncio.get_running_loop()
        self._overload = OverloadDetector()
        self._clock = PauseAwareClock(self._loop.time(), 2 * spec.timeout)

    def next_attempt(self, resume: Resume | None) -> Self:
        """Return a driver for the run's next attempt, which starts from scratch without ``resume``."""
        last = self._spec
        plan = self.plan.restarted(resume)
        spec = plan.spec(
            workers=last.workers,
            microbatches=last.microbatches,
            min_workers=last.min_workers,
            max_workers=last.max_workers,
            min_shards=last.min_shards,
        )
        spec = spec.model_copy(update={"attempt": max(spec.attempt, last.attempt + 1)})
        driver = type(self)(plan, spec, self._peer, self.output, self._listener, self._poll_peers)
        driver._stop_reason = self._stop_reason
        driver._copies = self._copies
        driver._expiries = self._expiries
        return driver

    def require_peers(self, *, workers: int, shards: int) -> None:
        """Set how many workers and shards the attempt waits for, even if it is already waiting."""
        peers = {"workers": workers, "min_workers": workers, "min_shards": shards}
        self._spec = self._spec.model_copy(update=peers)

    @property
    def spec(self) -> RunSpec:
        """The attempt's specification. Its attempt number may grow when the run is submitted."""
        return self._spec

    @property
    def may_have_trained(self) -> bool:
        """True if the attempt may have steps to save, so that it needs `stop` rather than cancellation.

        Workers do not wait for the driver, unless it has to load their weights. A script may thus
        finish an epoch while the driver, whose first request came too early, has not `started` yet.
        """
        is_placed = self._peer.view.map.has_run(self._spec.name, self._spec.attempt)
        return self.started or (is_placed and self._saver is not None and self._saver.has_loaded)

    @property
    def stopping(self) -> bool:
        """True once `stop` has been called."""
        return self._stop_reason is not None

    def stop(self, reason: str) -> None:
        """Request a graceful stop. An unreachable run gets one more request timeout to respond."""
        if self._long_poll is not None and not self.stopping:
            self._long_poll.reschedule(self._loop.time())
        self._stop_reason = reason
        self._arm_stop_timeout()

    @property
    def _is_starved(self) -> bool:
        """True if the run has started, but all workers are busy with other runs."""
        entry = self._peer.view.map.runs.get(self._spec.name)
        return entry is not None and entry.starved

    def _behind_others(self) -> str | None:
        """Describe what this run waits for if other runs are holding it up; otherwise return None."""
        cluster_map = self._peer.view.map
        name = self._spec.name
        if name in cluster_map.runs:
            return STARVED if cluster_map.runs[name].starved else None
        queued = cluster_map.queued(name)
        if queued is not None:
            return queued.waits_for if queued.behind_others else None
        full = len(cluster_map.queue) >= MAX_QUEUED_RUNS and not self.started
        return "a place in the queue" if full else None

    def _announce_wait(self) -> None:
        """Tell the user each new reason for which this run waits for other runs."""
        reason = self._behind_others()
        last = self._announced_wait
        self._announced_wait = reason
        if reason not in (None, last):
            state = "paused" if self._is_starved else "queued"
            announce(f"run {self._spec.name} is {state}: waiting for {reason}")

    def waits_for(self) -> str | None:
        """Describe what the run is waiting for; return None if it is in progress."""
        queued = self._peer.view.map.queued(self._spec.name)
        if queued is not None:
            return queued.waits_for
        reason = self._behind_others()
        if reason is not None:
            return reason
        if self._unreachable:
            return "an unreachable peer"
        if self.started:
            return None
        spec = self._spec
        members = self._peer.coordinator.members.current.values()
        missing = missing_peers(members, spec.name, spec.task, spec.min_workers, spec.min_shards)
        return missing or "the cluster to start it"

    async def run(self, result: Result) -> Result:
        """Submit the run, follow it to its end, and save its model.

        Args:
            result: Updated as the run progresses, so it is meaningful after an error too.

        Returns:
            ``result``, whose status is "failed" if the scheduler ended the run with an error.

        Raises:
            SlicesLost: All replicas of some slice, or of a script's state, are gone.
            TryAgain: The run was unreachable for ``recovery_timeout`` seconds, or while stopping.
            UserError: Another driver owns the run, or the cluster rejected its specification.
            Outgrown: The run needs another attempt, with more slices.
        """
        result.approximation = self._spec.approximation
        await self._submit()
        try:
            await self._drive(result)
        except BaseExceptionGroup as errors:
            raise root_cause(errors) from errors
        finally:
            await self._withdraw()
        await self._copies.delete_copy()  # not after an error, which may be this machine's disk
        return result

    @abstractmethod
    async def _drive(self, result: Result) -> None:
        """Create the submitted attempt's saver, and call `_follow` and `_finish` with it."""

    async def _finish(self, result: Result, state: RunDocument, saver: RunSaver) -> None:
        """Complete the result of a finished run, and save the best weights that it left."""
        if result.steps and result.status != "failed":
            await self._detect_lost_slices(lambda: saver.save_final(result, self._final_timeout))
        elif result.failed_with(Diverged):
            fallback = await saver.save_fallback(result)
            advice = f"kept {fallback}" if fallback else self._explain_no_model(state)
            result.error = f"{result.error}; {advice}"
        elif result.steps and self._can_resume(result):
            directory, _ = await saver.checkpoint()
            result.checkpoint = str(directory) if directory is not None else None

    def _explain_no_model(self, state: RunDocument) -> str:
        """Return the end of the error message of a run that diverged before it had saved a model."""
        return "no model was saved before that"

    def _can_resume(self, result: Result) -> bool:
        """Return True if a failed run should get a final checkpoint, so that it can be resumed.

        That is the case if it failed for lack of sound workers, or because a shard was full.
        """
        if not result.failed_with(ShardFull):
            return result.failed_with(TryAgain) or result.failed_with(FaultyDevice)
        # A checkpoint counts as progress, after which a detached run gets more tries.
        return self.plan.resume is None or result.steps > self.plan.resume.checkpoint.run["steps"]

    def _final_timeout(self) -> float:
        """Return the seconds to wait for unreachable peers when saving the final model."""
        return self._spec.recovery_timeout if not self.stopping else 0.0

    async def _submit(self) -> None:
        """Write the run's specification to the coordinator, and delete its previous outcome.

        Raises:
            UserError: Another live driver owns the run.
        """
        records = self._peer.coordinator.records
        name = self._spec.name
        for remaining in reversed(range(MAX_SUBMISSIONS)):
            document, previous = await read_submitted(records, name)
            await wait_for_turn(self._peer, self._spec, previous)
            spec = await self._choose_attempt(previous)
            try:
                await records.replace_config(name, spec.model_dump(mode="json"), document)
                break
            except BadVersion:
                if not remaining:
                    raise
        self._spec = spec
        self._submitted_minimums = (spec.min_workers, spec.min_shards)
        await self._begin_attempt()

    async def _update_minimums(self) -> None:
        """Resubmit a queued run's specification if its minimum of workers or shards has changed."""
        spec = self._spec
        minimums = (spec.min_workers, spec.min_shards)
        if minimums != self._submitted_minimums and self._peer.view.map.queued(spec.name):
            records = self._peer.coordinator.records
            document, _ = await read_submitted(records, spec.name)
            with contextlib.suppress(BadVersion):  # the next call tries again
                await records.replace_config(spec.name, spec.model_dump(mode="json"), document)
                self._submitted_minimums = minimums

    async def _choose_attempt(self, previous: RunSpec | None) -> RunSpec:
        """Return the specification to submit, given the one that is in the coordinator."""
        # An attempt that died before its first checkpoint may still be there, half restored.
        placed = await last_attempt(self._peer, self._spec.name)
        last = max(placed, previous.attempt if previous else -1)
        return self._spec.model_copy(update={"attempt": max(self._spec.attempt, last + 1)})

    async def _begin_attempt(self) -> None:
        """Remove what earlier attempts have left, once this one is submitted."""
        # Any earlier, the leader could reject the old configuration a second time.
        await self._peer.coordinator.records.delete_outcome(self._spec.name)

    def _check_tenure(self) -> None:
        """Check that the run in the cluster map is this driver's.

        Raises:
            LockLost: Another driver has taken the run over.
            SlicesLost: Late shards have brought back an earlier run with this name and attempt.
        """
        spec = self._spec
        run = self._peer.view.map.runs.get(self._spec.name)
        if run is None:
            return
        if run.attempt >= spec.attempt and run.tenure > spec.tenure:
            raise taken_over(spec.name)
        if run.attempt == spec.attempt and run.tenure == spec.tenure and run.driver != spec.driver:
            raise SlicesLost(
                f"attempt {spec.attempt} of run {spec.name} is left over from before the "
                "coordinator's restart"
            )

    async def _follow(
        self, result: Result, saver: RunSaver, group: asyncio.TaskGroup
    ) -> RunDocument:
        """Follow the run until it finishes, and return its final state.

        Raises:
            TryAgain: A stop was requested, and a peer that the run needs is unreachable.
        """
        limit = asyncio.timeout(None)
        watching = group.create_task(self._overload.watch(self._peer.coordinator))
        try:
            async with limit:
                self._stop_timeout = limit
                state = await self._poll_scheduler(result, saver, group)
        except TimeoutError:
            if not limit.expired():
                raise
            raise TryAgain(
                f"run {self._spec.name} could not stop gracefully: a peer did not respond within "
                f"{self._spec.timeout:g} s, so the steps since the last checkpoint are lost"
            ) from None
        finally:
            watching.cancel()
            self._stop_timeout = None
            self._copies.stop()
        if result.failed_with(NoContact):
            result.error = explain_no_contact(self._peer, self._spec) or result.error
        return state

    async def _poll_scheduler(
        self, result: Result, saver: RunSaver, group: asyncio.TaskGroup
    ) -> RunDocument:
        """Execute the scheduler's directives until the run finishes; checkpoints run in ``group``."""
        name = self._spec.name
        timeout = self._spec.timeout
        pool = self._peer.pool
        revision = -1
        stop_sent = False
        failing_since: float | None = None
        while True:
            if self._poll_peers():
                failing_since = None
            self._check_tenure()
            self._announce_wait()
            try:
                address = self._peer.runs.address(name)
                if self._stop_reason is not None and not stop_sent:
                    await pool.request(address, StopRun(name, self._stop_reason), timeout=timeout)
                    stop_sent = self.started  # until then, an earlier attempt may have replied
                directive = await self._next_directive(address, revision)
                if directive is None:
                    continue
                self._check_tenure()
                self._check_directive(directive, result)
                await saver.unblock(directive)
                if directive.state["steps"] == result.steps and not directive.finished:
                    await probe_shards(self._peer, self._spec)
            except SCHEDULER_UNAVAILABLE as error:
                await self._resubmit_if_wiped()
                await self._update_minimums()
                await raise_outcome(self._peer, self._spec)
                failing_since = self._record_failure(failing_since, error)
                await self._peer.maps.wait_for_newer(self._peer.view.map.revision, 0.2)
                continue
            await self._resubmit_if_wiped()
            failing_since = None
            self._record_success()
            revision = directive.revision
            await self._observe(result, directive.state, group)
            self._copies.observe(directive, group)
            if directive.checkpoint is not None:
                requested = directive.checkpoint_requested
                saver.maybe_checkpoint(directive.checkpoint, requested=requested, group=group)
            if directive.finished:
                return directive.state

    def _check_directive(self, directive: Directive, result: Result) -> None:
        """Raise an error if a directive is from another attempt, or if the run has to restart."""
        if directive.attempt != self._spec.attempt:
            raise UnknownTable(f"run {self._spec.name} is still at an earlier attempt")
        if directive.state["cause"] == WorkersOutOfMemory.__name__:
            result.steps = directive.state["steps"]
            raise WorkersOutOfMemory(str(directive.state["error"]))
        if directive.lost:
            raise SlicesLost(str(directive.state["error"]))

    async def _observe(self, result: Result, state: RunDocument, group: asyncio.TaskGroup) -> None:
        """Act on a new state of the run. Work that takes longer runs in ``group``."""
        result.update(state)
        self._listener(state)
        self._warn_about_workers(state)
        self._stop_if_stalled_again(state)

    def _stop_if_stalled_again(self, state: RunDocument) -> None:
        """Stop a run that has lost all workers to ``progress_timeout`` twice, at the same place."""
        causes = state["eviction_causes"]
        reasons = {state["evicted"][name] for name in causes if causes[name] == "stalled"}
        was_stalled = self._is_stalled
        self._is_stalled = bool(reasons) and not state["workers"]
        if self._is_stalled and not was_stalled:
            for reason in sorted(reasons & self._expiries):
                self.stop(f"{reason}, twice: if it is only slow, raise cluster.progress_timeout")
            self._expiries |= reasons

    async def _next_directive(self, address: str, revision: int) -> Directive | None:
        """Wait for a directive after ``revision``; return None if `stop` is called meanwhile."""
        request = AwaitDirective(self._spec.name, revision)
        try:
            async with asyncio.timeout(None) as self._long_poll:
                return await self._peer.pool.request(address, request, timeout=self._spec.timeout)
        except TimeoutError:
            return None
        finally:
            self._long_poll = None

    async def _detect_lost_slices(self, work: Callable[[], Awaitable[None]]) -> None:
        """Await ``work``. If it fails because the leader aborted the run, raise the leader's error.

        The shards only report `UnknownTable` then, whereas the cause is typically `SlicesLost`.
        """
        try:
            await work()
        except UnknownTable:
            await raise_outcome(self._peer, self._spec)
            raise

    async def _resubmit_if_wiped(self) -> None:
        """Submit the run again if the coordinator has lost its data, or was restored from a backup.

        A wiped coordinator has lost the cluster map too, and the restored map flags the active runs. If
        only the run's configuration is gone, someone withdrew the run on purpose, and it is not
        submitted again. The exception is a run that has never started, because the leader forgets a
        queued run whose configuration was lost, and withdraws a queued run whose driver was
        unreachable.
        """
        coordinator = self._peer.coordinator
        view = self._peer.view
        spec = self._spec
        placed = view.map.has_run(spec.name, spec.attempt)
        dropped = not self.started and not placed and view.map.queued(spec.name) is None
        flagged = placed and view.map.runs[spec.name].config_lost
        wiped = flagged or (view.lost and not placed and not self.started)
        if not (wiped or dropped) or coordinator.state != "connected":
            return
        try:
            document, stored = await read_submitted(coordinator.records, spec.name)
            from_backup = (
                stored is not None
                and (stored.attempt, stored.tenure) < (spec.attempt, spec.tenure)
                and (wiped or stored.driver == spec.driver)
            )
            if document is None or from_backup:
                config = spec.model_dump(mode="json")
                await coordinator.records.replace_config(spec.name, config, document)
                log.warning("the coordinator lost run %s: submitted it again", spec.name)
        except ParamserverError as error:
            log.info("could not resubmit run %s yet: %s", spec.name, error)

    def _warn_about_workers(self, state: RunDocument) -> None:
        """Warn once about a new kind of device."""
        if state["consistency"] != "bsp":
            return
        kinds = {worker["kind"] for worker in state["workers"].values() if worker["kind"]}
        new = kinds - self._device_kinds
        if self._device_kinds and new:
            echo(
                f"new kind of device: {', '.join(sorted(new))}; the run started on "
                f"{', '.join(sorted(self._device_kinds))}, so its result will not be bit-identical to "
                "that of an uninterrupted run"
            )
            self._device_kinds = frozenset()

    def _record_failure(self, since: float | None, error: ParamserverError) -> float:
        """Record a failed request, and return the time of the first of the consecutive failures.

        Time spent queued behind another run, or with this process suspended, does not count.

        Raises:
            TryAgain: Requests have failed for longer than `_patience`, without a sign of overload.
        """
        spec = self._spec
        now = self._clock.read(self._loop.time())
        if since is None:
            since = now
        if self._behind_others() is not None and not self._is_starved:
            return now
        if self.started or (self.stopping and self.may_have_trained):
            self._unreachable = True
        elapsed = now - since
        if self._unreachable and not self._warned_unreachable and elapsed >= WARN_UNREACHABLE_AFTER:
            self._warned_unreachable = True
            limit = spec.timeout if self.stopping else spec.recovery_timeout
            log.warning("run %s is unreachable, retrying for %g s: %s", spec.name, limit, error)
        self._arm_stop_timeout()
        is_overloaded = self._overload.excuses(elapsed, spec.recovery_timeout, self._loop.time())
        if elapsed <= self._patience() or is_overloaded:
            return since
        if self.started or spec.name in self._peer.view.map.runs:
            raise TryAgain(
                f"run {spec.name} was unreachable for {elapsed:.0f} s: {error}"
            ) from error
        raise TryAgain(
            f"run {spec.name} did not start within {elapsed:.0f} s (cluster.recovery_timeout): "
            f"it was waiting for {self.waits_for()}"
        ) from error

    def _patience(self) -> float:
        """Return the seconds for which this driver retries an unreachable run.

        The leader also waits ``recovery_timeout`` for a lost scheduler, but may begin later, after an
        election. The driver must outlast it, because only the leader's verdict restarts the run.
        """
        spec = self._spec
        coordinator = self._peer.coordinator
        scheduler = self._peer.view.map.scheduler(spec.name)
        has_left = scheduler is not None and scheduler.name not in coordinator.members.current
        if has_left and coordinator.leader() is not None:
            return 2 * spec.recovery_timeout + spec.timeout
        return spec.recovery_timeout

    def _arm_stop_timeout(self) -> None:
        """Start a deadline of one request timeout if the run is both stopping and unreachable."""
        limit = self._stop_timeout
        if self.stopping and self._unreachable and limit is not None and limit.when() is None:
            limit.reschedule(self._loop.time() + self._spec.timeout)

    def _record_success(self) -> None:
        self._clock.read(self._loop.time())
        if self._unreachable and self._stop_timeout is not None:
            self._stop_timeout.reschedule(None)
        if self._warned_unreachable:
            log.warning("run %s is reachable again", self._spec.name)
        self.started = True
        self._unreachable = False
        self._warned_unreachable = False

    async def _withdraw(self) -> None:
        """Remove the run from the cluster, so that the shards free its slices."""
        if self._unreachable and self._peer.coordinator.state != "connected":
            return  # the cluster is gone, or its leader will notice that this driver is
        if not self.plan.tenure:
            await withdraw(self._peer, self._spec.name, 0, self._spec.attempt)
