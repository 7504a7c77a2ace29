"""A worker that executes a script together with the other workers of its run."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from nodes.frameworks.member.collective import END_LABEL
from nodes.frameworks.member.interface import StateStore, StepSummary
from nodes.frameworks.member.joining import JoinProtocol, Start
from nodes.frameworks.member.main_role import MainRole
from nodes.frameworks.member.reports import MemberReports
from nodes.frameworks.member.rows import MemberRows
from nodes.frameworks.member.saving import Purpose, StateSaver
from nodes.frameworks.member.sequence import CollectiveSequence
from nodes.frameworks.member.session import SchedulerSession
from paramserver.base import PeerId
from paramserver.errors import ParamserverError, TryAgain, UserError
from paramserver.scheduler.messages import Cursor, Outcome, Place, Readiness


class ScriptMember:
    """One incarnation of a script's worker, in one attempt of its run.

    `ScriptRole.join` creates it. Call all methods on the peer's event loop, except that any thread may
    read the properties and its share. Once the member has ended, each coroutine raises the reason:

    - `RunEnded`: the run is over, or this worker has left it. The process exits.
    - `TryAgain`: the worker was evicted, or the attempt has ended. The process starts the script again.
    - Any other `ParamserverError`: the worker cannot continue.

    Attributes:
        spec: The run.
        start: The state to continue from, or None to start at the script's top. The script must go to
            the boundary at which the state was saved, and continue as if `boundary` had returned there.
            If `has_preview` is true, it is only a preview, and `await_state` returns the state.
        joins: Fetches this worker's first state, and offers previews to newcomers.
        collectives: Begins collectives under the adopted plan.
        reports: Reports the script's progress.
        saver: Takes the states that the script saves.
    """

    def __init__(
        self,
        session: SchedulerSession,
        store: StateStore,
        joins: JoinProtocol,
        preview: Path | None,
    ) -> None:
        self.spec = session.spec
        self.start = preview
        self.joins = joins
        self.collectives = CollectiveSequence(session, store)
        self.reports = MemberReports(session, self.collectives)
        self.saver = StateSaver(session, store, self.collectives, self.reports)
        self._session = session
        self._declined = 0  # the generation of the last plan whose request to restart was declined
        self._was_main = False  # at the last boundary, or at the end of a later step
        if joins.start is not None:
            self._enter(joins.start)

    def _enter(self, start: Start) -> None:
        """Adopt the plan that has admitted this worker, and the state from which it starts."""
        session = self._session
        self.start = start.file
        self.collectives.start_from(start.plan)
        if session.join_status.skipped_setup:
            self.main_role.request_step_barriers()
        session.has_preview = False
        session.generation = start.plan.generation
        session.step = session.state.steps
        session.source = start.plan.source
        session.observe()
        self._was_main = session.is_main

    @property
    def main_role(self) -> MainRole:
        """Tracks the code that only the main worker runs."""
        return self.collectives.main_role

    @property
    def has_preview(self) -> bool:
        """True while this newcomer catches up, and may call neither `boundary` nor a collective."""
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
        return self.is_main or (
            session.is_oldest and session.latest.main not in self.collectives.plan.members
        )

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
        return self.collectives.plan.members

    @property
    def microbatches(self) -> int:
        """The number of microbatches per step. It is the same in all workers between two boundaries."""
        return self.collectives.plan.microbatches

    @property
    def out_of_memory_at(self) -> int | None:
        """The last step in which a member ran out of memory, according to the newest plan."""
        return self._session.latest.out_of_memory_at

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
            True if the caller must now write the state to a new file, and pass that to `saver`.
        """
        session = self._session
        await session.until(lambda: not self.saver.is_stopping)
        outcome = await self._settle_plan(place)
        session.observe()
        self._was_main = session.is_main
        if outcome is not None:
            if not session.is_source:
                await self.saver.say_goodbye(outcome)
            return await self.saver.ask_to_save(Purpose(outcome=outcome))
        admitting = self.collectives.adopt()
        self.main_role.is_at_step_start = place == "step"
        self.saver.closing_step = session.step if checkpoint else None
        checkpoint = (checkpoint or self.saver.is_checkpoint_due) and place != "epoch_start"
        if not session.is_source or not (admitting or checkpoint):
            return False
        return await self.saver.ask_to_save(Purpose(admitting, checkpoint, place=place))

    @property
    def wants_boundary(self) -> bool:
        """True if `boundary` or `switch` would now have anything to do in this worker."""
        session = self._session
        has_new_plan = session.latest.generation > self.collectives.plan.generation
        must_save = session.is_source and self.saver.is_checkpoint_due
        must_save |= self.joins.due_preview is not None
        return (
            has_new_plan
            or must_save
            or self.must_switch
            or self.collectives.is_leaving
            or session.state.stop
        )

    @property
    def spans_hosts(self) -> bool:
        """True if the workers of the adopted plan are on more than one host."""
        return len(set(self.collectives.plan.hosts)) > 1

    @property
    def must_switch(self) -> bool:
        """True if the plan removes spares, so that all members must call `switch` before a boundary."""
        return self.collectives.plan.switch is not None

    @property
    def restarts_in_switch(self) -> bool:
        """True if this worker must restart its script in the switch that the plan announces."""
        switch = self.collectives.plan.switch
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
        switch = self.collectives.plan.switch
        assert switch is not None
        if switch.new_main is not None:
            await self.saver.flush_as_source()
        if self.restarts_in_switch:
            self.main_role.note_all_files_returned()
        # This barrier tells the other members that the main worker has completed its code.
        await self.collectives.barrier("the start of a switch")
        session.switch = switch.number
        session.switch_obstacle = obstacle
        session.set_activity("waiting")
        session.report_soon()
        await session.until(lambda: session.latest.switch != switch)
        # This one makes all members adopt the resulting plan at the same boundary.
        await self.collectives.barrier("the end of a switch")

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
            plan = self.collectives.agreed_plan()
            needs_barrier |= self.main_role.is_leaving and place != "epoch_start"
            if plan.holds_at(place):
                outcome = await self._hold(place)
                if outcome is not None:
                    return outcome
            elif (
                plan.source not in (self.collectives.plan.source, plan.members[0])
                and not has_flushed
            ):
                await self.saver.flush_as_source()
                has_flushed = True
            elif not needs_barrier:
                return None
            await self.collectives.barrier(f"the boundary {place!r}")
            needs_barrier = False

    def _exit_outcome(self, place: Place) -> Outcome | None:
        """Return the outcome with which this worker must exit here, or None if it continues."""
        session = self._session
        latest = self._session.latest
        if place == "epoch_start" and (session.is_source or not latest.awaits_main):
            return None
        if session.state.stop and session.is_source:
            return "stopped"
        if self.collectives.is_leaving and not self._must_announce_leave():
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
        has_company = len(self._session.live(self.collectives.plan)) > 1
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

    async def end(self, *, needs_main: bool) -> None:
        """Wait until all workers have reached the end of the script.

        The method returns only in the worker that must save the final state, which then calls `saver`.
        That call, and this one in all other workers, raises the reason why the member has ended.

        Args:
            needs_main: False if this worker has done all that it would have done as the main worker.
                If all other members pass False, the run can finish without a lost main worker.
        """
        session = self._session
        await self.saver.flush_as_source()
        if self._was_main:
            note = b"main"
        elif needs_main:
            note = b"needs main"
        else:
            note = b""
        result = await self.collectives.barrier(END_LABEL, note)
        notes = result.workers.values()
        # A worker that has joined after the last step has computed nothing that could differ. If it is
        # the main worker, only its state has the effects of the script's end.
        self.confirm()
        session.source = self.collectives.plan.main
        await session.until(lambda: session.is_source or self.collectives.is_leaving)
        session.observe()
        if not session.is_source:
            await self.saver.say_goodbye("left")
        # If the script's end needs a main worker and none has run it, another attempt must do so.
        is_complete = b"main" in notes or not any(notes)
        # Only from a checkpoint does that attempt run the last epoch's closing code too, and apply the
        # code after the loop just once.
        if not is_complete and session.state.can_resume:
            await self.saver.say_goodbye("lost")
        await self.saver.ask_to_save(Purpose(outcome="done" if is_complete else "lost"))

    async def roll_back(self, reason: str) -> None:
        """End the attempt, so that the run returns to its last checkpoint. This always raises.

        All workers call this if the main worker was lost with state that none of them has.
        """
        await self.saver.flush_as_source()
        await self.collectives.barrier("the return to the last checkpoint")
        error = TryAgain(reason)
        await self._session.say_goodbye(error, "lost")
        raise error

    def end_step(self, summary: StepSummary) -> None:
        """Report a step that has ended, and note who has run its code as the main worker."""
        self._was_main = self.is_main
        self.reports.report_step(summary)

    def leave(self) -> None:
        """Leave the run at the next boundary. The last member saves a checkpoint first."""
        if self.has_preview and not self.collectives.is_leaving:
            self._session.spawn(self.saver.say_goodbye("left"))
        self.collectives.is_leaving = True
        self._session.changes.notify()

    def abort(self, reason: ParamserverError) -> None:
        """End this member at once. The run treats that like the death of its process."""
        self._session.end(reason)

    async def ended(self) -> ParamserverError:
        """Wait until the member has ended, even if its script is busy, and return the reason."""
        try:
            await self._session.until(lambda: False)
        except ParamserverError as error:
            return error
        raise AssertionError("the session has not ended")
