"""The statistics of a run: steps, examples, losses, staleness and time.

Times are seconds of a monotonic clock given by the caller as ``now``.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.base.histogram import Histogram
from paramserver.scheduler.journal import Journal
from paramserver.scheduler.state import Curve, MetricSums
from paramserver.spec.run import PretrainedLayer, RunSpec

RECENT_EXAMPLES = 4096
"""Examples after which `Statistics.recent` begins anew."""


class Statistics:
    """A run's counts, from its first step to its end.

    ``pushes`` counts pushes that were applied, duplicate and refused. ``versions`` holds the sum of
    the version staleness, and the number of slices that it is over. ``recent`` is over the last few
    thousand examples. ``optimizer`` says the learning rate. ``training`` and ``validation`` are curves
    over the whole run, or since the layers began to learn together, or one of them alone.
    """

    def __init__(self, spec: RunSpec, now: float) -> None:
        self._spec = spec
        self._optimizer = spec.optimizer
        self.steps = 0
        self.examples = 0
        self.repeated_examples = 0
        self.epochs_done = 0
        self.last_epoch = MetricSums()
        self.recent = MetricSums()
        self.training = Curve()
        self.validation = Curve()
        self.test = MetricSums()
        self.staleness = Histogram()
        self.versions = [0, 0]
        self.pushes = [0, 0, 0]
        self.started: float | None = None
        self.ended: float | None = None
        self.longest_pause = 0.0
        self._last_step = now

    def __repr__(self) -> str:
        return f"<Statistics: {self.steps} steps, {self.examples} examples>"

    def start(self, now: float, *, spent: float = 0.0) -> None:
        """Begin to count time, after ``spent`` seconds of training in earlier attempts."""
        self.started, self._last_step = now - spent, now

    def leave_out(self, since: float, now: float) -> None:
        """Leave the time ``since`` a moment out of the training time."""
        if self.started is not None:
            self.started += now - since
        self._last_step = now

    def count_stall(self, seconds: float) -> None:
        """Count time in which the scheduler itself stood still: a pause, but no time of training."""
        self._last_step -= seconds

    def seconds(self, now: float) -> float:
        """Return the seconds spent in training so far."""
        if self.started is None:
            return 0.0
        return (self.ended if self.ended is not None else now) - self.started

    @property
    def loss(self) -> float | None:
        """The training loss: the last epoch's, before its end that of the latest examples."""
        return (self.last_epoch if self.last_epoch.examples else self.recent).mean_loss

    @property
    def learning_rate(self) -> float:
        """The learning rate of the next server update."""
        return self._optimizer.rate_at(self.steps)

    @property
    def pretrained(self) -> PretrainedLayer | None:
        """The layer that learns alone in the epoch under way; None: the whole model trains."""
        return self._spec.pretraining_layer_at(self.epochs_done)

    def starts_new_stage(self, epoch: int) -> bool:
        """Return True if another layer learns from an epoch on, or the whole model."""
        return self._spec.pretraining_layer_at(epoch) is not self._spec.pretraining_layer_at(
            epoch - 1
        )

    def count_report(self, pushes: Sequence[int], versions: Sequence[int], repeated: int) -> None:
        """Add the counts of a worker's report."""
        applied, duplicate, refused = pushes
        self.pushes[0] += applied
        self.pushes[1] += duplicate
        self.pushes[2] += refused
        staleness, slices = versions
        self.versions[0] += staleness
        self.versions[1] += slices
        self.repeated_examples += repeated

    def count_step(self, result: MetricSums, examples: int, now: float) -> None:
        """Count an update of the weights: its result, and the examples that it covers."""
        self.examples += examples
        self.training.add(result, self.examples, self.learning_rate)
        if self.recent.examples >= RECENT_EXAMPLES:
            self.recent = MetricSums()
        self.recent.add(result)
        self.steps += 1
        if now - self._last_step > self.longest_pause:
            self.longest_pause = now - self._last_step
        self._last_step = now

    def count_validation(self, result: MetricSums) -> None:
        """Count a validation."""
        self.validation.add(result, self.examples, self.learning_rate)

    def count_epoch(self, epoch: MetricSums, journal: Journal, now: float) -> None:
        """Count an epoch that is done."""
        layer = self.pretrained
        self.epochs_done += 1
        self.last_epoch = epoch
        journal.epochs.append(
            {
                **journal.stamp(now),
                "kind": "epoch",
                "epoch": self.epochs_done,
                "total_epochs": self._spec.epochs,
                "step": self.steps,
                "examples": self.examples,
                "metrics": epoch.means(),
                "learning_rate": self.learning_rate,
                "seconds": self.seconds(now),
                "pretraining": layer.name if layer is not None else None,
            }
        )
        if layer is not None and self.pretrained is not layer:
            # Another loss begins, which must not be mixed with this one.
            self.last_epoch, self.recent, self.training = MetricSums(), MetricSums(), Curve()
