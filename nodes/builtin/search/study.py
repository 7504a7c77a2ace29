"""Chooses points and prunes trials, by Optuna's ask-and-tell interface (Akiba et al. 2019).

The Optuna study lives in memory, and is rebuilt from the journal when a search is resumed.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import warnings
from collections.abc import Iterable, Iterator
from typing import Any

from nodes.builtin.search.records import Settings, Trial
from nodes.builtin.search.space import Dimension, Point, Range, count_points, grid_point
from paramserver.base import import_optional

RANDOM_TRIALS = 10
"""TPE samples at random until this many trials have ended, or a third of all trials if fewer."""
MIN_DONE_TRIALS = 3
"""Nothing is pruned before this many trials are done."""
WARMUP_FRACTION = 0.2
"""The first share of a trial's epochs, in which it is not pruned.

A low learning rate looks bad early on, even if it wins in the end.
"""
MAX_DRAWS = 10
"""The number of times that the sampler may repeat an earlier trial before random sampling is used."""


class Study:
    """Chooses each trial's values, and decides which trials to stop early. Not thread-safe.

    Args:
        settings: The search's settings.
        trials: The trials that the search has recorded so far.
        maximize: True if higher scores are better.
        curves_rise: True if higher values in the trials' curves are better; by default ``maximize``.
        seed: Seeds the sampler.

    Raises:
        NotReady: Optuna is not installed.
    """

    def __init__(
        self,
        settings: Settings,
        trials: Iterable[Trial],
        *,
        maximize: bool,
        seed: int,
        curves_rise: bool | None = None,
    ) -> None:
        self._optuna = optuna = import_optional("optuna", "a search", "search")
        self._settings = settings
        self._seed = seed
        self._distributions = {key: self._distribution(one) for key, one in settings.space.items()}
        self._open: dict[int, tuple[Any, set[int]]] = {}
        self._tried: set[str] = set()
        self._count = 0
        # Optuna has one direction for both.
        self._sign = 1 if curves_rise in (None, maximize) else -1
        with self._quiet():
            self._study = optuna.create_study(
                direction="maximize" if maximize else "minimize",
                sampler=optuna.samplers.RandomSampler(),
                pruner=optuna.pruners.MedianPruner(MIN_DONE_TRIALS, n_min_trials=MIN_DONE_TRIALS),
            )
            for trial in trials:
                self._register(trial, self._ask_for(trial.params))
                if trial.status != "unfinished":
                    self.tell(trial)

    def ask(self) -> Trial:
        """Return the next trial, with hyperparameter values that no other trial has."""
        number = self._count + 1
        space = self._settings.space
        with self._quiet():
            if self._settings.sampler == "grid":
                point = grid_point(space, number - 1)
                asked = self._ask_for(point)
            else:
                point, asked = self._sample(number)
        trial = Trial(number, point)
        self._register(trial, asked)
        return trial

    def should_prune(self, number: int, epoch: int, epochs: int, score: float) -> bool:
        """Record a trial's score after ``epoch`` of ``epochs``, and return True to stop the trial.

        A trial is stopped early if its best score is worse than the median score that the completed
        trials had at the same epoch.
        """
        self._report(number, epoch, score)
        eligible = self._settings.prune and max(WARMUP_FRACTION * epochs, 1) <= epoch < epochs
        return eligible and bool(self._open[number][0].should_prune())

    def tell(self, trial: Trial) -> None:
        """Record the outcome of a trial that has ended."""
        for epoch, score in trial.curve.items():
            self._report(trial.number, epoch, score)
        asked, _ = self._open.pop(trial.number)
        with self._quiet():
            if trial.status == "done":
                self._study.tell(asked, trial.score)
            else:  # TPE ignores failed trials, and would keep sampling where training diverges
                self._study.tell(asked, state=self._optuna.trial.TrialState.PRUNED)

    def _sample(self, number: int) -> tuple[Point, Any]:
        optuna = self._optuna
        settings = self._settings
        space = self._settings.space
        # A seed per trial, so that a resumed search does not draw the same points again.
        seed = (self._seed * 1_000_003 + number) % 2**32
        self._study.sampler = optuna.samplers.RandomSampler(seed=seed)
        if settings.sampler == "tpe":
            startup = min(RANDOM_TRIALS, max(settings.trials // 3, 2))
            self._study.sampler = optuna.samplers.TPESampler(
                seed=seed, n_startup_trials=startup, constant_liar=True
            )
        for draw in range(2 * MAX_DRAWS):
            if draw == MAX_DRAWS:
                self._study.sampler = optuna.samplers.RandomSampler(seed=seed)
            asked = self._study.ask(self._distributions)
            drawn = asked.params
            point = {
                key: one.round(drawn[key]) if isinstance(one, Range) else one[drawn[key]]
                for key, one in space.items()
            }
            if _identity(point) not in self._tried:
                return point, asked
            self._study.tell(asked, state=optuna.trial.TrialState.FAIL)
        if count_points(space) < float("inf"):  # otherwise a range is too narrow to differ
            points = (grid_point(space, index) for index in itertools.count())
            point = next(one for one in points if _identity(one) not in self._tried)
        return point, self._ask_for(point)

    def _ask_for(self, point: Point) -> Any:
        """Create an Optuna trial with the hyperparameter values in ``point``.

        Optuna represents a value from a list of choices by its index in that list.
        """
        self._study.enqueue_trial(
            {
                key: point[key] if isinstance(one, Range) else one.index(point[key])
                for key, one in self._settings.space.items()
            }
        )
        return self._study.ask(self._distributions)

    def _register(self, trial: Trial, asked: Any) -> None:
        self._open[trial.number] = asked, set()
        self._tried.add(_identity(trial.params))
        self._count = trial.number

    def _report(self, number: int, epoch: int, score: float) -> None:
        asked, reported = self._open[number]
        if epoch not in reported:  # a restarted run repeats epochs
            reported.add(epoch)
            asked.report(self._sign * score, epoch)

    def _distribution(self, dimension: Dimension) -> Any:
        kinds = self._optuna.distributions
        if not isinstance(dimension, Range):
            return kinds.CategoricalDistribution(range(len(dimension)))
        kind = kinds.IntDistribution if dimension.is_integer else kinds.FloatDistribution
        return kind(dimension.low, dimension.high, log=dimension.log)

    @contextlib.contextmanager
    def _quiet(self) -> Iterator[None]:
        """Silence Optuna's log, and its warning that ``constant_liar`` is experimental."""
        log = self._optuna.logging
        before = log.get_verbosity()
        log.set_verbosity(log.ERROR)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", self._optuna.exceptions.ExperimentalWarning)
                yield
        finally:
            log.set_verbosity(before)


def _identity(point: Point) -> str:
    return json.dumps(point, sort_keys=True)
