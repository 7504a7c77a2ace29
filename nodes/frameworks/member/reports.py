"""What a member tells the scheduler about its script's progress."""

from __future__ import annotations

from collections.abc import Mapping

from nodes.frameworks.member.interface import StepSummary
from nodes.frameworks.member.sequence import CollectiveSequence
from nodes.frameworks.member.session import SchedulerSession
from paramserver.config import MAX_RATE
from paramserver.scheduler.messages import MAX_REASON_CHARS, Cursor, LocalStepsReport, ScriptRecord


class MemberReports:
    """Adds a script's steps, metrics and warnings to its member's next report."""

    def __init__(self, session: SchedulerSession, collectives: CollectiveSequence) -> None:
        self._session = session
        self._collectives = collectives
        self._logged: dict[str, float] = {}

    def report_step(self, summary: StepSummary) -> None:
        """Report a step that has ended. All workers make the same reports."""
        session = self._session
        rate = summary.learning_rate
        self.report_logged()
        rate = float(rate) if rate is not None and 0 <= rate <= MAX_RATE else None
        record = ScriptRecord(
            "step",
            summary.step,
            examples=summary.examples,
            learning_rate=rate,
            max_microbatches=summary.max_microbatches,
        )
        session.add_record(record.with_metrics(summary.metrics))
        session.end_step(summary.step, *summary.local)

    def report_cursor(self, cursor: Cursor) -> None:
        """Report the script's position after a step."""
        # A newcomer cannot go back in its data, and a step without a collective does not wait for it.
        if not self._collectives.is_admitting:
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

    def report_logged(self) -> None:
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
