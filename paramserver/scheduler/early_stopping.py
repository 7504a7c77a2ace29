"""What ends a run before its epochs are over: validation, the time spent, or a loss that explodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from paramserver.base.wording import pluralize
from paramserver.scheduler.state import MetricSums
from paramserver.scheduler.statistics import Statistics
from paramserver.spec.run import EarlyStoppingSpec
from paramserver.wire.messages.run_document import EpochEnd, Validation

EXPLODED = 10.0
"""A loss over so many times the untrained one has exploded; a model that learns nothing stays near."""


class EarlyStopping:
    """The results of a run's validations, and why training stops early.

    ``best`` and ``last`` are None before the first. ``reason`` is None
    while training goes on.
    """

    def __init__(self, limits: EarlyStoppingSpec) -> None:
        self._limits = limits
        self.best: Validation | None = None
        self.last: Validation | None = None
        self.reason: str | None = None
        self._since = 0
        self._before = self.snapshot()

    def __repr__(self) -> str:
        return f"<EarlyStopping: best {self.best}, {self._since} validations since>"

    @property
    def validated(self) -> int:
        """The number of epochs before the last validation."""
        return int(self.last["epoch"]) if self.last is not None else 0

    @property
    def is_best(self) -> bool:
        """True if the last validation was the best."""
        return self.last is not None and self.last == self.best

    def record(self, epoch: int, steps: int, sums: MetricSums) -> str | None:
        """Record a validation after so many epochs; return why training should stop, None: go on.

        An improvement is one by more than ``min_delta``.
        """
        self._before = self.snapshot()
        self.last = {"epoch": epoch, "steps": steps, "metrics": sums.means()}
        if self._improves(self.last):
            self.best, self._since = self.last, 0
        else:
            self._since += 1
        return self.verdict()

    def verdict(self) -> str | None:
        """Return why training should stop after the validations so far, None: go on."""
        patience = self._limits.patience
        if patience is None or self._since < patience or self.best is None:
            return None
        times = pluralize(self._since, "validation")
        return (
            f"early stopping: validation {self._limits.metric} not better by more than "
            f"{self._limits.min_delta:g} in {times}, since epoch {self.best['epoch']}"
        )

    def check_time_limit(self, seconds: float) -> None:
        """Stop training that has taken its ``seconds``."""
        limit = self._limits.max_seconds
        if limit is not None and self.reason is None and seconds >= limit:
            self.reason = f"early stopping: {limit:g} s of training are over"

    def missing_metric(self, sums: MetricSums) -> str | None:
        """Return an error message if a validation lacks the monitored metric, else None."""
        metrics = sums.means()
        if self._limits.metric in metrics:
            return None
        return (
            f"early_stopping.metric: validation reported no finite {self._limits.metric!r}: "
            f"choose one of {', '.join(metrics)}"
        )

    def _improves(self, validation: Validation) -> bool:
        name = self._limits.metric
        if self.best is None or name not in self.best["metrics"]:  # a resume changed the metric
            return True
        gain = validation["metrics"][name] - self.best["metrics"][name]
        return (gain if self._limits.maximizes else -gain) > self._limits.min_delta

    def snapshot(self) -> dict[str, object]:
        """Return the results as JSON-able values, for `restore`."""
        return {"best": self.best, "last": self.last, "since": self._since}

    def snapshot_before_last(self) -> dict[str, object]:
        """Return the results before the last validation: it is repeated after `restore`."""
        return self._before

    def restore(self, values: Mapping[str, Any]) -> None:
        """Take over the results that `snapshot` returned."""
        self.best, self.last, self._since = values["best"], values["last"], values["since"]
        self._before = self.snapshot()


def exploded(loss: float | None, untrained: float | None) -> bool:
    """Return True if a training loss has exploded, as NaN has; False without an ``untrained`` loss."""
    return loss is not None and untrained is not None and not loss <= EXPLODED * untrained


def exploded_since_pretraining(
    ends: Iterable[tuple[str | None, float | None]], untrained: float | None
) -> bool:
    """Return True if pretraining brought weights whose loss has exploded, and it never came down.

    ``ends`` has for each epoch the layer that was pretrained in it, if one was, and the loss.
    """
    all_ = list(ends)
    own = [loss for layer, loss in all_ if layer is None]
    return 0 < len(own) < len(all_) and all(exploded(loss, untrained) for loss in own)


def divergence(
    statistics: Statistics, epochs: Iterable[EpochEnd], untrained: float | None, *, over: bool
) -> str | None:
    """Return the error of a run that has diverged, None if it has not; ask after each epoch.

    Before training is ``over``, one bad epoch is no proof: after a rate that was too high at first, a
    loss may come down again from far above. A second one that is no better is.
    """
    loss = statistics.loss
    if statistics.pretrained is not None or loss is None or not exploded(loss, untrained):
        return None
    ends = [(end["pretraining"], end["metrics"].get("loss")) for end in epochs]
    if not over:
        before = [loss for layer, loss in ends if layer is None][-2:-1]
        if not before or not exploded(before[0], untrained) or loss < (before[0] or 0.0):
            return None
    what = (
        f"training diverged: after {pluralize(statistics.epochs_done, 'epoch')} the loss is "
        f"{loss:,.4g}, and an untrained model's is {untrained:,.4g}"
    )
    if exploded_since_pretraining(ends, untrained):
        return f"{what}, as it was right after pretraining: lower pretrain.learning_rate"
    return (
        f"{what}: lower train.learning_rate (it is {statistics.learning_rate:g} now), or set "
        "train.clip_norm"
    )
