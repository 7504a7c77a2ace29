"""The specification of a training run, and its phases.

A `RunSpec` is published as JSON under ``/config/<run>``. It holds all that the scheduler and the shards
need (sizes, consistency, optimizer). The workers' microbatch of the recipe is an opaque map in it.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from paramserver.base.timing import HEARTBEATS_PER_TIMEOUT, MIN_TIMEOUT
from paramserver.spec.rates import MAX_SAFE_INTEGER
from paramserver.spec.table import RUN_TABLE_SUFFIX, FrozenModel, Optimizer, TableSpec

Mode = Literal["gradient", "delta", "average", "downpour"]

MAX_EXAMPLES = 1 << 31
MAX_LOCAL_STEPS = 10_000
MAX_ATTEMPTS = 1 << 30
MAX_EPOCHS = 1_000_000

OVERFLOW_LOSS = 1e300
"""The loss that a worker reports for a solver's trial whose loss is not finite."""

Count = Annotated[int, Field(gt=0, le=MAX_SAFE_INTEGER)]
Attempt = Annotated[int, Field(ge=0, le=MAX_ATTEMPTS)]
"""The number of a run's attempt. Each frame has it in 32 bits, which leaves room for later ones."""


MAX_METRICS = 16
MetricName = Annotated[str, Field(max_length=40, pattern=r"^[A-Za-z][A-Za-z0-9_./-]*$")]
METRIC_MODES = {"loss": "min", "accuracy": "max"}
"""The metrics for which early stopping knows whether lower or higher values are better."""


def _require_loss(sums: Mapping[str, float]) -> Mapping[str, float]:
    if "loss" not in sums:
        raise ValueError('the metrics must include "loss"')
    return sums


Sums = Annotated[
    dict[MetricName, float], Field(max_length=MAX_METRICS), AfterValidator(_require_loss)
]
"""Metrics summed over examples, by name: "loss" and up to 15 others, named in 40 characters."""


class EarlyStoppingSpec(FrozenModel):
    """The conditions under which training ends before its epochs are over.

    It ends after ``patience`` epochs without a validation ``metric`` better by more than ``min_delta``,
    or after ``max_seconds`` of training; None: never. ``mode`` says whether lower ("min") or
    higher ("max") values are better; it is required unless `METRIC_MODES` has the metric.
    """

    patience: Count | None = None
    min_delta: Annotated[float, Field(ge=0)] = 0.0
    metric: MetricName = "loss"
    mode: Literal["min", "max"] | None = None
    max_seconds: Annotated[float, Field(gt=0)] | None = None

    @model_validator(mode="after")
    def _check(self) -> Self:
        check_metric_mode(self.metric, self.mode)
        return self

    @property
    def maximizes(self) -> bool:
        """True if higher values of the metric are better."""
        return (self.mode or METRIC_MODES[self.metric]) == "max"


def check_metric_mode(metric: str, mode: str | None) -> None:
    """Raise ValueError if early stopping cannot tell whether `metric` should rise or fall."""
    if mode is None and metric not in METRIC_MODES:
        raise ValueError(
            f'metric {metric!r} is not "loss" or "accuracy": set early_stopping.mode to "min" or "max"'
        )


class PretrainedLayer(FrozenModel):
    """A layer that learns alone for some epochs, and what people are told of it.

    Its loss is a reconstruction error.
    """

    name: Annotated[str, Field(max_length=200)]
    epochs: Annotated[int, Field(gt=0, le=MAX_EPOCHS)]


class RunSpec(FrozenModel):
    """One training run as the cluster sees it.

    ``batch_size`` is the global minibatch of one step in bsp, one push's minibatch otherwise; with
    a ``local_steps`` of k, one step or push covers k of them. ``local_optimizer`` is the optimizer that workers train
    with between two exchanges, None if they push gradients. With ``pull_every``, in asp only, they push
    the sum of a period's gradients, and take steps of their own until they pull after so many.
    In the first of its ``epochs`` the layers of ``pretraining`` learn, one after the other.
    ``untrained_loss`` is what a training loss is judged by: far above it the run has diverged.
    The cluster had so many ``workers`` when it was asked for the run.
    Times are in seconds. ``driver`` is the peer (name, incarnation) that fetches the result. A
    ``resumed`` run begins with the weights and the state that its driver brings.
    """

    name: Annotated[str, Field(max_length=128, pattern=r"^[A-Za-z0-9_-][A-Za-z0-9._-]*$")]
    attempt: Attempt = 1
    seed: Annotated[int, Field(ge=0, lt=1 << 63)] = 0
    table: TableSpec
    staleness: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 4
    batch_size: Count = 128
    local_steps: Annotated[int, Field(gt=0, le=MAX_LOCAL_STEPS)] = 1
    local_optimizer: Optimizer | None = None
    pull_every: Annotated[int, Field(gt=0, le=MAX_LOCAL_STEPS)] | None = None
    epochs: Annotated[int, Field(gt=0, le=MAX_EPOCHS)] = 5
    pretraining: Annotated[tuple[PretrainedLayer, ...], Field(max_length=64)] = ()
    examples: Annotated[int, Field(gt=0, le=MAX_EXAMPLES)]
    test_examples: Annotated[int, Field(ge=0, le=MAX_EXAMPLES)] = 0
    validation_examples: Annotated[int, Field(ge=0, le=MAX_EXAMPLES)] = 0
    early_stopping: EarlyStoppingSpec = EarlyStoppingSpec()
    untrained_loss: Annotated[float, Field(ge=0)] | None = None
    data_fingerprint: str = ""
    workers: Count = 1
    min_workers: Count = 1
    min_shards: Count = 1
    timeout: Annotated[float, Field(ge=MIN_TIMEOUT)] = 10.0
    recovery_timeout: Annotated[float, Field(gt=0)] = 60.0
    driver: tuple[str, int] | None = None
    resumed: bool = False
    recipe: dict[str, object] = Field(default_factory=dict)

    @property
    def mode(self) -> Mode:
        """What workers push: gradients, or what local steps have made.

        That is a difference (delta), the weights (average), or the sum of their gradients (downpour).
        """
        if self.pull_every is not None:
            return "downpour"
        if self.local_optimizer is None:
            return "gradient"
        return "average" if self.table.combine == "mean" else "delta"

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer of the recipe: its learning rate is the run's."""
        return self.local_optimizer if self.local_optimizer is not None else self.table.optimizer

    @property
    def pretraining_epochs(self) -> int:
        """The epochs before the whole model trains."""
        return sum(layer.epochs for layer in self.pretraining)

    def pretraining_layer_at(self, epoch: int) -> PretrainedLayer | None:
        """Return the layer that learns alone in an epoch, counted from 0; None: the model trains."""
        for layer in self.pretraining:
            if epoch < layer.epochs:
                return layer
            epoch -= layer.epochs
        return None

    @property
    def uses_solver(self) -> bool:
        """True if a solver makes the weights, from the gradients of whole steps."""
        return self.table.combine == "solver"

    @property
    def heartbeat_interval(self) -> float:
        """The seconds between two heartbeats of a worker."""
        return self.timeout / HEARTBEATS_PER_TIMEOUT

    @property
    def table_name(self) -> str:
        """The name of the run's table of weights."""
        return f"{self.name}{RUN_TABLE_SUFFIX}"


class Phase(Enum):
    """The phase of a run. It solves while its driver makes the weights of the next step."""

    INITIALIZE = "initialize"
    TRAIN = "train"
    SOLVE = "solve"
    VALIDATE = "validate"
    EVALUATE = "evaluate"
    FINISHED = "finished"
