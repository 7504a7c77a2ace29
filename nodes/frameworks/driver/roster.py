"""Tracks a script's workers: whose output the user sees, and which failures end the run. No I/O.

All workers print nearly the same lines, so the user sees those of one worker. That is the first
launched worker that prints anything, and later the main worker, or the oldest while there is none. Each
line has a position, which consists of the script's step and the line's number within that step. A line
is shown only if it comes after the last one that was shown. The next worker thus neither repeats its
predecessor, nor what it has printed on its own way from the script's top.

For example, the main worker prints line 0 of step 40 and dies. Its replacement has kept its own recent
lines, and sends them all. Those up to line 0 of step 40 are dropped, and the rest are shown.

A worker that is not admitted never fails the run. The older workers may be about to make the same
mistake, however, so the user hears of it only once the run has got further.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from nodes.frameworks.description import Description
from nodes.frameworks.messages import (
    SETUP,
    Line,
    ReportScript,
    ScriptDirective,
    ScriptEnd,
    SizeLimit,
)
from paramserver.errors import NotReady, ParamserverError, TryAgain, UserError, error_class
from paramserver.launch import Verdict
from paramserver.scheduler import RunDocument

MAX_FAILURES = 3
"""The number of consecutive exceptions after which a worker is no longer restarted."""
HEALTHY_AFTER = 600.0
"""The seconds for which a worker must train before its count of consecutive exceptions is reset."""
RECENT = 3.0
"""A worker counts as live if it has reported within this many seconds."""
CLAIM_TIMEOUT = 60.0
"""The seconds of silence after which a worker loses its claim to the main worker's set-up."""
MAX_WORKERS = 4096
MAX_KEPT_LINES = 200
"""The number of output lines that are kept for each worker, to be shown if it fails to start."""
MAX_PREDECESSORS = 16
"""The number of earlier incarnations that are remembered for each worker name."""


@dataclass(slots=True, eq=False)
class ScriptWorker:
    """The driver's record of one process that executes the script. Times are in seconds.

    Attributes:
        report: The worker's latest report.
        seen_at: The time at which that report arrived.
        predecessors: The incarnations of the latest processes that had its name before.
        joined_as: Its incarnation in the run, if it has joined. It differs after a rejoin.
        unshown: The worker's latest output lines that the user has not been shown.
        accepted_at: The time at which the worker called ``prepare``, or None if it has not done so yet.
        accepted_step: The run's step at that time.
        worked: True once it has contributed to a step.
        dismissal: The reason why the worker must exit, or None if it may continue.
        gone: True once it has ended, was told to exit, or is presumed dead.
        final: True if the worker must not be restarted, because that would not help.
        has_claim: True if it was told before it joined to run the main worker's set-up.
        is_in_run: False if it has joined, but is missing from the run's latest status.
        absent_at: The last time at which the launcher knew of no process with its name.
        restart_reason: Set once it has made no progress for too long.
        has_idle_gpu: True if it has a GPU, but computes on its CPU.
    """

    report: ReportScript
    seen_at: float
    predecessors: list[int] = field(default_factory=list)
    joined_as: int | None = None
    unshown: deque[Line] = field(default_factory=lambda: deque(maxlen=MAX_KEPT_LINES))
    accepted_at: float | None = None
    accepted_step: int = 0
    worked: bool = False
    dismissal: ScriptEnd | None = None
    gone: bool = False
    final: bool = False
    has_claim: bool = False
    is_in_run: bool = True
    absent_at: float = -math.inf
    restart_reason: str | None = None
    has_idle_gpu: bool = False


class _Rejection(NamedTuple):
    """A worker that was not admitted, how its script ended, and the run's step at that time."""

    worker: ScriptWorker
    end: ScriptEnd
    step: int


class Roster:
    """The state of all workers that execute the script of one run.

    Args:
        run: The run's name.
        launched: The names of the workers that the driver starts. An error in one of them can fail the
            run, whereas an error in a worker that was started by hand only removes that worker.
            The caller may add names later.
        preferred_to: Returns the workers that should be the main worker rather than a given one.

    Attributes:
        workers: The most recently started process for each worker name.
        description: What the run trains, or None until a launched worker has described it.
        messages: The lines to show to the user. The caller removes the lines that it has shown.
        error: The error with which the run must fail, or None.
        last_failure: The latest error of a launched worker.
        turned_away: The reason for each worker that was refused, quarantined or given up, by name.
            After `dismiss`, it includes the deferred workers that have never got in.
        idle_gpus: Describes each worker that has had a GPU and computed on its CPU, by name.
        missed_steps: The steps that the run has taken without each worker that it had lost, by name.
        stalled_step: See `ScriptDirective`.
    """

    def __init__(
        self,
        run: str,
        launched: Collection[str],
        preferred_to: Callable[[str], Collection[str]] = lambda _: (),
    ) -> None:
        self._preferred_to = preferred_to
        self._run = run
        self._launched = launched
        self.workers: dict[str, ScriptWorker] = {}
        self.description: Description | None = None
        self.messages: list[Line] = []
        self.error: ParamserverError | None = None
        self.last_failure: ParamserverError | None = None
        self.turned_away: dict[str, str] = {}
        self.idle_gpus: dict[str, str] = {}
        self.missed_steps: Counter[str] = Counter()
        self.stalled_step = SETUP
        self._lost: set[str] = set()  # evicted, and not training again yet
        self._most_steps = 0
        self._kept_out: dict[str, str] = {}  # these count as turned away unless they take a step
        self._steps: int | None = None  # None until the run has started
        self._is_done = False
        self._shown_worker: ScriptWorker | None = None
        self._position = 0, SETUP, -1  # of the last line that was shown; see `_record_lines`
        self._shown: deque[str] = deque(maxlen=MAX_KEPT_LINES)
        self._exceptions: deque[tuple[str, int, bool]] = deque(maxlen=MAX_WORKERS)
        self._failures: Counter[str] = Counter()
        self._size_limits: dict[str, SizeLimit] = {}
        self._shortage_steps: dict[str, int] = {}
        self._rejections: deque[_Rejection] = deque(maxlen=MAX_WORKERS)  # not announced yet
        self._said: deque[str] = deque(maxlen=MAX_KEPT_LINES)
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
            replaced = ScriptEnd(TryAgain.exit_code, f"another {report.name} has started")
            return ScriptDirective(end=replaced)
        if not worker.gone:
            promoted = report.shows_output and not worker.report.shows_output
            if worker.worked or SETUP < worker.report.step < report.step:
                self._kept_out.pop(report.name, None)
            worker.report = report
            worker.seen_at = now
            self._record_lines(worker, promoted=promoted)
            if description is not None and worker.accepted_at is None:
                self._record_description(worker, description, now)
            if report.end is not None:
                self._record_end(worker, report.end, now)
        end = worker.dismissal or self._dismissal
        if report.last or end is not None:
            worker.gone = True
        grants_main = None
        if report.claims_main and end is None:
            grants_main = self._answer_claim(worker, now)
        return ScriptDirective(
            worker.accepted_at is not None,
            end,
            grants_main,
            list(self._size_limits.values()),
            self._is_done,
            worker.restart_reason,
            self.stalled_step,
        )

    def _record_end(self, worker: ScriptWorker, end: ScriptEnd, now: float) -> None:
        """Handle a worker's report that its script has ended, successfully or not."""
        if end.is_out_of_memory:
            self._record_shortage(worker, end, now)
        elif worker.report.rejection is not None:
            self._record_rejection(worker, end, now)
        elif worker.dismissal is None:
            worker.dismissal = end
            worker.final = not end.exit_code
            if end.exit_code:
                self._record_failure(worker, end, now)

    def _answer_claim(self, worker: ScriptWorker, now: float) -> bool | None:
        """Answer a worker that asks, before it joins, whether it will be the main worker.

        None means that it must ask again, for example because another worker is still in its set-up.
        """
        for other in self.live(now, CLAIM_TIMEOUT):
            is_setting_up = other.has_claim and other.report.step == SETUP
            if other is not worker and other.is_in_run and (other.report.main or is_setting_up):
                return False if other.accepted_at is not None else None
        if self.description is None and worker.report.name not in self._launched:
            return None  # the launched workers would wait for it, and it for their description
        prepared = {
            one.report.name
            for one in self.live(now, CLAIM_TIMEOUT)
            if one.accepted_at is not None and one.is_in_run
        }
        if not prepared.issuperset(self._preferred_to(worker.report.name)):
            return None  # one of them is starting its script, and will ask too
        worker.has_claim = True
        return True

    def _find(self, report: ReportScript, now: float) -> ScriptWorker | None:
        """Return the record of the process that sent a report, creating the record if necessary.

        The result is None if a later process with the same name has replaced the sender.
        Incarnations have no order, so the later process is the one whose first report arrives later.
        """
        old = self.workers.get(report.name)
        if old is not None and old.report.incarnation == report.incarnation:
            return old
        if old is not None and report.incarnation in old.predecessors and not old.gone:
            return None
        earlier: list[int] = []
        if old is not None:
            old.gone = True
            earlier = [*old.predecessors, old.report.incarnation]
            if old.joined_as:
                earlier.append(old.joined_as)
        elif len(self.workers) >= MAX_WORKERS:
            for name, one in list(self.workers.items()):
                if now - one.seen_at >= RECENT and name not in self._launched:
                    del self.workers[name]
            if len(self.workers) >= MAX_WORKERS:
                raise NotReady(f"run {self._run} already has {MAX_WORKERS} workers")
        worker = ScriptWorker(replace(report, shows_output=False), now)
        self.workers[report.name] = worker
        worker.predecessors = [n for n in earlier if n != report.incarnation][-MAX_PREDECESSORS:]
        return worker

    def _record_lines(self, worker: ScriptWorker, *, promoted: bool) -> None:
        """Queue a worker's new lines for the user, or keep them in case it fails or takes over.

        A line is new if its attempt, step and number follow those of the last line that was shown. So
        a new attempt shows the steps that it repeats, but not the set-up. The attempt must be the
        worker's own: one that outlives the main worker may send its lines after the next has begun.
        """
        report = worker.report
        current = self._shown_worker
        vacant = (current is None or current.gone) and self._position[1] == SETUP
        is_silent = current is None or current.gone or not current.report.shows_output
        if (
            promoted
            or (report.shows_output and is_silent)
            or (vacant and report.name in self._launched and report.lines)
        ):
            self._shown_worker = worker
        if worker is not self._shown_worker:
            worker.unshown.extend(report.lines)
            return
        for line in (*worker.unshown, *report.lines):
            position = (0 if line.step == SETUP else report.attempt, line.step, line.number)
            if position > self._position:
                self._position = position
                self._shown.append(line.text)
                self.messages.append(line)
        worker.unshown.clear()

    @property
    def status(self) -> str:
        """The progress bars to display: those of the worker whose output the user sees.

        Before training has begun, they may come from any worker that has one.
        """
        others = self.workers.values() if self._steps is None else ()
        bars = (one.report.status for one in (self._shown_worker, *others) if one and not one.gone)
        return next(filter(None, bars), "")

    def _record_description(self, worker: ScriptWorker, new: Description, now: float) -> None:
        if self.description is None and worker.report.name not in self._launched:
            return  # the worker sends its description again with its next report
        if self.description is None:
            self.description = new
        known = self.description
        differences = new.identity.differences(known.identity)
        for key in ("framework", "parameters", "microbatches", "rows"):
            own = getattr(new, key)
            expected = getattr(known, key)
            if own != expected:
                differences.append(f"it has {key} = {own}, and the run has {expected}")
        if differences:
            error = f"the script does not match run {self._run}: {'; '.join(differences)}"
            worker.dismissal = ScriptEnd(UserError.exit_code, error)
            if self._steps is None:  # nothing shows yet which of two launched workers is right
                self._record_failure(worker, worker.dismissal, now)
            else:
                self._turn_away(worker, worker.dismissal)
                self._say(f"{worker.report.name} was turned away: {error}")
                self._name_in_result(worker.report.name, error)
            return
        for package, version in new.identity.versions.items():
            expected = known.identity.versions.get(package, version)
            if version != expected:
                self._say_once(
                    f"warning: {worker.report.name} has {package} {version}, and the run has "
                    f"{expected}: install the same version if their results must be identical"
                )
        worker.accepted_at = now
        worker.accepted_step = self._steps or 0
        self._announce_device(worker, new)

    def _announce_device(self, worker: ScriptWorker, description: Description) -> None:
        name = worker.report.name
        if description.device:
            self._say_once(f"{name} computes with {description.device}")
        if description.idle_gpu and len(self.idle_gpus) < MAX_WORKERS:
            worker.has_idle_gpu = True
            text = f"{name} has a GPU, but computes on the CPU: {description.idle_gpu}"
            self.idle_gpus[name] = text
            self._say_once(f"warning: {text}")

    def _turn_away(self, worker: ScriptWorker, end: ScriptEnd) -> None:
        worker.dismissal = end
        worker.final = True
        if worker.report.name in self._launched:
            self.last_failure = error_class(end.exit_code, end.cause)(
                f"{worker.report.name}: {end.error}"
            )

    def _name_in_result(self, name: str, reason: str) -> None:
        self._kept_out.pop(name, None)
        if len(self.turned_away) < MAX_WORKERS:
            self.turned_away[name] = reason

    def _record_shortage(self, worker: ScriptWorker, end: ScriptEnd, now: float) -> None:
        """Handle a worker that has run out of memory.

        If it reports a new `SizeLimit`, it restarts with that limit. Otherwise it must leave.

        A worker that has trained for long starts again all the same, because a new process cures a leak
        or fragmented memory. It leaves if that process gets no further than the last one.
        """
        name = worker.report.name
        if end.size_limit is not None and len(self._size_limits) < MAX_WORKERS:
            self._size_limits[name] = end.size_limit
            self._say(f"{name}: {end.error}")
            return
        has_lasted = worker.accepted_at is not None and now - worker.accepted_at >= HEALTHY_AFTER
        if has_lasted and worker.report.step > self._shortage_steps.get(name, 0):
            self._shortage_steps[name] = worker.report.step
            self._say(f"{name} starts again, in case its memory has leaked: {end.error}")
            return
        self._turn_away(worker, end)
        self._name_in_result(name, end.error)
        ended = {other for other, one in self.workers.items() if one.final}
        is_last = ended.issuperset(self._launched) and all(one.final for one in self.live(now))
        is_awaited = self._steps is None and worker.accepted_at is None
        if name in self._launched and (is_last or is_awaited):
            self.error = self.error or self.last_failure
        else:
            self._say(f"{name} has left the run: {end.error}")

    def _record_rejection(self, worker: ScriptWorker, end: ScriptEnd, now: float) -> None:
        """Record the failure of a worker that was not admitted."""
        report = worker.report
        is_shared = any(one[:2] == (_place_of(end), report.step) for one in self._exceptions)
        if is_shared and self._is_last(worker):  # the older workers have failed in the same way
            worker.dismissal = end
            self._record_failure(worker, end, now)
            return
        if report.rejection == "turned_away":
            self._turn_away(worker, end)
        elif len(self._kept_out) < MAX_WORKERS:
            self._kept_out[report.name] = f"it could not join within an epoch: {end.error}"
        self._rejections.append(_Rejection(worker, end, max(report.step, self._steps or 0)))

    def _announce_rejections(self, steps: float) -> None:
        """Tell the user about the workers that were not admitted before the run had ``steps`` steps."""
        while self._rejections and self._rejections[0].step < steps and self.error is None:
            worker, end, _ = self._rejections.popleft()
            if end.traceback:
                self._say_once(f"{worker.report.name}: {end.traceback.rstrip()}")
            fate = "was turned away" if worker.final else "could not join within an epoch"
            reason = " for the reason above" if end.error in self._said else f": {end.error}"
            self._said.append(end.error)
            self._say(f"{worker.report.name} {fate}{reason}")
            if worker.final or end.is_quarantined:
                self._name_in_result(worker.report.name, end.error)

    def _record_failure(self, worker: ScriptWorker, end: ScriptEnd, now: float) -> None:
        name = worker.report.name
        mistake = end.exit_code == UserError.exit_code
        own = name in self._launched
        accepted = worker.accepted_at is not None
        if self.error is not None or self._dismissal is not None:
            worker.final = True
            return
        if own and not accepted:
            self.messages += [line for line in worker.unshown if line.text not in self._shown]
            self._shown.extend(line.text for line in worker.unshown)
        recurs = self._record_exception(worker, end)
        error = error_class(end.exit_code, end.cause)(f"{name}: {end.error}")
        # Before `prepare`, a failure ends the run only if training has not begun.
        is_fatal = (mistake or recurs) if accepted else self._steps is None
        if end.is_quarantined and own:
            self._say(f"{name}: {end.error}")
        if end.is_quarantined or (mistake and not own):
            self._name_in_result(name, end.error)
        if not own:
            self._say(f"{name} has left the run: {end.error}")
        elif is_fatal:
            worker.final = True
            self.error = error
        else:
            if worker.worked and now - (worker.accepted_at or 0.0) >= HEALTHY_AFTER:
                self._failures[name] = 0
            if end.exit_code != TryAgain.exit_code:  # a timeout is no fault of the worker
                self._failures[name] += 1
            self.last_failure = error
            if mistake or self._failures[name] >= MAX_FAILURES:
                worker.final = True
                times = "" if mistake else f", {MAX_FAILURES} times in a row"
                self._say(f"{name} failed ({end.error}){times}: not restarting it")
                self._name_in_result(name, f"it failed ({end.error}){times}")

    def _record_exception(self, worker: ScriptWorker, end: ScriptEnd) -> bool:
        """Show a new traceback, and return True if restarts cannot get the run past this failure.

        That is the case if the script has failed in the same place and step before, and either no other
        worker is left, or both failures were in a main worker, which runs code that the others skip.
        """
        report = worker.report
        place = _place_of(end)
        if end.traceback and all(place != one[0] for one in self._exceptions):
            self._say(f"{report.name}: {end.traceback.rstrip()}")
        earlier = [main for *where, main in self._exceptions if where == [place, report.step]]
        self._exceptions.append((place, report.step, report.main))
        for rejection in list(self._rejections):
            if _place_of(rejection.end) == place:  # so that failure was not due to joining
                self._rejections.remove(rejection)
                if rejection.worker.final:  # the run may yet go on without it
                    self._kept_out[rejection.worker.report.name] = rejection.end.error
                earlier.append(False)
        return bool(earlier) and (self._is_last(worker) or (report.main and any(earlier)))

    def is_awaited(self, worker: ScriptWorker) -> bool:
        """Return True unless the others train on without a worker, which is starting or was evicted."""
        return (worker.report.step != SETUP and worker.is_in_run) or self._is_last(worker)

    def _is_last(self, worker: ScriptWorker) -> bool:
        """Return True if no other live worker has the script's state."""
        others = [one for one in self.live(worker.seen_at) if one is not worker]
        return all(one.report.step == SETUP for one in others)

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.append(text)
            self._say(text)

    def _say(self, text: str) -> None:
        self.messages.append(Line("stderr", text))

    def observe(self, run: RunDocument) -> None:
        """Record the run's step count, and which workers have trained since they were accepted."""
        self._count_missed_steps(run)
        self._steps = run["steps"]
        self._is_done = run["status"] == "done"
        # The step in which all workers fail may still be counted, so the next one is the proof.
        self._announce_rejections(self._steps - 1)
        for name, one in self.workers.items():
            one.is_in_run = one.joined_as is None or name in run["workers"]
        for name, status in run["workers"].items():
            worker = self.workers.get(name)
            if worker is None or status["incarnation"] in worker.predecessors:
                continue
            worker.joined_as = status["incarnation"]
            if worker.accepted_at is not None and status["examples"]:
                worker.worked |= run["steps"] > worker.accepted_step

    def _count_missed_steps(self, run: RunDocument) -> None:
        """Charge the new steps to the workers that were lost at the previous status, and still are."""
        # A restarted worker is in the run long before it has caught up.
        caught_up = {name for name, one in self.workers.items() if one.report.step != SETUP}
        self._lost -= (caught_up & run["workers"].keys()) | run["spares"].keys()
        if run["steps"] > self._most_steps:  # repeated steps count once
            self.missed_steps.update(dict.fromkeys(self._lost, run["steps"] - self._most_steps))
            self._most_steps = run["steps"]
        if len(self.missed_steps) < MAX_WORKERS:
            self._lost.update(run["evicted"])

    def review(self, name: str) -> Verdict | None:
        """Tell the supervisor how to treat a launched peer that has exited. Any thread may call this.

        Returns:
            "final" if the peer must not be restarted. Otherwise, "healthy" if the worker contributed to
            a step, and "crashed" if it did not. The result is None for a shard, and for a worker that
            exited before it called ``prepare`` while the run had not started.
        """
        worker = self.workers.get(name)
        if self._dismissal is not None or (worker is not None and worker.final):
            return "final"
        if self._is_done and worker is not None and worker.report.step == SETUP:
            return "final"  # a spare exits at once, perhaps without a last report
        if worker is not None and worker.restart_reason is not None:
            return "crashed"
        in_loop = worker is not None and worker.accepted_at is not None
        if name not in self._launched or (self._steps is None and not in_loop):
            return None
        if worker is None:
            return "crashed"
        worked = worker.worked
        worker.worked = False  # its replacement may die before it reports
        return "healthy" if worked else "crashed"

    def live(self, now: float, within: float = RECENT) -> list[ScriptWorker]:
        """Return the workers that have not ended, and have reported in the last ``within`` seconds."""
        return [one for one in self.workers.values() if not one.gone and now - one.seen_at < within]

    @property
    def ready(self) -> int:
        """The number of live workers, launched by the driver, that have called ``prepare``."""
        workers = self.workers.values()
        return sum(
            one.accepted_at is not None and not one.gone and one.report.name in self._launched
            for one in workers
        )

    def dismiss(self, end: ScriptEnd) -> None:
        """Make the driver answer all further reports of workers with an instruction to exit."""
        if self._dismissal is None:
            self._dismissal = end
        self._announce_rejections(math.inf)
        if self.error is None:
            self.turned_away |= self._kept_out


def _place_of(end: ScriptEnd) -> str:
    """Return what identifies a failure: the frames of its traceback, because its message may vary."""
    frames = [line for line in end.traceback.splitlines() if line.startswith('  File "')]
    return "\n".join(frames) or end.error
