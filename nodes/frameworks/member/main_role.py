"""Tracks whether the main worker has completed the code that the other members have skipped."""

from __future__ import annotations

from collections.abc import Mapping

from nodes.frameworks.member.session import SchedulerSession
from nodes.frameworks.member.skipped import SkippedCode
from paramserver.base import PeerId
from paramserver.scheduler.messages import MemberPlan, RoleNote


class MainRole:
    """Exchanges a `RoleNote` in each collective, and reports the gaps in the main worker's work.

    `has_step_barriers` and `is_leaving` decide whether the workers make a further collective, so all
    must have the same values. They therefore come from the last collective under the adopted plan, and
    are False before the first one: a worker that has just joined knows no earlier collective.

    Attributes:
        has_step_barriers: True if the workers wait for the main worker at the end of each step.
        is_leaving: True if the main worker has announced that it leaves at the next boundary.
        is_at_step_start: True from the boundary before a step until the next collective.
    """

    def __init__(self, session: SchedulerSession, plan: MemberPlan) -> None:
        self._session = session
        self._skipped = SkippedCode(plan.main)
        self._has_returned_all = False  # until the next check-in
        self._is_new = plan.main != session.me  # until the first collective
        self._wants_step_barriers = False
        self.has_step_barriers = False
        self.is_leaving = False
        self._returned_before: int | None = None  # stays None if files are written in place
        self.is_at_step_start = False

    def request_step_barriers(self) -> None:
        """Ask for a barrier after each step. The setting ``wait_for_main=false`` turns that off."""
        self._session.join_status.has_main_code = True
        self._wants_step_barriers = self._session.spec.waits_for_main

    def note_code(self, *, has_variables: bool = False) -> None:
        """Record that the script is at code that only the main worker runs.

        ``has_variables`` says that the other workers need the variables that this code may change.
        """
        self._session.join_status.has_main_code = True
        # Without a barrier, the others would pass this code before they learn of a loss.
        if self.is_at_step_start:
            self.request_step_barriers()
        if not self._session.acts_as_main:
            self._skipped.skip(self._session.step, has_variables=has_variables)
            self._report()

    def note_variables_shared(self) -> None:
        """Record that all workers have the main worker's variables."""
        self._skipped.variables_shared()

    def note_files_returned(self, step: int) -> None:
        """Record that the driver has the files which this main worker has closed before ``step``."""
        self._returned_before = step

    def note_all_files_returned(self) -> None:
        """Record that the driver has all files that precede this worker's next collective."""
        self._has_returned_all = True

    def check_in(self, *, leaving: bool) -> RoleNote:
        """Return this worker's note for the collective that it begins."""
        self.is_at_step_start = False
        self._skipped.check_in()
        is_main = self._session.acts_as_main
        announces = is_main and leaving and self.has_step_barriers
        returned_before = None
        if self._session.join_status.has_main_code and not self._has_returned_all:
            returned_before = self._returned_before
        self._has_returned_all = False
        return RoleNote(is_main, returned_before, announces, self._wants_step_barriers)

    def receive(self, notes: Mapping[PeerId, RoleNote], main: PeerId | None) -> None:
        """Process the members' notes from a finished collective.

        ``main`` is the main worker from now on. If the previous one has not taken part in the
        collective, the code that it may not have completed is reported as a gap.
        """
        skipped = self._skipped
        self.has_step_barriers = any(note.wants_step_barriers for note in notes.values())
        self.is_leaving = any(note.is_leaving for note in notes.values())
        if skipped.main is not None and skipped.main in notes and notes[skipped.main].is_main:
            returned_before = notes[skipped.main].returned_before
            skipped.complete(returned_before)
            step = self._session.step
            # This worker may outlive all who know what the main worker did before it joined.
            if self._is_new and returned_before is not None and returned_before < step:
                skipped.inherit((returned_before, step))
        else:
            self.give_up()
        self._is_new = False
        self._follow(main if main in notes else None)

    def adopt(self, plan: MemberPlan) -> None:
        """Follow a plan that the workers have adopted at a boundary."""
        self.has_step_barriers = False
        self.is_leaving = False
        self._follow(plan.main)

    def _follow(self, main: PeerId | None) -> None:
        """Record who the main worker is. After a change, the old one's incomplete code is a gap."""
        if main != self._skipped.main:
            self.give_up()
            self._skipped.main = main

    def give_up(self) -> None:
        """Report all skipped code as gaps, unless it is known to be complete."""
        step = self._session.latest.main_left_at
        if step is not None:
            self._skipped.complete(step)
        self._skipped.give_up()
        self._report()

    def _report(self) -> None:
        if self._session.main_gaps != self._skipped.gaps:
            self._session.main_gaps = self._skipped.gaps
            self._session.report_soon()
