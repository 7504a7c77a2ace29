"""A worker that executes a script together with the other workers of its run."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import numpy as np

from nodes.frameworks.member.background import BackgroundSum
from nodes.frameworks.member.collective import END_LABEL, CollectiveCall, MemberCollective
from nodes.frameworks.member.interface import (
    Contribute,
    SavedState,
    StateKey,
    StateStore,
    StepSummary,
    Total,
)
from nodes.frameworks.member.joining import JoinProtocol, Start
from nodes.frameworks.member.layout import deal, merged_shares, parts_of
from nodes.frameworks.member.main_role import MainRole
from nodes.frameworks.member.rows import MemberRows
from nodes.frameworks.member.session import SchedulerSession
from nodes.frameworks.member.totals import buffer_size
from paramserver.base import Floats, PeerId, aligned
from paramserver.config import MAX_RATE
from paramserver.errors import ParamserverError, RunEnded, TryAgain, UserError
from paramserver.scheduler.messages import (
    MAX_REASON_CHARS,
    Cursor,
    LocalStepsReport,
    MemberPlan,
    Outcome,
    Place,
    Readiness,
    RoleNote,
    ScriptRecord,
)
from paramserver.shard.reducer.messages import MAX_PARTS, FloatType
from paramserver_kernels.codec import CodecName

log = logging.getLogger(__name__)


STOP_PATIENCE = 1.0
"""The seconds for which a stopping worker waits for its script to reach a boundary, if all of the
script's steps are already saved.
"""
MAX_STREAMS = 4
"""The most streams of compressed gradients for which a worker keeps error feedback.

A GAN needs two.
"""


class _Purpose(NamedTuple):
    """Why a state is saved: for a plan's newcomers, as a checkpoint, or before this worker ends."""

    admitting: MemberPlan | None = None
    checkpoint: bool = True
    outcome: Outcome | None = None
    place: Place = "step"


class ScriptMember:
    """One incarnation of a script's worker, in one attempt of its run.

    `ScriptRole.join` creates it. Call all methods on the peer's event loop, except that any thread may
    read the properties and call `share`. Once the member has ended, each coroutine raises the reason:

    - `RunEnded`: the run is over, or this worker has left it. The process exits.
    - `TryAgain`: the worker was evicted, or the attempt has ended. The process starts the script again.
    - Any other `ParamserverError`: the worker cannot continue.

    Attributes:
        spec: The run.
        start: The state to continue from, or None to start at the script's top. The script must go to
            the boundary at which the state was saved, and continue as if `boundary` had returned there.
            If `has_preview` is true, it is only a preview, and `await_state` returns the state.
        joins: Fetches this worker's first state, and offers previews to newcomers.
        main_role: Tracks the code that only the main worker runs.
    """

    def __init__(
        self,
        session: SchedulerSession,
        store: StateStore,
        joins: JoinProtocol,
        preview: Path | None,
    ) -> None:
        plan = session.latest
        self.spec = session.spec
        self.start = preview
        self.joins = joins
        self._session = session
        self._store = store
        self._plan = plan  # the adopted plan
        self._offered = plan  # the plan to adopt at the next boundary
        self.main_role = MainRole(session, plan)
        self._count = 0  # the collectives under the adopted plan
        self._current: MemberCollective | None = None
        self._buffer = aligned(0)
        self._residuals: dict[tuple[str, tuple[int, ...]], Floats] = {}  # the last used is last
        self._last_label: tuple[str, str] | None = None  # of a collective with a stream, and that
        self._logged: dict[str, float] = {}
        self._purpose = _Purpose()
        self._leaving = False
        self._publishing: asyncio.Task[None] | None = None
        self._checkpoint = 0  # the number of the last requested checkpoint that was saved
        self._retry_at = 0.0
        self._is_admitting = False  # from a boundary that admits workers until the next collective
        self._declined = 0  # the generation of the last plan whose request to restart was declined
        self._was_main = False  # at the last boundary, or at the end of a later step
        session.changes.subscribe(self._follow)
        self._checkpoint_step: int | None = None  # of the last checkpoint, once it is published
        self._closing_step: int | None = None  # of the last boundary, if it asked for a checkpoint
        self._is_stopping = False
        self._asked_at = 0.0  # when the script was last asked to save its state
        session.spawn(self._stop_between_boundaries())
        if joins.start is not None:
            self._enter(joins.start)

    def _enter(self, start: Start) -> None:
        """Adopt the plan that has admitted this worker, and the state from which it starts."""
        session = self._session
        self.start = start.file
        self._plan = start.plan
        self._offered = start.plan
        self.main_role = MainRole(session, start.plan)
        if session.join_status.skipped_setup:
            self.main_role.request_step_barriers()
        session.has_preview = False
        session.generation = start.plan.generation
        session.step = session.state.steps
        session.source = start.plan.source
        session.observe()
        self._was_main = session.is_main

    @property
    def has_preview(self) -> bool:
        """True while this newcomer catches up, and may call neither `boundary` nor `begin`."""
        return self._session.has_preview

    async def await_state(self, readiness: Readiness, known: Cursor | None) -> Path | None:
        """Ask to be admitted to the run, and return the file with the members' state.

        The result is None if the members move on from the position ``known`` first. The caller then
        catches up with them, and asks again.
        """
        await self.joins.await_start(readiness, known)
        if self.joins.start is None:
            return None
        self._enter(self.joins.start)
        return self.start

    @cached_property
    def rows(self) -> MemberRows:
        """The client of the run's sparse tables. Use it only if the script has such tables."""
        return MemberRows(self._session)

    @property
    def is_main(self) -> bool:
        """True if this worker is the main worker, which at most one worker is at a time.

        The value changes only while the script awaits one of this object's coroutines.
        """
        return self._session.acts_as_main

    @property
    def role_generation(self) -> int:
        """A number that is higher for each later main worker of the attempt, and fences earlier ones.

        It is the generation of the newest plan that this worker knows.
        """
        return self._session.latest.generation

    @property
    def shows_output(self) -> bool:
        """True if this worker's output is shown to the user.

        That holds for the main worker or, while there is none, for the oldest worker.
        """
        session = self._session
        return self.is_main or (session.is_oldest and session.latest.main not in self._plan.members)

    @property
    def step(self) -> int:
        """The number of steps that the script has reported."""
        return self._session.step

    @property
    def me(self) -> PeerId:
        """This worker's identity in the run."""
        return self._session.me

    @property
    def members(self) -> Sequence[PeerId]:
        """The workers of the adopted plan. They are the same in all workers between two boundaries."""
        return self._plan.members

    @property
    def microbatches(self) -> int:
        """The number of microbatches per step. It is the same in all workers between two boundaries."""
        return self._plan.microbatches

    @property
    def merged(self) -> Sequence[int]:
        """The number of microbatches in each worker's share, if each share is sent as a single sum.

        `merged_shares` says when a run merges shares in this way. If it does not, the sequence is
        empty. Workers without microbatches are left out. A collective with ``len(merged)`` parts gives
        one part to each of the listed workers, in order.
        """
        return merged_shares(self._plan.shares, self._plan.hosts, self.spec.microbatches)

    @property
    def out_of_memory_at(self) -> int | None:
        """The last step in which a member ran out of memory, according to the newest plan."""
        return self._session.latest.out_of_memory_at

    def _shares(self, parts: int) -> Sequence[int]:
        """Return the proportions in which the members divide a collective with this many parts."""
        shares = self._plan.shares
        if parts == len(self.merged):
            return [min(share, 1) for share in shares]
        return shares

    def share(self, parts: int) -> Sequence[int]:
        """Return the indices of the parts that this worker would get in a collective of ``parts``.

        Call this before the collective begins, to prefetch the data of those microbatches.
        """
        rank = self._plan.members.index(self._session.me)
        live = self._session.live(self._plan)
        return parts_of(rank, deal(parts, self._shares(parts), self._plan.hosts), live)

    def confirm(self) -> None:
        """Tell the scheduler that this worker is no longer a newcomer.

        Call this after a step in which its results have agreed with those of the older workers.
        """
        if not self._session.join_status.is_confirmed:
            self._session.join_status.confirm()
            self._session.report_soon()

    def require_main_setup(self) -> None:
        """Record that the script has set-up code that only the main worker runs.

        Call this when the script reads `is_main` before its first step. Unless this worker is the main
        worker, it has skipped that code, and so cannot become the main worker without a restart.
        """
        self.main_role.request_step_barriers()
        join_status = self._session.join_status
        if not (self.is_main or join_status.skipped_setup):
            join_status.skipped_setup = True
            self._session.report_soon()

    async def withdraw(self, reason: str, *, differs: bool) -> None:
        """Leave the run without failing it, if the script's error may be caused by having joined late.

        Otherwise this method does nothing. Afterward, `JoinStatus.rejection` says whether the worker
        should try to join again or exit.

        Args:
            reason: The script's error.
            differs: True if that error is a difference from the older workers.
        """
        if self._session.judge_failure(differs=differs) is not None:
            self._session.fail(UserError(reason), differs=differs)
            await self.ended()

    async def leave_for_memory(self) -> None:
        """Leave the run at once, because the script has run out of memory; see `Outcome`."""
        with contextlib.suppress(ParamserverError):
            await self._session.say_goodbye(TryAgain("it lacks memory"), "out_of_memory")

    async def boundary(self, *, checkpoint: bool = False, place: Place = "step") -> bool:
        """Let workers join or leave, and handle requests to save or stop.

        Call this at each boundary. ``place`` says which kind of boundary it is, and ``checkpoint`` asks
        for a checkpoint now. At the start of an epoch, workers can only join: the run does not
        checkpoint or stop there, and a worker leaves only while the run waits for a main worker.

        Returns:
            True if the caller must now write the state to a new file, and pass that to `saved`.
        """
        session = self._session
        await session.until(lambda: not self._is_stopping)
        outcome = await self._settle_plan(place)
        session.observe()
        self._was_main = session.is_main
        if outcome is not None:
            if not session.is_source:
                await self._say_goodbye(outcome)
            return await self._ask_to_save(_Purpose(outcome=outcome))
        admitting = self._adopt()
        self.main_role.is_at_step_start = place == "step"
        self._closing_step = session.step if checkpoint else None
        checkpoint = (checkpoint or self._is_checkpoint_due) and place != "epoch_start"
        if not session.is_source or not (admitting or checkpoint):
            return False
        return await self._ask_to_save(_Purpose(admitting, checkpoint, place=place))

    @property
    def _is_checkpoint_due(self) -> bool:
        """True if a checkpoint has been requested, and this worker could save it now as the source."""
        session = self._session
        is_busy = self._publishing is not None or session.clock() < self._retry_at
        # A new main worker is about to become the source. Only it can vouch for its latest files.
        is_busy |= self._plan.main not in (None, self._plan.source)
        return session.state.checkpoint > self._checkpoint and not is_busy

    @property
    def wants_boundary(self) -> bool:
        """True if `boundary` or `switch` would now have anything to do in this worker."""
        session = self._session
        has_new_plan = session.latest.generation > self._plan.generation
        must_save = session.is_source and self._is_checkpoint_due
        must_save |= self.joins.due_preview is not None
        return has_new_plan or must_save or self.must_switch or self._leaving or session.state.stop

    @property
    def spans_hosts(self) -> bool:
        """True if the workers of the adopted plan are on more than one host."""
        return len(set(self._plan.hosts)) > 1

    @property
    def must_switch(self) -> bool:
        """True if the plan removes spares, so that all members must call `switch` before a boundary."""
        return self._plan.switch is not None

    @property
    def restarts_in_switch(self) -> bool:
        """True if this worker must restart its script in the switch that the plan announces."""
        switch = self._plan.switch
        assert switch is not None
        if self.me == switch.new_main:
            return self._session.join_status.skipped_setup
        return self.me in switch.leaving

    async def switch(self, obstacle: str | None) -> None:
        """Wait while the scheduler removes the spares from the plan. A spare gets `TryAgain`.

        A main worker for which `restarts_in_switch` is true must send its files to the driver first.
        If this worker cannot restart safely, pass the reason as ``obstacle``, and it stays in the
        run.
        """
        session = self._session
        switch = self._plan.switch
        assert switch is not None
        if switch.new_main is not None:
            await self._flush_as_source()
        if self.restarts_in_switch:
            self.main_role.note_all_files_returned()
        # This barrier tells the other members that the main worker has completed its code.
        await self._barrier("the start of a switch")
        session.switch = switch.number
        session.switch_obstacle = obstacle
        session.set_activity("waiting")
        session.report_soon()
        await session.until(lambda: session.latest.switch != switch)
        # This one makes all members adopt the resulting plan at the same boundary.
        await self._barrier("the end of a switch")

    async def _settle_plan(self, place: Place) -> Outcome | None:
        """Wait at a boundary until the members have agreed on a plan that lets them continue.

        Each wait ends with a barrier, in which the members agree on a newer plan. Whether they wait
        depends only on the agreed plan, so they all make the same number of collectives.

        The result is None if this worker continues, and otherwise the outcome with which it must
        exit.
        """
        # The code after a loop needs a main worker, so the workers make sure that it is still there.
        needs_barrier = place == "loop_end"
        has_flushed = False
        while True:
            outcome = self._exit_outcome(place)
            if outcome is not None:
                return outcome
            plan = self._agreed_plan()
            needs_barrier |= self.main_role.is_leaving and place != "epoch_start"
            if plan.holds_at(place):
                outcome = await self._hold(place)
                if outcome is not None:
                    return outcome
            elif plan.source not in (self._plan.source, plan.members[0]) and not has_flushed:
                await self._flush_as_source()
                has_flushed = True
            elif not needs_barrier:
                return None
            await self._barrier(f"the boundary {place!r}")
            needs_barrier = False

    def _exit_outcome(self, place: Place) -> Outcome | None:
        """Return the outcome with which this worker must exit here, or None if it continues."""
        session = self._session
        latest = self._session.latest
        if place == "epoch_start" and (session.is_source or not latest.awaits_main):
            return None
        if session.state.stop and session.is_source:
            return "stopped"
        if self._leaving and not self._must_announce_leave():
            return "left"
        if latest.restarting == session.me and latest.generation > self._declined:
            obstacle = session.join_status.find_restart_obstacle()
            if obstacle is None:
                return "restarting"
            self._declined = latest.generation
            session.report_soon(restart_obstacle=obstacle)
        return None

    def _must_announce_leave(self) -> bool:
        """Return True if the others would begin a step without a main worker if this one left now."""
        role = self.main_role
        has_company = len(self._session.live(self._plan)) > 1
        return self.is_main and has_company and role.has_step_barriers and not role.is_leaving

    async def _hold(self, place: Place) -> Outcome | None:
        """Pause at a boundary until a newer plan lets the members continue, or this worker must exit.

        The result is that of `_exit_outcome`. The wait needs no timeout, because the scheduler limits
        it.
        """
        session = self._session
        session.holding = place
        session.set_activity("waiting")
        session.report_soon()
        await session.until(lambda: not session.latest.holds_at(place) or self._exit_outcome(place))
        session.holding = None
        session.set_activity("script")
        session.report_soon()
        return self._exit_outcome(place)

    async def _flush_as_source(self) -> None:
        """Finish this worker's uploads and reports, so that they precede those of the next source."""
        await self._session.until(lambda: self._publishing is None)
        if self._session.is_source:
            await self._session.flush()

    async def _barrier(self, label: str, note: bytes = b"") -> Total:
        """Wait for all members in a collective without arrays, and exchange a ``note`` with them."""
        collective = self.begin(label, 1, (), note)
        while True:
            result = await collective.next()
            if isinstance(result, Total):
                return result
            collective.finish([b""], 0)

    def _agreed_plan(self) -> MemberPlan:
        """Return the newest plan that all live workers are known to have."""
        if len(self._session.live(self._plan)) == 1:
            return self._session.latest
        current = self._current
        if current is not None and current.offered.generation > self._offered.generation:
            return current.offered
        return self._offered

    def _adopt(self) -> MemberPlan | None:
        """Adopt the plan that the workers have agreed on, and return it if it has new members."""
        session = self._session
        old = self._plan
        plan = self._agreed_plan()
        # After a collective, every newcomer has its state. Without one, the plan changes only if they
        # are all gone.
        if self._count or plan.generation != old.generation:
            self._store.release(StateKey("admission", old.generation))
        if plan.generation == old.generation:
            return None
        self._plan = plan
        self._offered = plan
        self._count = 0
        session.generation = plan.generation
        session.source = plan.source
        self.main_role.adopt(plan)
        session.report_soon()
        self._is_admitting = any(
            plan.members[rank] not in old.members for rank in session.live(plan)
        )
        return plan if self._is_admitting else None

    async def _ask_to_save(self, purpose: _Purpose) -> bool:
        """Wait until the script may save its state, note the purpose for `saved`, and return True."""
        if purpose.admitting is None:  # newcomers do not wait for the upload of a checkpoint
            await self._session.until(lambda: self._publishing is None)
        await self._session.until(lambda: not self._is_stopping)
        self._purpose = purpose
        self._asked_at = self._session.clock()
        if purpose.checkpoint:
            self._checkpoint_step = None
        return True

    async def _stop_between_boundaries(self) -> None:
        """Stop the run on request without waiting for a boundary, if a recent checkpoint exists.

        A validation, or the code after the last loop, may take hours and contains no boundary. The
        checkpoint must contain all steps, or be the one that the loop requested before its last step.
        """
        session = self._session
        await session.until(
            lambda: (
                session.state.stop
                and session.is_source
                and self._checkpoint_step is not None
                and self._checkpoint_step in (session.step, self._closing_step)
                and self._publishing is None
                and session.seconds_in_script > STOP_PATIENCE
            )
        )
        self._is_stopping = True
        await self._say_goodbye("stopped")

    async def end(self, *, needs_main: bool) -> None:
        """Wait until all workers have reached the end of the script.

        The method returns only in the worker that must save the final state, which then calls `saved`.
        That call, and this one in all other workers, raises the reason why the member has ended.

        Args:
            needs_main: False if this worker has done all that it would have done as the main worker.
                If all other members pass False, the run can finish without a lost main worker.
        """
        session = self._session
        await self._flush_as_source()
        if self._was_main:
            note = b"main"
        elif needs_main:
            note = b"needs main"
        else:
            note = b""
        result = await self._barrier(END_LABEL, note)
        notes = result.workers.values()
        # A worker that has joined after the last step has computed nothing that could differ. If it is
        # the main worker, only its state has the effects of the script's end.
        self.confirm()
        session.source = self._plan.main
        await session.until(lambda: session.is_source or self._leaving)
        session.observe()
        if not session.is_source:
            await self._say_goodbye("left")
        # If the script's end needs a main worker and none has run it, another attempt must do so.
        is_complete = b"main" in notes or not any(notes)
        # Only from a checkpoint does that attempt run the last epoch's closing code too, and apply the
        # code after the loop just once.
        if not is_complete and session.state.can_resume:
            await self._say_goodbye("lost")
        await self._ask_to_save(_Purpose(outcome="done" if is_complete else "lost"))

    async def roll_back(self, reason: str) -> None:
        """End the attempt, so that the run returns to its last checkpoint. This always raises.

        All workers call this if the main worker was lost with state that none of them has.
        """
        await self._flush_as_source()
        await self._barrier("the return to the last checkpoint")
        error = TryAgain(reason)
        await self._session.say_goodbye(error, "lost")
        raise error

    async def saved(self, file: Path) -> None:
        """Hand over the state ``file`` that the caller wrote at the request of `boundary` or `end`.

        Newcomers fetch the state, and a checkpoint is uploaded, in the background. The call waits for
        the upload if the worker is about to end, or if the run has sparse tables. Waiting keeps those
        tables at the state's step until they are saved too.
        """
        session = self._session
        purpose = self._purpose
        stall = session.clock() - self._asked_at
        session.costs.seconds -= stall  # any other source would save too
        if session.local_steps is not None:
            stall += session.local_steps.merge_seconds
        state = SavedState(file, session.step, purpose.checkpoint, purpose.outcome, stall)
        self._report_logged()
        # A worker that gets this state does not know what was skipped before. A worker has skipped
        # nothing while it was the main one, so this matters only shortly after that role has changed.
        if purpose.outcome != "done":
            self.main_role.give_up()
        if purpose.admitting is not None:
            await session.complete(self._offer(state, purpose.admitting, purpose.place))
        if not purpose.checkpoint:
            return
        await session.until(lambda: self._publishing is None and not self._is_stopping)
        self._checkpoint = max(self._checkpoint, session.state.checkpoint)
        session.add_record(ScriptRecord("saved", session.step))
        self._publishing = session.spawn(self._commit(state))
        if state.outcome is not None or self.spec.table is not None:
            await session.until(lambda: self._publishing is None)
        if state.outcome is not None:
            await self._say_goodbye(state.outcome)

    async def _offer(self, state: SavedState, plan: MemberPlan, place: Place) -> None:
        """Offer a state to the newcomers of ``plan``, and have the scheduler admit or evict them."""
        session = self._session
        await session.flush()  # the newcomers need the statistics up to this step
        try:
            await self._store.offer(StateKey("admission", plan.generation), state)
        except ParamserverError as error:
            log.warning("could not offer the script's state to the joining workers: %s", error)
            session.report_soon(unpublished=True)
        else:
            session.report_soon(published=plan, published_at=place)
        await session.flush()

    async def _commit(self, state: SavedState) -> None:
        """Upload a state as a checkpoint. If that fails, the worker saves again at a later boundary."""
        session = self._session
        await session.flush()  # the checkpoint needs the statistics up to this step
        try:
            await self._store.commit(state)
        except ParamserverError as error:
            if state.outcome is not None:
                raise TryAgain(f"could not save the script's last state: {error}") from error
            log.warning("could not upload the script's state: %s", error)
            self._checkpoint = 0
            self._retry_at = session.clock() + self.spec.timeout
        else:
            if state.outcome is None:
                self._checkpoint_step = state.step
        await session.flush()
        self._publishing = None
        session.changes.notify()

    async def _say_goodbye(self, outcome: Outcome) -> None:
        """Report ``outcome`` to the scheduler, and raise the error that ends or restarts the script."""
        name = self.spec.name
        session = self._session
        reason: ParamserverError = RunEnded(f"run {name} is {outcome}", status=outcome)
        if outcome == "left":
            reason = RunEnded(f"{session.me.name} has left run {name}", status=outcome)
        elif outcome == "lost":
            reason = TryAgain("the main worker was lost before it had run the end of the script")
        elif outcome == "restarting":
            reason = TryAgain(f"run {name} needs a main worker that has run the script's set-up")
        await session.say_goodbye(reason, outcome)
        raise reason

    def begin(
        self,
        label: str,
        parts: int,
        sizes: Sequence[int],
        note: bytes = b"",
        stream: str = "",
        dtypes: Sequence[FloatType] = (),
        exact: int = 0,
        any_order: bool = False,
    ) -> MemberCollective:
        """Begin the next collective.

        Args:
            label: Says what the script is doing, such as "step 7 at train.py:31". It must be equal in
                all workers, as must ``parts`` and ``sizes``.
            parts: The number of parts; at least 1.
            sizes: The number of elements of each array, in about the order in which they are sent.
            note: This worker's entry in `Total.workers`.
            stream: If given, the arrays may be compressed, as the settings ask. The error is added
                to the next collective with this name and these sizes. Otherwise, the sums are exact.
            dtypes: The type of each array's total. By default, all are float32.
            exact: The number of arrays at the end that are never compressed.
            any_order: True if the total's last bits may depend on the workers. The parts of each host
                are then added first, and a sum of bfloat16 arrays leaves the host in 16 bits.
        """
        if not 0 < parts <= MAX_PARTS:
            raise UserError(f"{label}: the workers cannot share {parts:,} parts")
        dtypes = dtypes or ["float32" for _ in sizes]
        number, role = self._check_in()
        call = CollectiveCall(
            number, label, parts, tuple(sizes), tuple(dtypes), exact, any_order, note, role
        )
        return self._open(MemberCollective, call, self._shares(parts), stream)

    def start_sum(
        self, label: str, size: int, codec: CodecName | None, contribute: Contribute
    ) -> BackgroundSum:
        """Begin the next collective as a sum in the background; see `Group.start_sum`."""
        workers = len(self._plan.members)
        number, role = self._check_in()
        call = CollectiveCall(
            number, label, workers, (size,), ("float32",), 0, True, b"", role, codec
        )
        collective = self._open(BackgroundSum, call, [1] * workers, "")
        self._session.spawn(collective.run(contribute))
        return collective

    def _check_in(self) -> tuple[int, RoleNote]:
        """Count a new collective, and return its number and this worker's note about the main role."""
        # A newcomer knows only the plan under which it starts, so the count restarts with each plan.
        self._session.collective = (self._plan.generation << 32) + self._count
        self._count += 1
        self._is_admitting = False
        return self._session.collective, self.main_role.check_in(leaving=self._leaving)

    def _open[C: MemberCollective](
        self, kind: type[C], call: CollectiveCall, shares: Sequence[int], stream: str
    ) -> C:
        """Create the current collective, whose parts the workers divide in proportion to ``shares``."""
        session = self._session
        plan = self._plan
        previous = self._current
        if previous is not None and previous.offered.generation > self._offered.generation:
            self._offered = previous.offered
        size = 0 if call.codec else buffer_size(sum(call.sizes))
        if size > self._buffer.size:
            self._buffer = aligned(size)
        session.costs.payload += call.payload(self.spec, is_compressible=bool(stream))
        residual = self._residual(stream, call) if stream else None
        dealt = deal(call.parts, shares, plan.hosts)
        collective = kind(
            session, plan, call, self._buffer, dealt, previous, residual, self._receive_roles
        )
        self._current = collective
        return collective

    def _receive_roles(self, notes: Mapping[PeerId, RoleNote]) -> None:
        self.main_role.receive(notes, self._agreed_plan().main)

    def _residual(self, stream: str, call: CollectiveCall) -> Floats | None:
        """Return a stream's accumulated compression error, or None if nothing is compressed.

        A collective that repeats the last one starts afresh, because that one's gradient may be wrong.
        """
        residuals = self._residuals
        key = (stream, call.sizes)
        if (call.label, stream) == self._last_label:
            residuals.pop(key, None)
        self._last_label = call.label, stream
        if self.spec.compression is None or len(self._session.live(self._plan)) == 1:
            residuals.clear()
            return None
        if key in residuals:
            residuals[key] = residuals.pop(key)  # marks it as the most recently used
        else:
            residuals[key] = np.zeros(sum(call.sizes), np.float32)
        if len(residuals) > MAX_STREAMS:
            del residuals[next(iter(residuals))]
        return residuals[key]

    def _follow(self) -> None:
        """Tell the current collective that the plan or the cluster map may have changed."""
        if self._current is not None and self._session.error is None:
            self._current.follow()

    def report_step(self, summary: StepSummary) -> None:
        """Report a step that has ended. All workers make the same reports."""
        session = self._session
        rate = summary.learning_rate
        self._report_logged()
        rate = float(rate) if rate is not None and 0 <= rate <= MAX_RATE else None
        record = ScriptRecord(
            "step",
            summary.step,
            examples=summary.examples,
            learning_rate=rate,
            max_microbatches=summary.max_microbatches,
        )
        session.add_record(record.with_metrics(summary.metrics))
        self._was_main = self.is_main
        session.end_step(summary.step, *summary.local)

    def report_cursor(self, cursor: Cursor) -> None:
        """Report the script's position after a step."""
        # A newcomer cannot go back in its data, and a step without a collective does not wait for it.
        if not self._is_admitting:
            self._session.cursor = cursor

    def report_seeking(self, is_seeking: bool) -> None:
        """Report that the script has skipped another batch or, if False, that it has caught up."""
        self._session.set_activity("seeking" if is_seeking else "script")
        self._session.record_progress()

    def report_compiling(self) -> None:
        """Report that the script is still compiling, so that the scheduler's limits begin afterward."""
        self._session.record_progress()

    def report_epoch(self, epoch: int, metrics: Mapping[str, float]) -> None:
        """Report that ``epoch`` (from 1, over all loops) has ended."""
        record = ScriptRecord("epoch", self._session.step, epoch).with_metrics(metrics)
        self._session.add_record(record)

    def report_metrics(self, metrics: Mapping[str, float]) -> None:
        """Report metrics that were logged outside a step, such as those of a validation."""
        self._logged.update(metrics)

    def _report_logged(self) -> None:
        """Report all metrics that were logged since the last step as one validation."""
        if self._logged:
            record = ScriptRecord("validation", self._session.step).with_metrics(self._logged)
            self._session.add_record(record)
            self._logged = {}

    def report_length(self, steps: int | None, epochs: int | None) -> None:
        """Report the numbers of steps and epochs at which the current loops will end, if known."""
        self._session.news["length"] = steps, epochs

    def report_local_steps(self, report: LocalStepsReport) -> None:
        """Report the number of local steps."""
        self._session.local_steps = report

    def report_inexact(self, reason: str) -> None:
        """Report why the run is not bit-identical to others. A repeated reason counts once."""
        reason = reason[:MAX_REASON_CHARS]
        if reason not in self._session.not_bit_identical:
            self._session.not_bit_identical.append(reason)
            self._session.report_soon()

    def report_warnings(self, warnings: list[str]) -> None:
        """Report all of this worker's warnings so far, which the run's result repeats."""
        self._session.warnings = warnings
        self._session.report_soon()

    def leave(self) -> None:
        """Leave the run at the next boundary. The last member saves a checkpoint first."""
        if self.has_preview and not self._leaving:
            self._session.spawn(self._say_goodbye("left"))
        self._leaving = True
        self._session.changes.notify()

    def abort(self, reason: ParamserverError) -> None:
        """End this member at once. The run treats that like the death of its process."""
        self._session.end(reason)

    async def finish_upload(self) -> None:
        """Wait until the state that was saved last is published, or the member has ended."""
        with contextlib.suppress(ParamserverError):
            await self._session.until(lambda: self._publishing is None)

    async def ended(self) -> ParamserverError:
        """Wait until the member has ended, even if its script is busy, and return the reason."""
        try:
            await self._session.until(lambda: False)
        except ParamserverError as error:
            return error
        raise AssertionError("the session has not ended")
