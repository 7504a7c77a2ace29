"""Tracks the state of a script's workers, and decides what each must do next. It does no I/O."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass, field

from nodes.frameworks.description import Description
from nodes.frameworks.messages import Line, ReportScript, ScriptDirective, ScriptEnd
from paramserver.errors import NotReady, ParamserverError, TryAgain, UserError, error_class
from paramserver.peer import Verdict
from paramserver.scheduler import RunDocument

MAX_FAILURES = 3
"""The number of consecutive exceptions after which a worker is no longer restarted."""
HEALTHY_AFTER = 600.0
"""The seconds for which a worker must train before its count of consecutive exceptions is reset."""
RECENT = 3.0
"""A worker counts as live if it has reported within this many seconds."""
MAX_WORKERS = 4096
MAX_KEPT_LINES = 200
"""The number of output lines that are kept for each worker, to be shown if it fails to start."""


@dataclass(slots=True)
class ScriptWorker:
    """The driver's record of one process that executes the script. Times are in seconds.

    Attributes:
        report: The worker's latest report.
        seen_at: The time at which that report arrived.
        lines: The number of output lines that have arrived from the worker.
        unshown: The worker's latest output lines that the user has not been shown.
        accepted_at: The time at which the worker reached its loop with a description that matches the
            run's, or None if it has not done so yet.
        accepted_step: The run's step at that time.
        worked: True once it has contributed to a step.
        dismissal: The reason why the worker must exit, or None if it may continue.
        gone: True once it has ended, was told to exit, or is presumed dead.
        final: True if the worker must not be restarted, because that would not help.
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
    """The state of all workers that execute the script of one run.

    Args:
        run: The run's name.
        launched: The names of the workers that the driver starts.
        host: The name of the driver's machine.
        saved: The description in the checkpoint to resume from, if any.
        diloco: True if the run's mode is "diloco".

    Attributes:
        workers: The most recently started process for each worker name.
        description: What the run trains, or None until a launched worker has described it.
        messages: The lines to show to the user. The caller removes the lines that it has shown.
        error: The error with which the run must fail, or None.
        last_failure: The latest error of a launched worker.
        finisher: The worker that runs the code after the loop.
        completed: True once the finisher has completed that code.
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
        """Return the record of the process that sent a report, creating the record if necessary.

        The result is None if a later process with the same name has replaced the sender.
        """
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
        """Queue a worker's new output lines for the user, or keep them in case the worker fails.

        All workers print nearly the same lines, so the user sees the output of only one worker. Before
        training, that is the first launched worker that prints anything. After training, it is the
        worker that runs the rest of the script.
        """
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
        """Return True if the driver launched this worker.

        An error in a launched worker can fail the run. An error in a worker that was started by hand
        only removes that worker.
        """
        return worker.report.name in self._launched

    def _record_description(
        self, worker: ScriptWorker, description: Description, now: float
    ) -> None:
        known, resuming = self.description or self._saved, self.description is None
        if self.description is None and not self._is_own(worker):
            return  # the worker sends its description again with its next report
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
        # Each traceback is shown once. Only the frames are compared, because the message may vary.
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
        """Record the run's step count, and which workers have trained since they were accepted."""
        self._steps = run["steps"]
        for name, status in run["workers"].items():
            worker = self.workers.get(name)
            if worker is not None and worker.accepted_at is not None and status["examples"]:
                current = status["incarnation"] >= worker.report.incarnation
                worker.worked |= current and run["steps"] > worker.accepted_step

    def review(self, name: str) -> Verdict | None:
        """Tell the supervisor how to treat a launched peer that has exited. Any thread may call this.

        Returns:
            "final" if the peer must not be restarted. Otherwise, "healthy" if the worker contributed to
            a step, and "crashed" if it did not. The result is None for a shard, and for a worker that
            exited before it reached its loop while the run had not started.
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
        """Return the workers that have not ended, and have reported in the last ``within`` seconds."""
        return [one for one in self.workers.values() if not one.gone and now - one.seen_at < within]

    @property
    def ready(self) -> int:
        """The number of live workers, launched by the driver, that have reached their training loop."""
        workers = self.workers.values()
        return sum(
            one.accepted_at is not None and not one.gone and self._is_own(one) for one in workers
        )

    def choose_finisher(self, now: float) -> bool:
        """Pick the worker that runs the code after the loop, unless one has been picked already.

        A worker on the driver's machine is preferred, because the files that the script writes are most
        useful there. The method returns True if this call picked a worker.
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
        """Treat a worker as dead. If it reports again after all, it is told to exit."""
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
        """Make the driver answer all further reports of workers with an instruction to exit."""
        self._dismissal = self._dismissal or end
