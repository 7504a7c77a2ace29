"""Hands a script's saved state to newcomers and to checkpoints, and ends a member after its last."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from pathlib import Path
from typing import NamedTuple

from nodes.frameworks.member.interface import SavedState, StateKey, StateStore
from nodes.frameworks.member.reports import MemberReports
from nodes.frameworks.member.sequence import CollectiveSequence
from nodes.frameworks.member.session import SchedulerSession
from paramserver.errors import ParamserverError, RunEnded, TryAgain
from paramserver.scheduler.messages import MemberPlan, Outcome, Place, ScriptRecord

log = logging.getLogger(__name__)


STOP_PATIENCE = 1.0
"""The seconds for which a stopping worker waits for its script to reach a boundary, if all of the
script's steps are already saved.
"""


class Purpose(NamedTuple):
    """Why a state is saved: for a plan's newcomers, as a checkpoint, or before this worker ends."""

    admitting: MemberPlan | None = None
    checkpoint: bool = True
    outcome: Outcome | None = None
    place: Place = "step"


class StateSaver:
    """Publishes the states that a member's script saves. Its coroutines raise like the member's.

    Attributes:
        closing_step: The step of the last boundary, if that has asked for a checkpoint.
        is_stopping: True once the run is being stopped between two boundaries.
    """

    def __init__(
        self,
        session: SchedulerSession,
        store: StateStore,
        collectives: CollectiveSequence,
        reports: MemberReports,
    ) -> None:
        self._session = session
        self._store = store
        self._collectives = collectives
        self._reports = reports
        self.closing_step: int | None = None
        self.is_stopping = False
        self._purpose = Purpose()
        self._asked_at = 0.0  # when the script was last asked to save its state
        self._publishing: asyncio.Task[None] | None = None
        self._checkpoint = 0  # the number of the last requested checkpoint that was saved
        self._checkpoint_step: int | None = None  # of the last checkpoint, once it is published
        self._retry_at = 0.0
        session.spawn(self._stop_between_boundaries())

    @property
    def is_checkpoint_due(self) -> bool:
        """True if a checkpoint has been requested, and this worker could save it now as the source."""
        session = self._session
        plan = self._collectives.plan
        is_busy = self._publishing is not None or session.clock() < self._retry_at
        # A new main worker is about to become the source. Only it can vouch for its latest files.
        is_busy |= plan.main not in (None, plan.source)
        return session.state.checkpoint > self._checkpoint and not is_busy

    async def ask_to_save(self, purpose: Purpose) -> bool:
        """Wait until the script may save its state, note the purpose for `saved`, and return True."""
        if purpose.admitting is None:  # newcomers do not wait for the upload of a checkpoint
            await self._session.until(lambda: self._publishing is None)
        await self._session.until(lambda: not self.is_stopping)
        self._purpose = purpose
        self._asked_at = self._session.clock()
        if purpose.checkpoint:
            self._checkpoint_step = None
        return True

    async def saved(self, file: Path) -> None:
        """Hand over the state ``file`` that the caller wrote at a boundary, or at its end.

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
        self._reports.report_logged()
        # A worker that gets this state does not know what was skipped before. A worker has skipped
        # nothing while it was the main one, so this matters only shortly after that role has changed.
        if purpose.outcome != "done":
            self._collectives.main_role.give_up()
        if purpose.admitting is not None:
            await session.complete(self._offer(state, purpose.admitting, purpose.place))
        if not purpose.checkpoint:
            return
        await session.until(lambda: self._publishing is None and not self.is_stopping)
        self._checkpoint = max(self._checkpoint, session.state.checkpoint)
        session.add_record(ScriptRecord("saved", session.step))
        self._publishing = session.spawn(self._commit(state))
        if state.outcome is not None or self._session.spec.table is not None:
            await session.until(lambda: self._publishing is None)
        if state.outcome is not None:
            await self.say_goodbye(state.outcome)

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
            self._retry_at = session.clock() + self._session.spec.timeout
        else:
            if state.outcome is None:
                self._checkpoint_step = state.step
        await session.flush()
        self._publishing = None
        session.changes.notify()

    async def flush_as_source(self) -> None:
        """Finish this worker's uploads and reports, so that they precede those of the next source."""
        await self._session.until(lambda: self._publishing is None)
        if self._session.is_source:
            await self._session.flush()

    async def finish_upload(self) -> None:
        """Wait until the state that was saved last is published, or the member has ended."""
        with contextlib.suppress(ParamserverError):
            await self._session.until(lambda: self._publishing is None)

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
                and self._checkpoint_step in (session.step, self.closing_step)
                and self._publishing is None
                and session.seconds_in_script > STOP_PATIENCE
            )
        )
        self.is_stopping = True
        await self.say_goodbye("stopped")

    async def say_goodbye(self, outcome: Outcome) -> None:
        """Report ``outcome`` to the scheduler, and raise the error that ends or restarts the script."""
        name = self._session.spec.name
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
