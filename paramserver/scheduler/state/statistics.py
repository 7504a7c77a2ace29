"""The statistics of a run: steps, examples, metrics, staleness, and where the time went."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from paramserver.base import Count
from paramserver.config import PretrainedLayer, RateValue, TableRunSpec
from paramserver.scheduler.messages import TimeBreakdown
from paramserver.scheduler.run_document import TimeBreakdownDocument, TimeDocument
from paramserver.scheduler.state.journal import Journal
from paramserver.scheduler.state.records import BoundedValidation, Curve, MetricSums
from paramserver.scheduler.state.serialization import Spec

RECENT_EXAMPLES = 4096
"""Number of examples after which `Statistics.recent` is reset."""
MAX_DEPARTED = 32
"""When a new worker reports its time, at most this many workers that have left stay listed."""


@dataclass(slots=True)
class Seconds:
    """The total seconds that workers have spent computing, on the network and waiting."""

    compute: float = 0.0
    network: float = 0.0
    waiting: float = 0.0

    def add(self, seconds: TimeBreakdown) -> None:
        """Add the compute, network and waiting time in `seconds` to the totals."""
        self.compute += seconds.compute
        self.network += seconds.network
        self.waiting += seconds.waiting

    def dump(self) -> TimeDocument:
        """Return the compute, network and waiting time as a JSON-compatible dict."""
        return {"compute": self.compute, "network": self.network, "waiting": self.waiting}


@dataclass(slots=True)
class TimeUsage:
    """The time that workers have reported, in total and for each worker name.

    All incarnations of a worker share one entry.
    """

    total: Seconds = field(default_factory=Seconds)
    workers: dict[str, Seconds] = field(default_factory=dict)

    def add(self, name: str, seconds: TimeBreakdown, active: Container[str]) -> None:
        """Add the time in a report of worker `name`; `active` has the names of active workers."""
        if not any(seconds):
            return
        if name not in self.workers:
            departed = [other for other in self.workers if other not in active]
            for other in departed[:-MAX_DEPARTED]:
                del self.workers[other]
            self.workers[name] = Seconds()
        self.workers[name].add(seconds)
        self.total.add(seconds)

    def dump(self) -> TimeBreakdownDocument:
        """Return the totals as JSON-compatible values."""
        workers = {name: seconds.dump() for name, seconds in self.workers.items()}
        return {"total": self.total.dump(), "workers": workers}


@dataclass(kw_only=True)
class Totals:
    """The statistics that accumulate over all attempts of a run and are stored in checkpoints.

    Attributes:
        steps: Weight updates: steps in BSP, and pushes of the whole model in SSP and ASP.
        examples: Examples trained on, each counted once per epoch.
        epochs_done: Completed epochs.
        last_epoch: Metrics of the last completed epoch.
        training: Training curve of the current pretraining stage or of the whole model.
        validation: Validation curve.
        longest_pause: Longest interval between two updates, in seconds.
    """

    steps: Count = 0
    examples: Count = 0
    epochs_done: Count = 0
    last_epoch: MetricSums = field(default_factory=MetricSums)
    training: Curve = field(default_factory=Curve)
    validation: Curve = field(default_factory=Curve)
    longest_pause: Annotated[float, Field(ge=0)] = 0.0


@dataclass(kw_only=True)
class Statistics(Totals, ABC):
    """A run's `Totals`, plus the statistics that restart with each attempt.

    Attributes:
        last_step_at: Time of the last update.
        recent: Metrics of the last few thousand examples.
        time_usage: How the workers spent their time. A resumed run may have other settings.
        started: Start time of training, shifted so that `seconds` counts training time only.
        ended: End time of training.
    """

    last_step_at: float
    recent: MetricSums = field(default_factory=MetricSums)
    time_usage: TimeUsage = field(default_factory=TimeUsage)
    started: float | None = None
    ended: float | None = None

    def start(self, now: float, *, elapsed: float = 0.0) -> None:
        """Start the training clock at `elapsed`, the seconds trained in earlier attempts."""
        self.started = now - elapsed
        self.last_step_at = now

    def exclude_time(self, since: float, now: float) -> None:
        """Exclude the interval from `since` to `now` from the training time."""
        if self.started is not None:
            self.started += now - since
        self.last_step_at = now

    def count_stall(self, seconds: float) -> None:
        """Account for a pause of the scheduler's own process that lasted `seconds`.

        The pause counts toward the longest time between two steps, but not as training time.
        """
        self.last_step_at -= seconds

    def seconds(self, now: float) -> float:
        """Return the seconds spent in training so far."""
        if self.started is None:
            return 0.0
        return (self.ended if self.ended is not None else now) - self.started

    @property
    def loss(self) -> float | None:
        """Mean training loss of the last epoch, or of recent examples during the first epoch."""
        return (self.last_epoch if self.last_epoch.examples else self.recent).mean_loss

    @property
    @abstractmethod
    def learning_rate(self) -> float:
        """The current learning rate."""

    @property
    @abstractmethod
    def total_examples(self) -> int:
        """The number of examples after which training ends."""

    @property
    @abstractmethod
    def total_epochs(self) -> int:
        """The number of the epoch in which training ends."""

    @property
    @abstractmethod
    def examples_per_epoch(self) -> int:
        """The size of the training set."""

    def count_steps(self, result: MetricSums, examples: int, now: float, count: int = 1) -> None:
        """Record `count` weight updates, with their total metrics and number of examples.

        The training curve must have `Curve.room` for that many.
        """
        self.steps += count - 1  # the curve gets the learning rate of the last of them
        self.count_examples(result, examples, now, count)
        self.steps += 1

    def count_examples(self, result: MetricSums, examples: int, now: float, count: int = 1) -> None:
        """Record the examples and the total metrics of `count` results, without counting any step."""
        self.examples += examples
        self.training.add(result, self.examples, self.learning_rate, count)
        if self.recent.examples >= RECENT_EXAMPLES or not self.recent.has_room_for(result):
            self.recent = MetricSums()
        self.recent.add(result)
        if now - self.last_step_at > self.longest_pause:
            self.longest_pause = now - self.last_step_at
        self.last_step_at = now

    def count_validation(self, result: MetricSums) -> None:
        """Add a validation result to the validation curve."""
        self.validation.add(result, self.examples, self.learning_rate)

    def report_epoch(
        self, epoch: MetricSums, journal: Journal, now: float, layer: PretrainedLayer | None = None
    ) -> None:
        """Add the epoch that has just ended to the journal, with the `layer` that it has pretrained."""
        self.last_epoch = epoch
        journal.warn_of_omissions(epoch, now)
        journal.record_epoch(
            {
                **journal.stamp(now),
                "kind": "epoch",
                "epoch": self.epochs_done,
                "total_epochs": self.total_epochs,
                "step": self.steps,
                "examples": self.examples,
                "metrics": epoch.means(),
                "learning_rate": self.learning_rate,
                "seconds": self.seconds(now),
                "pretraining": layer.name if layer is not None else None,
            }
        )


@dataclass(kw_only=True)
class PushTotals:
    """The statistics of a table run's pushes. Like `Totals`, they are stored in checkpoints.

    Attributes:
        repeated_examples: Examples whose gradient may have been applied twice (SSP, ASP).
        max_lead: The most pushes by which an SSP worker has been ahead of the slowest one.
        versions: The total staleness of all pushes, measured in updates, and the number of slices that
            the sum covers.
        pushes: Numbers of applied, duplicate and rejected pushes.
        schedule_offset: Keeps the schedule of deltas in its place when the batch size changes; see
            `DeltaPlan`.
    """

    repeated_examples: Count = 0
    max_lead: Count = 0
    versions: tuple[Count, Count] = (0, 0)
    pushes: Annotated[list[Count], Field(min_length=3, max_length=3)] = field(
        default_factory=[0, 0, 0].copy
    )
    schedule_offset: int = 0


@dataclass(kw_only=True)
class TableStatistics(Statistics, PushTotals):
    """The statistics of a table run, whose spec gives its length and its learning rate.

    Attributes:
        spec: The run's spec.
        test: Metrics on the test set.
        fixed_rate: The operator's learning rate, once it applies to the next update.
    """

    spec: Spec[TableRunSpec] = field(repr=False)
    test: MetricSums = field(default_factory=MetricSums)
    fixed_rate: float | None = None

    @property
    def learning_rate(self) -> float:
        """The learning rate of the next update, without any worker's factor."""
        update = self.steps
        if self.spec.has_async_deltas:
            update = max(self.minibatches(self.spec.batch_size) + self.schedule_offset, 0)
        return self.spec.optimizer.rate_at(update, self.fixed_rate)

    def minibatches(self, batch_size: int) -> int:
        """Return how many minibatches of ``batch_size`` the examples so far would have made."""
        return self.spec.minibatch_at(*divmod(self.examples, self.spec.examples), batch_size)

    @property
    def total_examples(self) -> int:
        """The number of examples after which training ends."""
        return self.spec.examples * self.spec.epochs

    @property
    def total_epochs(self) -> int:
        """The number of the epoch in which training ends."""
        return self.spec.epochs

    @property
    def examples_per_epoch(self) -> int:
        """The size of the training set."""
        return self.spec.examples

    @property
    def pretrained(self) -> PretrainedLayer | None:
        """The layer that is being pretrained in the current epoch, or None outside pretraining."""
        return self.spec.pretraining_layer_at(self.epochs_done)

    def starts_new_stage(self, epoch: int) -> bool:
        """Return True if `epoch` starts pretraining another layer, or training the whole model."""
        layer_at = self.spec.pretraining_layer_at
        return layer_at(epoch) is not layer_at(epoch - 1)

    def count_report(self, pushes: Sequence[int], versions: Sequence[int], repeated: int) -> None:
        """Add the push counts, version staleness and repeated examples from a worker's report."""
        applied, duplicate, rejected = pushes
        self.pushes[0] += applied
        self.pushes[1] += duplicate
        self.pushes[2] += rejected
        self.versions = self.versions[0] + versions[0], self.versions[1] + versions[1]
        self.repeated_examples += repeated

    def count_epoch(self, epoch: MetricSums, journal: Journal, now: float) -> None:
        """Record a completed epoch and add it to the journal."""
        layer = self.pretrained
        self.epochs_done += 1
        self.report_epoch(epoch, journal, now, layer)
        if layer is not None and self.pretrained is not layer:
            # The next stage has a different loss, which must not be averaged with this one.
            self.last_epoch = MetricSums()
            self.recent = MetricSums()
            self.training = Curve()


@dataclass(kw_only=True)
class ScriptTotals:
    """What a script has reported about its loops. Like `Totals`, it is stored in checkpoints.

    Attributes:
        reported_rate: The learning rate of a script's first parameter group in the last step.
        epoch_examples: The examples that a script had trained on when its last epoch ended.
        planned_steps: The step at which a script's current loops will end, if it is known.
        planned_epochs: The epoch with which they will end, if it is known.
        last_validation: The metrics that the script has logged last.
    """

    reported_rate: RateValue | None = None
    epoch_examples: Count = 0
    planned_steps: Count | None = None
    planned_epochs: Count | None = None
    last_validation: BoundedValidation | None = None


@dataclass(kw_only=True)
class ScriptStatistics(Statistics, ScriptTotals):
    """The statistics of a script's run, whose length is estimated from its reports."""

    @property
    def learning_rate(self) -> float:
        """The last learning rate that the script has reported, or 0."""
        return self.reported_rate or 0.0

    @property
    def total_examples(self) -> int:
        """The estimated number of examples after which training ends; 0 if that is unknown."""
        if self.ended is not None and self.steps >= (self.planned_steps or 0):
            return self.examples
        if self.planned_steps and self.steps:
            return self.examples * max(self.planned_steps, self.steps) // self.steps
        if self.planned_epochs and self.epochs_done:
            return self.examples_per_epoch * self.planned_epochs
        return 0

    @property
    def total_epochs(self) -> int:
        """The number of the epoch in which training ends; 0 if that is unknown."""
        return max(self.planned_epochs, self.epochs_done) if self.planned_epochs else 0

    @property
    def examples_per_epoch(self) -> int:
        """The estimated size of the training set, which is at least 1."""
        if self.planned_steps and self.planned_epochs and self.steps:
            return max(self.total_examples // self.planned_epochs, 1)
        return max(self.epoch_examples // max(self.epochs_done, 1) or self.examples, 1)
