"""What the driver knows about the copies of a script, and what it tells each of them. No I/O."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from nodes.frameworks.description import Description
from nodes.frameworks.messages import CopyDirective, Line, ReportCopy, ScriptEnd
from paramserver.errors import NotReady, ParamserverError, TryAgain, UserError, error_class
from paramserver.peer.launch.supervisor import Verdict
from paramserver.scheduler.run_document import RunDocument

MAX_FAILURES = 3
"""Consecutive exceptions after which a copy is no longer restarted."""
HEALTHY_AFTER = 600.0
"""Seconds of training after which a copy's exception no longer counts as consecutive."""
RECENT = 3.0
"""Seconds within which a live copy reports."""
MAX_COPIES = 4096
MAX_KEPT_LINES = 200
"""Lines of each starting copy that are kept, to be shown if it fails."""


@dataclass(slots=True)
class CopyState:
    """One process that runs the script. Times are in seconds.

    Attributes:
        report: Its latest report.
        seen_at: When that arrived.
        lines: The number of its lines that have arrived.
        unshown: Its last lines, unless they were shown.
        accepted_at: When it reached its loop with the run's description, or None.
        accepted_step: The run's step at that time.
        worked: True once it has contributed to a step.
        dismissal: Why it must exit, if it must.
        gone: True once it has ended, was told to exit, or is presumed dead.
        final: True if a restart would not help.
    """

    report: ReportCopy
    seen_at: float
    lines: int = 0
    unshown: deque[Line] = field(default_factory=lambda: deque(maxlen=MAX_KEPT_LINES))
    accepted_at: float | None = None
    accepted_step: int = 0
    worked: bool = False
    dismissal: ScriptEnd | None = None
    gone: bool = False
    final: bool = False


class Roster:
    """The copies of one run's script.

    Args:
        run: The run's name.
        launched: The names of the copies that the driver starts.
        host: The name of the driver's machine.
        saved: The description in the checkpoint to resume from, if any.
        diloco: True if the run's mode is "diloco".

    Attributes:
        copies: The latest process of each name.
        description: What the run trains, once a copy has said so.
        messages: Lines for the user, which the caller takes.
        error: Why the run must fail, if it must.
        last_failure: The latest error of a launched copy.
        finisher: The copy that runs the code after the loop.
        completed: True once it has done so.
    """

    def __init__(
        self,
        run: str,
        launched: Collection[str],
        host: str,
        saved: Description | None = None,
        *,
        diloco: bool = False,
    ) -> None:
        self._diloco = diloco
        self._run, self._launched, self._host, self._saved = run, launched, host, saved
        self.copies: dict[str, CopyState] = {}
        self.description: Description | None = None
        self.messages: list[Line] = []
        self.error: ParamserverError | None = None
        self.last_failure: ParamserverError | None = None
        self.finisher: CopyState | None = None
        self.completed = False
        self._steps: int | None = None  # None until the run has started
        self._speaker: str | None = None
        self._shown: deque[Line] = deque(maxlen=MAX_KEPT_LINES)
        self._tracebacks: deque[str] = deque(maxlen=MAX_KEPT_LINES)
        self._failures: Counter[str] = Counter()
        self._dismissal: ScriptEnd | None = None

    def record(
        self, report: ReportCopy, description: Description | None, now: float
    ) -> CopyDirective:
        """Record a copy's report, and return the reply.

        Raises:
            NotReady: There are too many copies.
        """
        copy = self._find(report, now)
        if copy is None:
            return self._exit(ScriptEnd(TryAgain.exit_code, f"another {report.name} has started"))
        if not copy.gone:
            copy.report, copy.seen_at = report, now
            self._record_lines(copy)
            if description is not None and copy.accepted_at is None and copy.dismissal is None:
                self._record_description(copy, description, now)
            if report.end is not None:
                self._record_end(copy, report.end, now)
        if (dismissal := copy.dismissal or self._dismissal) is not None:
            copy.gone = True
            return self._exit(dismissal)
        if copy is self.finisher:
            return CopyDirective(self._run, "finish")
        if copy.accepted_at is None:
            return CopyDirective(self._run, "wait", diloco=self._diloco)
        return CopyDirective(self._run, "train")

    def _exit(self, end: ScriptEnd) -> CopyDirective:
        return CopyDirective(self._run, "exit", end.exit_code, end.error)

    def _find(self, report: ReportCopy, now: float) -> CopyState | None:
        """Return the state of a report's process; None if a later one has its name."""
        old = self.copies.get(report.name)
        if old is not None and old.report.incarnation == report.incarnation:
            return old
        if old is not None and old.report.incarnation > report.incarnation and not old.gone:
            return None
        if old is not None:
            self.presume_dead(old, "was restarted")
        elif len(self.copies) >= MAX_COPIES:
            recent = {name: one for name, one in self.copies.items() if now - one.seen_at < RECENT}
            self.copies = {
                n: c for n, c in self.copies.items() if n in recent or n in self._launched
            }
            if len(self.copies) >= MAX_COPIES:
                raise NotReady(f"run {self._run} already has {MAX_COPIES} copies of its script")
        copy = self.copies[report.name] = CopyState(report, now)
        return copy

    def _record_lines(self, copy: CopyState) -> None:
        """Show the lines of the finisher, and before training those of the first copy that prints."""
        report = copy.report
        lines = report.lines[max(copy.lines - report.first_line, 0) :]
        copy.lines = max(copy.lines, report.first_line + len(report.lines))
        if lines and self._speaker is None and self._steps is None and self._is_own(copy):
            self._speaker = report.name
        if copy is self.finisher or (report.name == self._speaker and self._steps is None):
            self.messages += lines
            self._shown.extend(lines)
        else:
            copy.unshown.extend(lines)

    def _is_own(self, copy: CopyState) -> bool:
        """Return True if the run depends on a copy; a mistake in one started by hand is harmless."""
        return copy.report.name in self._launched

    def _record_description(self, copy: CopyState, description: Description, now: float) -> None:
        known, resuming = self.description or self._saved, self.description is None
        if self.description is None and not self._is_own(copy):
            return  # it asks again
        difference = description.first_difference(known, resuming) if known is not None else None
        if difference is None:
            self.description = self.description or description
            copy.accepted_at, copy.accepted_step = now, self._steps or 0
            return
        what = "the checkpoint" if resuming else f"run {self._run}"
        copy.dismissal = ScriptEnd(
            UserError.exit_code, f"the script does not match {what}: {difference}"
        )
        self._record_failure(copy, copy.dismissal, now)

    def _record_end(self, copy: CopyState, end: ScriptEnd, now: float) -> None:
        copy.gone, copy.dismissal = True, end
        if end.exit_code:
            self._record_failure(copy, end, now)
        else:
            copy.final, self.completed = True, self.completed or copy is self.finisher

    def _record_failure(self, copy: CopyState, end: ScriptEnd, now: float) -> None:
        name, own, mistake = (
            copy.report.name,
            self._is_own(copy),
            end.exit_code == UserError.exit_code,
        )
        if self.error is not None or self._dismissal is not None:
            copy.final = True
            return
        if own and copy.accepted_at is None:
            self.messages += [line for line in copy.unshown if line not in self._shown]
            self._shown.extend(copy.unshown)
        # Its frames identify an exception, whose message may differ each time.
        frames = [line for line in end.traceback.splitlines() if line.startswith('  File "')]
        if end.traceback and (key := "\n".join(frames)) not in self._tracebacks:
            self._tracebacks.append(key)
            self._say(f"{name}: {end.traceback.rstrip()}")
        kind = error_class(end.exit_code)
        if copy is self.finisher:
            copy.final = True
            self.error = kind(f"the code after the loop failed on {name}: {end.error}")
            return
        error = kind(f"{name}: {end.error}")
        if not own:
            self._say(f"{name} has left the run: {end.error}")
        elif mistake if copy.accepted_at is not None else self._steps is None:
            copy.final, self.error = True, error
        else:
            if copy.worked and now - (copy.accepted_at or 0.0) >= HEALTHY_AFTER:
                self._failures[name] = 0
            self._failures[name] += 1
            self.last_failure = error
            if mistake or self._failures[name] >= MAX_FAILURES:
                copy.final = True
                times = "" if mistake else f", {MAX_FAILURES} times in a row"
                self._say(f"{name} failed ({end.error}){times}: not restarting it")

    def _say(self, text: str) -> None:
        self.messages.append(Line("stderr", text))

    def observe(self, run: RunDocument) -> None:
        """Record the run's progress."""
        self._steps = run["steps"]
        for name, worker in run["workers"].items():
            copy = self.copies.get(name)
            if copy is not None and copy.accepted_at is not None and worker["examples"]:
                current = worker["incarnation"] >= copy.report.incarnation
                copy.worked |= current and run["steps"] > copy.accepted_step

    def review(self, name: str) -> Verdict | None:
        """Judge a launched peer that has exited; any thread may call this.

        Returns:
            None for a shard, and for a copy that did not reach its loop before the run started.
        """
        copy = self.copies.get(name)
        if self._dismissal is not None or (copy is not None and copy.final):
            return "final"
        in_loop = copy is not None and copy.accepted_at is not None
        if name not in self._launched or (self._steps is None and not in_loop):
            return None
        if copy is None:
            return "crashed"
        worked, copy.worked = copy.worked, False  # its replacement may die before it reports
        return "healthy" if worked else "crashed"

    def live(self, now: float, within: float = RECENT) -> list[CopyState]:
        """Return the copies that have not ended, and have reported ``within`` these seconds."""
        return [one for one in self.copies.values() if not one.gone and now - one.seen_at < within]

    @property
    def ready(self) -> int:
        """The number of launched copies that have reached their loop."""
        copies = self.copies.values()
        return sum(
            one.accepted_at is not None and not one.gone and self._is_own(one) for one in copies
        )

    def choose_finisher(self, now: float) -> bool:
        """Pick the copy that runs the code after the loop, if none does; return True if it is new.

        Files that it writes are most useful on the driver's machine.
        """
        ready = [one for one in self.live(now) if one.accepted_at is not None]
        if self.finisher is not None or not ready:
            return False
        self.finisher = min(
            ready,
            key=lambda one: (one.report.host != self._host, not self._is_own(one), one.report.name),
        )
        return True

    def presume_dead(self, copy: CopyState, reason: str) -> None:
        """Give up on a process. If it reports again, it is told to exit."""
        if not copy.gone:
            copy.gone = True
            copy.dismissal = ScriptEnd(TryAgain.exit_code, f"this copy was replaced: it {reason}")
            if copy is self.finisher:
                self.finisher = None
                self._say(f"{copy.report.name} {reason}: another copy runs the code after the loop")

    def dismiss(self, end: ScriptEnd) -> None:
        """Tell all copies to exit, from now on."""
        self._dismissal = self._dismissal or end
