"""What the driver knows about a script's workers, and what it tells each of them. No I/O."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from nodes.frameworks.description import Description
from nodes.frameworks.messages import Line, ReportScript, ScriptDirective, ScriptEnd
from paramserver.errors import NotReady, ParamserverError, TryAgain, UserError, error_class
from paramserver.peer.launch.supervisor import Verdict
from paramserver.scheduler.run_document import RunDocument

MAX_FAILURES = 3
"""Consecutive exceptions after which a worker is no longer restarted."""
HEALTHY_AFTER = 600.0
"""Seconds of training after which a worker's exception no longer counts as consecutive."""
RECENT = 3.0
"""Seconds within which a live worker reports."""
MAX_WORKERS = 4096
MAX_KEPT_LINES = 200
"""Lines of each starting worker that are kept, to be shown if it fails."""


@dataclass(slots=True)
class ScriptWorker:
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

    report: ReportScript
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
    """The workers of one run's script.

    Args:
        run: The run's name.
        launched: The names of the workers that the driver starts.
        host: The name of the driver's machine.
        saved: The description in the checkpoint to resume from, if any.
        diloco: True if the run's mode is "diloco".

    Attributes:
        workers: The latest process of each name.
        description: What the run trains, once a worker has said so.
        messages: Lines for the user, which the caller takes.
        error: Why the run must fail, if it must.
        last_failure: The latest error of a launched worker.
        finisher: The worker that runs the code after the loop.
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
        self.workers: dict[str, ScriptWorker] = {}
        self.description: Description | None = None
        self.messages: list[Line] = []
        self.error: ParamserverError | None = None
        self.last_failure: ParamserverError | None = None
        self.finisher: ScriptWorker | None = None
        self.completed = False
        self._steps: int | None = None  # None until the run has started
        self._speaker: str | None = None
        self._shown: deque[Line] = deque(maxlen=MAX_KEPT_LINES)
        self._tracebacks: deque[str] = deque(maxlen=MAX_KEPT_LINES)
        self._failures: Counter[str] = Counter()
        self._dismissal: ScriptEnd | None = None

    def record(
        self, report: ReportScript, description: Description | None, now: float
    ) -> ScriptDirective:
        """Record a worker's report, and return the reply.

        Raises:
            NotReady: There are too many workers.
        """
        worker = self._find(report, now)
        if worker is None:
            return self._exit(ScriptEnd(TryAgain.exit_code, f"another {report.name} has started"))
        if not worker.gone:
            worker.report, worker.seen_at = report, now
            self._record_lines(worker)
            if description is not None and worker.accepted_at is None and worker.dismissal is None:
                self._record_description(worker, description, now)
            if report.end is not None:
                self._record_end(worker, report.end, now)
        if (dismissal := worker.dismissal or self._dismissal) is not None:
            worker.gone = True
            return self._exit(dismissal)
        if worker is self.finisher:
            return ScriptDirective(self._run, "finish")
        if worker.accepted_at is None:
            return ScriptDirective(self._run, "wait", diloco=self._diloco)
        return ScriptDirective(self._run, "train")

    def _exit(self, end: ScriptEnd) -> ScriptDirective:
        return ScriptDirective(self._run, "exit", end.exit_code, end.error)

    def _find(self, report: ReportScript, now: float) -> ScriptWorker | None:
        """Return the state of a report's process; None if a later one has its name."""
        old = self.workers.get(report.name)
        if old is not None and old.report.incarnation == report.incarnation:
            return old
        if old is not None and old.report.incarnation > report.incarnation and not old.gone:
            return None
        if old is not None:
            self.presume_dead(old, "was restarted")
        elif len(self.workers) >= MAX_WORKERS:
            recent = {name: one for name, one in self.workers.items() if now - one.seen_at < RECENT}
            self.workers = {
                n: c for n, c in self.workers.items() if n in recent or n in self._launched
            }
            if len(self.workers) >= MAX_WORKERS:
                raise NotReady(f"run {self._run} already has {MAX_WORKERS} workers")
        worker = self.workers[report.name] = ScriptWorker(report, now)
        return worker

    def _record_lines(self, worker: ScriptWorker) -> None:
        """Show the lines of the finisher, and before training those of the first worker that prints."""
        report = worker.report
        lines = report.lines[max(worker.lines - report.first_line, 0) :]
        worker.lines = max(worker.lines, report.first_line + len(report.lines))
        if lines and self._speaker is None and self._steps is None and self._is_own(worker):
            self._speaker = report.name
        if worker is self.finisher or (report.name == self._speaker and self._steps is None):
            self.messages += lines
            self._shown.extend(lines)
        else:
            worker.unshown.extend(lines)

    def _is_own(self, worker: ScriptWorker) -> bool:
        """Return True if the run depends on a worker; a mistake in one started by hand is harmless."""
        return worker.report.name in self._launched

    def _record_description(
        self, worker: ScriptWorker, description: Description, now: float
    ) -> None:
        known, resuming = self.description or self._saved, self.description is None
        if self.description is None and not self._is_own(worker):
            return  # it asks again
        difference = description.first_difference(known, resuming) if known is not None else None
        if difference is None:
            self.description = self.description or description
            worker.accepted_at, worker.accepted_step = now, self._steps or 0
            return
        what = "the checkpoint" if resuming else f"run {self._run}"
        worker.dismissal = ScriptEnd(
            UserError.exit_code, f"the script does not match {what}: {difference}"
        )
        self._record_failure(worker, worker.dismissal, now)

    def _record_end(self, worker: ScriptWorker, end: ScriptEnd, now: float) -> None:
        worker.gone, worker.dismissal = True, end
        if end.exit_code:
            self._record_failure(worker, end, now)
        else:
            worker.final, self.completed = True, self.completed or worker is self.finisher

    def _record_failure(self, worker: ScriptWorker, end: ScriptEnd, now: float) -> None:
        name, own, mistake = (
            worker.report.name,
            self._is_own(worker),
            end.exit_code == UserError.exit_code,
        )
        if self.error is not None or self._dismissal is not None:
            worker.final = True
            return
        if own and worker.accepted_at is None:
            self.messages += [line for line in worker.unshown if line not in self._shown]
            self._shown.extend(worker.unshown)
        # Its frames identify an exception, whose message may differ each time.
        frames = [line for line in end.traceback.splitlines() if line.startswith('  File "')]
        if end.traceback and (key := "\n".join(frames)) not in self._tracebacks:
            self._tracebacks.append(key)
            self._say(f"{name}: {end.traceback.rstrip()}")
        kind = error_class(end.exit_code)
        if worker is self.finisher:
            worker.final = True
            self.error = kind(f"the code after the loop failed on {name}: {end.error}")
            return
        error = kind(f"{name}: {end.error}")
        if not own:
            self._say(f"{name} has left the run: {end.error}")
        elif mistake if worker.accepted_at is not None else self._steps is None:
            worker.final, self.error = True, error
        else:
            if worker.worked and now - (worker.accepted_at or 0.0) >= HEALTHY_AFTER:
                self._failures[name] = 0
            self._failures[name] += 1
            self.last_failure = error
            if mistake or self._failures[name] >= MAX_FAILURES:
                worker.final = True
                times = "" if mistake else f", {MAX_FAILURES} times in a row"
                self._say(f"{name} failed ({end.error}){times}: not restarting it")

    def _say(self, text: str) -> None:
        self.messages.append(Line("stderr", text))

    def observe(self, run: RunDocument) -> None:
        """Record the run's progress."""
        self._steps = run["steps"]
        for name, status in run["workers"].items():
            worker = self.workers.get(name)
            if worker is not None and worker.accepted_at is not None and status["examples"]:
                current = status["incarnation"] >= worker.report.incarnation
                worker.worked |= current and run["steps"] > worker.accepted_step

    def review(self, name: str) -> Verdict | None:
        """Judge a launched peer that has exited; any thread may call this.

        Returns:
            None for a shard, and for a worker that did not reach its loop before the run started.
        """
        worker = self.workers.get(name)
        if self._dismissal is not None or (worker is not None and worker.final):
            return "final"
        in_loop = worker is not None and worker.accepted_at is not None
        if name not in self._launched or (self._steps is None and not in_loop):
            return None
        if worker is None:
            return "crashed"
        worked, worker.worked = worker.worked, False  # its replacement may die before it reports
        return "healthy" if worked else "crashed"

    def live(self, now: float, within: float = RECENT) -> list[ScriptWorker]:
        """Return the workers that have not ended, and have reported ``within`` these seconds."""
        return [one for one in self.workers.values() if not one.gone and now - one.seen_at < within]

    @property
    def ready(self) -> int:
        """The number of launched workers that have reached their loop."""
        workers = self.workers.values()
        return sum(
            one.accepted_at is not None and not one.gone and self._is_own(one) for one in workers
        )

    def choose_finisher(self, now: float) -> bool:
        """Pick the worker that runs the code after the loop, if none does; return True if it is new.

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

    def presume_dead(self, worker: ScriptWorker, reason: str) -> None:
        """Give up on a process. If it reports again, it is told to exit."""
        if not worker.gone:
            worker.gone = True
            worker.dismissal = ScriptEnd(
                TryAgain.exit_code, f"this worker was replaced: it {reason}"
            )
            if worker is self.finisher:
                self.finisher = None
                self._say(
                    f"{worker.report.name} {reason}: another worker runs the code after the loop"
                )

    def dismiss(self, end: ScriptEnd) -> None:
        """Tell all workers to exit, from now on."""
        self._dismissal = self._dismissal or end
