"""Decides when a run changes the workers that it uses: a prediction proposes, a measurement decides.

A change that the estimates keep favoring becomes an *experiment*. The run makes the switch,
measures its steps again, and switches back unless they have gained enough. Both measurements are
remembered and correct later estimates, so that a failed experiment is not proposed again.

Times are in seconds of training.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import Literal, NamedTuple

from paramserver.scheduler.spares.choice import (
    LONE_GAIN,
    MIN_GAIN,
    SpareLimits,
    best_subset,
    needed_gain,
)
from paramserver.scheduler.spares.estimates import StepEstimates, TimedSubset
from paramserver.scheduler.spares.model import CLEAR_CHANGE, Names, StepModel, WorkerCost
from paramserver.scheduler.spares.timing import StepTimer

QUIET_SECONDS = 10.0
"""No experiment begins in the first or in the last this many seconds of training."""
MIN_PATIENCE = 3.0
"""The fewest seconds for which a proposed switch must stay worthwhile before it is made."""
MAX_PATIENCE = 10.0
"""The most seconds for which a proposed switch must stay worthwhile before it is made.

Below this limit, the wait is a tenth of the time since the last switch.
"""
MAX_POSSIBLE_PATIENCE = 30.0
"""The `MAX_PATIENCE` for a switch that only the optimistic estimate favors.

Below this limit, the wait is half of the time since the last switch. If steps have become slower for no
known reason, the links are then measured again before the run acts.
"""
MIN_SEARCH_SECONDS = 2.0
SEARCH_SECONDS_PER_WORKER = 0.05
"""The seconds between two searches per worker, because a search among more workers takes longer."""
MIN_POSSIBLE_GAIN = 1.15
"""The least speedup for which workers are set aside on the optimistic estimate alone."""
EXPERIMENT_TOLERANCE = 1.04
"""An experiment may miss its needed gain by this factor, because switching back has a cost too."""
EXPERIMENT_FRACTION = 0.02
"""The fraction of the time that may be lost to experiments."""
CREDIT_SECONDS = 1200.0
"""The budget for experiments starts at its limit, `EXPERIMENT_FRACTION` of this many seconds."""
BACKOFF_SECONDS = 10.0
"""The initial seconds between a failed experiment and the next experiment."""
RETRY_SECONDS = 300.0
"""The initial seconds before the spares are tried again, in case they have become faster."""
MAX_BACKOFF = 3600.0
"""The seconds up to which the waits of `BACKOFF_SECONDS` and `RETRY_SECONDS` double."""
MAX_TIMED = 8

Motive = Literal["likely", "possible", "recovered", "retry", "undo"]
"""Why a switch is made: the pessimistic estimate favors it, or only the optimistic one; spares have
become faster, or may have; or an experiment has failed.
"""


@dataclass(frozen=True)
class Situation:
    """What the policy is told about a run.

    Attributes:
        model: The model of its steps.
        in_use: The workers in use. The model's other workers are spares.
        limits: What it must keep in use.
        remaining: The number of steps that it has yet to take.
        imbalance: The seconds of a step that better shares would save, without any switch.
    """

    model: StepModel
    in_use: Names
    limits: SpareLimits
    remaining: float = math.inf
    imbalance: float = 0.0


class Switch(NamedTuple):
    """A decision to use the workers ``names``, with a step's seconds now and as expected afterwards."""

    names: list[str]
    motive: Motive
    before: float
    after: float


class SwitchExperiment(NamedTuple):
    """A switch whose effect is still being measured.

    The run used the workers ``previous`` until the time ``began``, when it had taken ``steps`` steps.
    """

    switch: Switch
    previous: list[str]
    began: float
    steps: int


@dataclass
class SparePolicy:
    """The state of the policy.

    Attributes:
        timer: Measures the steps of the workers in use.
        timed: Earlier measurements, the newest first.
        costs: The `StepModel.costs_of` each spare when it was set aside.
        proposal: The switch that the estimates favor. There has been one ever since `proposed_at`.
        decided: The switch that the run has yet to make.
        experiment: The experiment that is under way.
        undone: The switch back after a failed experiment, until its own steps have been measured.
        started_at: The time of the first review.
        switched_at: The time of the last switch.
        switch_cost: The seconds that the last experiment's switch has cost; a guess before the first.
        search_at: The time of the next search for a better subset.
        paid_at: The time at which `EXPERIMENT_FRACTION` has made up for the experiments so far.
        backoff: The wait after the next failed experiment. The last such wait ends at `backoff_until`.
        retry_after: The wait after which the spares are tried again. It began at `retried_at`.
        retries: The number of those waits that have ended.
    """

    timer: StepTimer = field(default_factory=StepTimer)
    timed: list[TimedSubset] = field(default_factory=list)
    costs: dict[str, list[float]] = field(default_factory=dict)
    proposal: Switch | None = None
    proposed_at: float = 0.0
    decided: Switch | None = None
    experiment: SwitchExperiment | None = None
    undone: Switch | None = None
    started_at: float | None = None
    switched_at: float = 0.0
    switch_cost: float = 2.0
    search_at: float = 0.0
    paid_at: float = -CREDIT_SECONDS
    backoff: float = BACKOFF_SECONDS
    backoff_until: float = 0.0
    retry_after: float = RETRY_SECONDS
    retried_at: float = 0.0
    retries: int = 0

    @property
    def retry_at(self) -> float:
        """The time at which the spares may next be tried, in case they have become faster."""
        return max(self.retried_at + self.retry_after, self.paid_at)

    def interrupt(self, steps: int) -> None:
        """Restart the timing of steps and drop any proposed switch, because conditions have changed."""
        self.timer.restart(steps)
        self.proposal = None
        self.decided = None
        self.search_at = 0.0

    def forget(self, steps: int) -> None:
        """Drop all measurements of steps, because a step now has another number of examples."""
        self.interrupt(steps)
        self.timed = []
        self.experiment = None

    def record_loss(self) -> None:
        """Reset the backoff and the budget for experiments, so that a spare replaces a lost worker."""
        self.paid_at = -CREDIT_SECONDS
        self.backoff_until = 0.0

    def review(self, situation: Situation, now: float) -> Switch | None:
        """Return the switch that the run should make. Call this after each new sample of `timer`.

        A caller that makes the switch must call `begin`. It may first prepare for that, as by a
        checkpoint. The switch then keeps its figures, which those slower steps would distort.
        """
        if self.started_at is None:
            self.started_at = self.timer.samples[0][0]
            self.switched_at = now
            self.retried_at = now
        seconds = self.timer.seconds
        if self.undone is not None and seconds is not None:
            # If switching back has not helped, something else slowed the experiment, so it may recur.
            if self.undone.after < (self.undone.before + self.undone.after) / 2 < seconds:
                self.timed = self.timed[1:]
            self.undone = None
        if self.experiment is not None and seconds is not None:
            self.decided = self._judge(self.experiment, situation, seconds, now)
        if self.decided is not None and not self._still_holds(self.decided, situation):
            self.decided = None
        # While harmful workers are still leaving, a further one need not wait for the verdict.
        is_free = self.experiment is None or (
            seconds is None and situation.in_use < {*self.experiment.previous}
        )
        if is_free and self.decided is None:
            self.decided = self._decide(situation, now)
        return self.decided

    def begin(self, switch: Switch, situation: Situation, now: float) -> None:
        """Record that the run makes a switch that `review` has just returned."""
        model = situation.model
        previous = sorted(situation.in_use)
        others = [one for one in self.timed if one.names != previous]
        self.timed = [TimedSubset.of(model, situation.in_use, switch.before), *others][:MAX_TIMED]
        spares = sorted(model.workers.keys() - switch.names)
        if not self.costs:
            self.retried_at = now
        self.costs = {name: self.costs.get(name) or model.costs_of(name) for name in spares}
        if switch.motive == "undo":
            self.undone = switch
        else:
            self.undone = None
            self.experiment = SwitchExperiment(switch, previous, now, self.timer.steps)
        self.switched_at = now
        self.interrupt(self.timer.steps)

    def advice(self, situation: Situation) -> Switch | None:
        """Return a switch that would gain much, but leaves fewer workers than the run must keep."""
        model = situation.model
        in_use = situation.in_use
        if self.timer.seconds is None or situation.limits.workers == 1:
            return None
        estimates = self._estimates(situation)
        limits = replace(situation.limits, workers=1, hosts=1)

        def seconds(names: Names) -> float:
            # No experiment checks advice, so it is optimistic only where all messages cease.
            return estimates.shortest(names) if len(names) == 1 else estimates.longest(names)

        names = best_subset(model, in_use, in_use, limits, seconds)
        if situation.limits.allow(model, names) or seconds(in_use) < LONE_GAIN * seconds(names):
            return None
        return Switch(sorted(names), "likely", self.timer.seconds, seconds(names))

    def _decide(self, situation: Situation, now: float) -> Switch | None:
        """Return the switch to make now, or None.

        That is either a periodic retry of the spares, or a switch that has looked worthwhile for long
        enough.
        """
        assert self.started_at is not None
        if now >= self.retry_at and self.proposal is None and self.timer.seconds is not None:
            return self._retry(situation, now)
        self._update_proposal(situation, now)
        if self.proposal is None:
            return None
        patience = min(max((now - self.switched_at) / 10, MIN_PATIENCE), MAX_PATIENCE)
        if self.proposal.motive == "possible":
            patience = min(max((now - self.switched_at) / 2, MIN_PATIENCE), MAX_POSSIBLE_PATIENCE)
        if now < max(self.proposed_at + patience, self.started_at + QUIET_SECONDS):
            return None
        # A link's measurement may have arrived since the last search.
        return self._search(situation, self._estimates(situation), now)

    def _still_holds(self, switch: Switch, situation: Situation) -> bool:
        names = frozenset(switch.names)
        if switch.motive == "undo":
            return situation.limits.allow(situation.model, names)
        return self._weigh(names, switch.motive, situation, self._estimates(situation)) is not None

    def _estimates(self, situation: Situation) -> StepEstimates:
        """Return the estimates that follow from the current measurement and the earlier ones."""
        return StepEstimates(situation.model, self.measurements(situation))

    def measurements(self, situation: Situation) -> list[TimedSubset]:
        """Return the measured step time of the workers in use, then the valid ones of other subsets.

        A slow host can itself keep the steps from being measured, by moves and evictions. So a
        disturbed step counts too, but only for as much of its time as the model explains.
        """
        model = situation.model
        names = situation.in_use
        timed = [one for one in self.timed if one.holds(model) and set(one.names) != names]
        seconds = self.timer.seconds
        if seconds is None:
            seconds = min(self.timer.latest, model.predict(names).seconds)
        elif self.timer.latest * CLEAR_CHANGE < seconds:  # a disturbance has ended
            seconds = self.timer.latest
        balanced = max(seconds - situation.imbalance, min(seconds, model.predict(names).seconds))
        return [TimedSubset.of(model, names, balanced), *timed]

    def _update_proposal(self, situation: Situation, now: float) -> None:
        """Drop the proposed switch if it is no longer worthwhile, and search for a new one when due."""
        estimates = self._estimates(situation)
        if self.proposal is not None:
            names = frozenset(self.proposal.names)
            self.proposal = self._weigh(names, self.proposal.motive, situation, estimates)
        if now < self.search_at:
            return
        pause = SEARCH_SECONDS_PER_WORKER * len(situation.model.workers)
        self.search_at = now + max(pause, MIN_SEARCH_SECONDS)
        if self.proposal is None:
            self.proposed_at = now
        self.proposal = self._search(situation, estimates, now) or self.proposal

    def _search(self, situation: Situation, estimates: StepEstimates, now: float) -> Switch | None:
        """Return a switch that should make the run faster, or None.

        A switch that even the pessimistic estimate favors comes first, then the return of recovered
        spares, and then a switch that only the optimistic estimate favors. Unless it removes a clearly
        harmful worker, a switch must fit in the time budget for experiments.
        """
        model = situation.model
        in_use = situation.in_use
        limits = situation.limits
        if limits.workers >= len(model.workers):
            return None
        may_try = now >= max(self.paid_at, self.backoff_until)
        pool = frozenset(model.workers) if may_try else in_use
        names = best_subset(model, pool, in_use, limits, estimates.longest)
        switch = self._weigh(names, "likely", situation, estimates)
        # Getting rid of a worker that clearly harms must not wait for the allowance.
        if switch is not None and (may_try or switch.before >= LONE_GAIN * switch.after):
            return switch
        recovered = self._recovered(situation)
        if recovered and now >= self.paid_at:
            kept = replace(limits, required=in_use)
            names = best_subset(model, in_use | recovered, in_use, kept, estimates.shortest)
            switch = self._weigh(names, "recovered", situation, estimates)
            if switch is not None:
                return switch
        if not may_try:
            return None
        names = best_subset(model, pool, in_use, limits, estimates.best_case)
        return self._weigh(names, "possible", situation, estimates)

    def _recovered(self, situation: Situation) -> Names:
        """Return the spares whose link or processor is clearly faster than when they were set aside."""
        model = situation.model
        noticeable = (MIN_GAIN - 1) * self.timer.latest
        return frozenset(
            name
            for name in (self.costs.keys() & model.workers.keys()) - situation.in_use
            for old, new in zip(self.costs[name], model.costs_of(name), strict=True)
            if old > CLEAR_CHANGE * new + noticeable
        )

    def _weigh(
        self, names: Names, motive: Motive, situation: Situation, estimates: StepEstimates
    ) -> Switch | None:
        """Return a switch to the workers ``names``, or None if it is forbidden or gains too little."""
        model = situation.model
        in_use = situation.in_use
        if names == in_use or not situation.limits.allow(model, names):
            return None
        before = estimates.longest(in_use)
        after = estimates.longest(names) if motive == "likely" else estimates.best_case(names)
        needed = _needed_gain(model, in_use, names, motive)
        if motive == "possible" and not in_use <= names:
            needed = max(needed, MIN_POSSIBLE_GAIN)
        if self.timer.seconds is None:
            needed = CLEAR_CHANGE if names < in_use else math.inf
        if before < needed * after or situation.remaining * before < QUIET_SECONDS:
            return None
        # An experiment may need two switches. A return from one host is for safety, and need not pay.
        if needed >= 1 and situation.remaining * (before - after) < 2 * self.switch_cost:
            return None
        return Switch(sorted(names), motive, self.timer.seconds or before, after)

    def _retry(self, situation: Situation, now: float) -> Switch | None:
        """Return a switch that tries spares again, or None, and schedule the next retry.

        The estimate assumes that the spares have become as fast as a typical worker in use.
        """
        self.retried_at = now
        self.retries += 1
        model = situation.model
        in_use = situation.in_use
        spares = model.workers.keys() - in_use
        if not spares:
            self.retry_after = RETRY_SECONDS
            return None
        self.retry_after = min(2 * self.retry_after, MAX_BACKOFF)
        typical = median_low(model.workers[name].speed for name in in_use)
        hoped = {name: WorkerCost(model.workers[name].host, typical) for name in spares}
        model = replace(model, workers={**model.workers, **hoped})
        estimates = StepEstimates(model, [TimedSubset.of(model, in_use, self.timer.latest)])
        kept = replace(situation.limits, required=in_use)
        names = best_subset(model, in_use | spares, in_use, kept, estimates.longest)
        return self._weigh(names, "retry", situation, estimates)

    def _judge(
        self, experiment: SwitchExperiment, situation: Situation, seconds: float, now: float
    ) -> Switch | None:
        """End the experiment once its outcome is clear; return the switch back if it has failed."""
        model = situation.model
        previous = frozenset(experiment.previous)
        is_comparable = situation.in_use == frozenset(experiment.switch.names)
        if not is_comparable or not situation.limits.allow(model, previous):
            self.experiment = None  # a worker has come or gone meanwhile
            return None
        before = experiment.switch.before
        needed = _needed_gain(model, previous, situation.in_use, experiment.switch.motive)
        if experiment.switch.motive == "recovered":  # noise hides what one host of many adds
            needed = min(needed, 1 / MIN_POSSIBLE_GAIN)
        elif 1 <= needed < LONE_GAIN:
            needed /= EXPERIMENT_TOLERANCE
        if not self.timer.is_conclusive(before / needed):
            return None
        self.experiment = None
        steps = self.timer.steps - experiment.steps
        self.switch_cost = max(now - experiment.began - steps * max(before, seconds), 0.0)
        has_failed = before < needed * seconds
        lost = self.switch_cost
        if has_failed:
            lost += self.switch_cost + steps * max(seconds - before, 0.0)
        # The wait for a harmful worker to leave is not the price of an experiment.
        if has_failed or not situation.in_use < previous:
            self.paid_at = max(self.paid_at, now - CREDIT_SECONDS) + lost / EXPERIMENT_FRACTION
        if not has_failed:
            self.backoff = max(self.backoff / 2, BACKOFF_SECONDS)
            return None
        self.backoff_until = now + self.backoff
        self.backoff = min(2 * self.backoff, MAX_BACKOFF)
        return Switch(experiment.previous, "undo", seconds, before)


def _needed_gain(model: StepModel, old: Names, new: Names, motive: Motive) -> float:
    """Return the speedup that justifies a switch from the workers ``old`` to the workers ``new``.

    Spares that may have recovered need no speedup to return. They only must not slow the run down.
    """
    needed = needed_gain(model, old, new)
    return min(needed, 1.0) if motive in ("recovered", "retry") else needed
