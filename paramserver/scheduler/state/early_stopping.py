"""Stopping criteria: validation without improvement, a time limit, and divergence."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from paramserver.base import Count, pluralize
from paramserver.config import RECIPE_TASK, TableRunSpec
from paramserver.scheduler.advice import learning_rate_key
from paramserver.scheduler.run_document import EpochEnd, Validation
from paramserver.scheduler.state.records import BoundedValidation, MetricSums
from paramserver.scheduler.state.serialization import Spec
from paramserver.scheduler.state.statistics import TableStatistics

DIVERGENCE_FACTOR = 10.0
"""A training loss has exploded if it exceeds the untrained model's loss by this factor."""


@dataclass(frozen=True, slots=True)
class ValidationHistory:
    """The best and the latest validation, and the number of validations since the best."""

    best: BoundedValidation | None = None
    last: BoundedValidation | None = None
    since_best: Count = 0


@dataclass
class EarlyStopping:
    """Tracks validation results and decides when training stops early.

    Attributes:
        spec: The run's spec, whose `early_stopping` section has the criteria.
        history: State after the latest validation.
        previous: State before the latest validation.
        reason: Why training stops early; None while it continues.
    """

    spec: Spec[TableRunSpec] = field(repr=False)
    history: ValidationHistory = field(default_factory=ValidationHistory)
    previous: ValidationHistory = field(default_factory=ValidationHistory)
    reason: str | None = None

    @property
    def validated_epochs(self) -> int:
        """The epoch after which the latest validation ran; 0 if there was none."""
        return self.history.last["epoch"] if self.history.last is not None else 0

    @property
    def is_best(self) -> bool:
        """True if the latest validation is the best so far."""
        return self.history.last is not None and self.history.last == self.history.best

    def record(self, epoch: int, steps: int, sums: MetricSums) -> str | None:
        """Record the validation after `epoch`; return the reason to stop, or None to continue.

        Only an improvement by more than `min_delta` resets the patience counter.
        """
        last: Validation = {"epoch": epoch, "steps": steps, "metrics": sums.means()}
        previous = self.previous = self.history
        if self._improves(last):
            self.history = ValidationHistory(last, last)
        else:
            self.history = ValidationHistory(previous.best, last, previous.since_best + 1)
        return self.check_patience()

    def check_patience(self) -> str | None:
        """Return the reason to stop if the patience is exhausted, else None."""
        limits = self.spec.early_stopping
        best = self.history.best
        since = self.history.since_best
        if limits.patience is None or since < limits.patience or best is None:
            return None
        return (
            f"early stopping: validation {limits.metric} has not improved by more than "
            f"{limits.min_delta:g} in {pluralize(since, 'validation')}, since epoch {best['epoch']}"
        )

    def check_time_limit(self, seconds: float) -> None:
        """Record a reason to stop early if `seconds` of training have reached the time limit."""
        limit = self.spec.early_stopping.max_seconds
        if limit is not None and self.reason is None and seconds >= limit:
            self.reason = f"early stopping: reached the time limit of {limit:g} s"

    def missing_metric(self, sums: MetricSums) -> str | None:
        """Return an error message if a validation lacks the monitored metric, else None."""
        metrics = sums.means()
        name = self.spec.early_stopping.metric
        if name in metrics:
            return None
        if not metrics:
            return "the validation set has a total weight of 0, so it has no metrics"
        return (
            f"early_stopping.metric: validation reported no finite {name!r}: "
            f"choose one of {', '.join(metrics)}"
        )

    def _improves(self, validation: Validation) -> bool:
        limits = self.spec.early_stopping
        best = self.history.best
        if best is None or limits.metric not in best["metrics"]:  # a resume changed the metric
            return True
        gain = validation["metrics"][limits.metric] - best["metrics"][limits.metric]
        return (gain if limits.maximizes else -gain) > limits.min_delta


def exploded(loss: float | None, untrained: float | None) -> bool:
    """Return True if `loss` is NaN or far above `untrained`, the loss of an untrained model.

    The result is False if either value is None.
    """
    return loss is not None and untrained is not None and not loss <= DIVERGENCE_FACTOR * untrained


def exploded_since_pretraining(
    ends: Iterable[tuple[str | None, float | None]], untrained: float | None
) -> bool:
    """Return True if the run used pretraining and the loss has exploded in every epoch after it.

    Args:
        ends: For each epoch, the name of the pretrained layer (or None) and the mean loss.
        untrained: Loss of the untrained model, if known.
    """
    epochs = list(ends)
    losses = [loss for layer, loss in epochs if layer is None]
    return 0 < len(losses) < len(epochs) and all(exploded(loss, untrained) for loss in losses)


def divergence(
    statistics: TableStatistics, epochs: Iterable[EpochEnd], untrained: float | None, *, final: bool
) -> str | None:
    """Return an error message if the run has diverged, else None. Call this after each epoch.

    One exploded epoch is not enough until training ends, because the loss may recover from an
    initially high learning rate. A second exploded epoch that is no better counts as divergence.

    Args:
        statistics: The run's statistics.
        epochs: The most recent epochs, oldest first.
        untrained: Loss of the untrained model; None disables the check.
        final: Whether training has ended.
    """
    loss = statistics.loss
    if statistics.pretrained is not None or loss is None or not exploded(loss, untrained):
        return None
    ends = [(end["pretraining"], end["metrics"].get("loss")) for end in epochs]
    if not final:
        before = [loss for layer, loss in ends if layer is None][-2:-1]
        if not before or not exploded(before[0], untrained) or loss < (before[0] or 0.0):
            return None
    what = (
        f"training diverged: after {pluralize(statistics.epochs_done, 'epoch')} the loss is "
        f"{loss:,.4g}, and an untrained model's is {untrained:,.4g}"
    )
    spec = statistics.spec
    if exploded_since_pretraining(ends, untrained):
        rate = learning_rate_key(spec, pretraining=True)
        return f"{what}, as it was right after pretraining: lower {rate}"
    rate = learning_rate_key(spec, pretraining=False)
    clip = "set train.clip_norm" if spec.task == RECIPE_TASK else "clip the gradients"
    return f"{what}: lower {rate} (it is {statistics.learning_rate:g} now), or {clip}"
