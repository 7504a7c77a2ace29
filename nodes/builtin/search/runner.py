"""Runs the trials of a search, several at a time.

A single thread chooses the trials, records their outcomes and writes the journal. The trials' own
threads only send it messages.
"""

from __future__ import annotations

import contextlib
import queue
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from nodes.builtin.search.attempt import Attempt, delete_weights, place, trial_directory
from nodes.builtin.search.display import Display
from nodes.builtin.search.journal import SearchJournal
from nodes.builtin.search.records import Settings, Trial, ranked
from nodes.builtin.search.study import Study
from nodes.builtin.search.variants import TrialRecipes
from nodes.errors import InvalidPoint
from nodes.run import handle_signals
from paramserver.base import draw_status, echo
from paramserver.cli import Interrupted
from paramserver.errors import NotReady, ParamserverError, UserError

MAX_ATTEMPTS = 3
"""Attempts of one trial that may be lost with their peers before the search gives up."""
REFRESH_INTERVAL = 0.2
"""Seconds between updates of the display."""


@dataclass(eq=False, repr=False)
class SearchRunner:
    """Runs a search until every trial has an outcome, or until the search is stopped or fails.

    Attributes:
        settings: The search's settings.
        variants: Builds the trials' recipes.
        journal: Records the trials. Its unfinished trials run first.
        display: Shows the progress.
        parallel: The number of trials at a time.
        on_start: Called whenever a trial has started.
        signals: The termination signals that arrived during `run`.
    """

    settings: Settings
    variants: TrialRecipes
    journal: SearchJournal
    display: Display
    parallel: int
    on_start: Callable[[], None]

    def __post_init__(self) -> None:
        trials = self.journal.trials.values()
        seed = self.variants.recipe.seed
        maximize = self.variants.maximize
        rise = self.variants.curves_rise
        self._study = Study(self.settings, trials, maximize=maximize, seed=seed, curves_rise=rise)
        self._directory = self.journal.path.parent
        self._waiting = [one for one in trials if one.status == "unfinished"]
        self._slots = min(self.parallel, self.settings.trials - len(trials) + len(self._waiting))
        self._active: dict[int, Attempt] = {}
        self._lost: Counter[int] = Counter()
        # Reentrant, as a signal handler needs. It holds a few messages per epoch of a running trial.
        self._inbox: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._stopping = self._may_abort = False
        self._error: BaseException | None = None
        self.signals: list[signal.Signals] = []

    def run(self) -> None:
        """Run trials until none is left. A signal stops the trials gracefully.

        A second signal stops them immediately.

        Raises:
            ParamserverError: An error that is not particular to one trial ended the search. The
                other trials were stopped gracefully.
        """
        self._delete_losers(*self.journal.trials.values())
        with handle_signals(self._on_signal) as self.signals:
            while self._active or self._has_work:
                try:
                    self._step()
                except BaseException as error:
                    self._error = self._error or error
                    if not self._stopping or not isinstance(error, Exception | Interrupted):
                        self._stop("the search ended")
            draw_status("")
        if self._error is not None and not self.signals:
            raise self._error

    @property
    def _has_work(self) -> bool:
        remaining = self._waiting or len(self.journal.trials) < self.settings.trials
        return bool(remaining) and not self._stopping

    def _step(self) -> None:
        """Run one iteration of the search's main loop.

        It starts a trial if one can start and no message from a trial's thread is waiting. Otherwise
        it waits briefly for such a message, and handles it.
        """
        self.display.refresh(self.journal.trials.values(), self._active.values())
        free = set(range(self._slots)) - self._active.keys()
        # Trials that each got some of their peers on a full cluster would wait for each other.
        queued = any(attempt.may_hold_partial_resources for attempt in self._active.values())
        if self._inbox.empty() and self._has_work and free and not queued:
            self._start(min(free))
            return
        try:
            handle = self._inbox.get(timeout=REFRESH_INTERVAL)
        except queue.Empty:
            return
        handle()

    def _start(self, slot: int) -> None:
        if not self._waiting:
            self._waiting.append(self._study.ask())
            self.journal.append(self._waiting[0])
        trial = self._waiting.pop(0)
        try:
            with self._abortable():
                recipe, dataset = self.variants.build(trial.params)
        except InvalidPoint as error:
            self._record(replace(trial, status="failed", error=str(error)))
            return
        recipe, cores = place(recipe, slot, self._slots)
        send = self._inbox.put
        attempt = Attempt(
            trial,
            recipe,
            trial_directory(self._directory, trial.number),
            self.settings.metric,
            on_score=lambda one, epoch, score: send(lambda: self._judge(one, epoch, score)),
            on_message=lambda one, text: send(lambda: self.display.relay(one.trial, text)),
            on_end=lambda one: send(lambda: self._finish(slot, one)),
        )
        with self.display.starting(trial):
            attempt.start(dataset, slot, cores, self._abortable())
            self._active[slot] = attempt
        if self._stopping:  # a signal arrived just before
            attempt.stop("the search ended")
        self.on_start()

    def _judge(self, attempt: Attempt, epoch: int, score: float) -> None:
        if attempt.pruned_at is None and attempt.run is not None and not self._stopping:
            epochs = attempt.run["total_epochs"]
            if self._study.should_prune(attempt.trial.number, epoch, epochs, score):
                attempt.prune(epoch, score)

    def _finish(self, slot: int, attempt: Attempt) -> None:
        del self._active[slot]
        number = attempt.trial.number
        try:
            trial = attempt.outcome()
        except ParamserverError as error:
            if self._stopping:
                return
            self._lost[number] += 1
            if isinstance(error, UserError | NotReady) or self._lost[number] >= MAX_ATTEMPTS:
                raise type(error)(f"trial {number}: {error.problem}") from error
            echo(f"trial {number}: {error.problem}; trying again")
            self._waiting.append(attempt.trial)
        else:
            self._record(trial)

    def _record(self, trial: Trial) -> None:
        former = self._best()
        self.journal.append(trial)
        self._study.tell(trial)
        self._delete_losers(trial, *filter(None, [former]))
        self.display.ended(trial, is_best=trial == self._best())

    def _best(self) -> Trial | None:
        done = (trial for trial in self.journal.trials.values() if trial.status == "done")
        return next(iter(ranked(done, maximize=self.variants.maximize)), None)

    def _delete_losers(self, *trials: Trial) -> None:
        best = self._best()
        for trial in trials:
            if trial.status != "unfinished" and trial != best:
                delete_weights(trial_directory(self._directory, trial.number))

    def _stop(self, reason: str) -> None:
        self._stopping = True
        for attempt in list(self._active.values()):
            attempt.stop(reason)

    def _on_signal(self, name: str) -> None:
        if not self._stopping:
            self._inbox.put(
                lambda: echo("stopping gracefully; interrupt again to stop immediately")
            )
        self._stop(name)
        if self._may_abort:
            self._may_abort = False
            raise Interrupted(signal.Signals[name])

    @contextlib.contextmanager
    def _abortable(self) -> Iterator[None]:
        """Let a signal raise `Interrupted` inside the context, which may block for long."""
        self._may_abort = True
        try:
            yield
        finally:
            self._may_abort = False
