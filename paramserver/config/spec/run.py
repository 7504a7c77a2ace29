"""The specification of a training run, and the phases of a run.

A `RunSpec` is published as JSON under ``/config/<run>``. It holds everything that the scheduler and
the shards need (sizes, consistency model, optimizer), and the workers' recipe as an opaque mapping.

There are two kinds of run. The shards hold the weights of a `TableRunSpec`, and each worker holds
those of a `ScriptRunSpec`. `parse_run_spec` tells them apart.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING, Annotated, ClassVar, Final, Literal, NamedTuple, Self

from pydantic import Discriminator, Field, Tag, model_validator

from paramserver.base import HEARTBEATS_PER_TIMEOUT, MIN_TIMEOUT, Span
from paramserver.config.spec.metrics import MetricName
from paramserver.config.spec.models import FrozenModel
from paramserver.config.spec.rates import MAX_SAFE_INTEGER
from paramserver.config.spec.table import (
    MAX_TABLE_MICROBATCHES,
    RUN_TABLE_SUFFIX,
    Compression,
    Optimizer,
    TableSpec,
)
from paramserver.config.untrusted import parse_strict

Mode = Literal["gradient", "delta"]

MAX_EXAMPLES = 1 << 31
MAX_LOCAL_STEPS = 10_000
MIN_LOCAL_STEPS = 10
"""The default number of local steps, and the lowest limit that a run sets for them by itself."""
MAX_ATTEMPTS = 1 << 30
MAX_EPOCHS = 1_000_000

OVERFLOW_LOSS = 1e300
"""The loss that a worker reports when the loss at a solver's trial point is not finite."""

Count = Annotated[int, Field(gt=0, le=MAX_SAFE_INTEGER)]
Attempt = Annotated[int, Field(ge=0, le=MAX_ATTEMPTS)]
"""The attempt number of a run. Frame headers store it in 32 bits; the limit leaves room for retries."""

RECIPE_TASK = "recipe"
"""The kind of task that ``paramserver train`` submits and ``paramserver worker`` computes."""
SCRIPT_TASK: Final = "script"
"""The kind of task that ``paramserver run`` submits, and that only its script's workers compute."""
TaskKind = Annotated[str, Field(pattern=r"^[a-z][a-z0-9_-]{0,39}$")]

_COMPRESSION_NOTE = (
    "compression is not bit-identical across clusters and failures: each worker keeps "
    "its own residual"
)


class WorkerScope(NamedTuple):
    """The runs that a worker can compute for.

    Attributes:
        task: The `RunSpec.task` that its backend implements.
        run: The name of the only run that it works for; None for any run of that task.
    """

    task: str = RECIPE_TASK
    run: str | None = None

    def covers(self, run: str, task: str) -> bool:
        """Return True if the worker can compute for the run with this name and kind of task."""
        return self.task == task and self.run in (None, run)


BATCH_NORM_EXAMPLES = 16
"""By default, a model with batch statistics has at least this many examples in a microbatch.

The statistics of fewer examples are noisy enough to cost accuracy.
"""
MAX_WEIGHT = 1e30
"""The largest weight, such as a number of tokens, that a microbatch may have in a weighted mean."""
METRIC_MODES = {"loss": "min", "accuracy": "max"}
"""The metrics for which early stopping knows whether lower or higher values are better."""


class EarlyStoppingSpec(FrozenModel):
    """The conditions under which training stops before the last epoch.

    Attributes:
        patience: Stop after this many epochs without improvement of ``metric``; None means never.
        min_delta: The amount by which ``metric`` must improve to count.
        metric: The validation metric to monitor.
        mode: Whether lower ("min") or higher ("max") values are better. Required unless the metric is
            in `METRIC_MODES`.
        max_seconds: Stop after this much training time; None means never.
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
    """A layer that is pretrained on its own (greedy layer-wise pretraining).

    Attributes:
        name: The label shown in progress output.
        epochs: The number of pretraining epochs. Their loss is a reconstruction error.
    """

    name: Annotated[str, Field(max_length=200)]
    epochs: Annotated[int, Field(gt=0, le=MAX_EPOCHS)]


class RunSpec(FrozenModel):
    """What the driver, scheduler, shards and workers know about a run of either kind.

    Every specification is a `TableRunSpec` or a `ScriptRunSpec`.

    Attributes:
        name: Identifies the run in the cluster.
        attempt: Increases each time the run is resumed or restarted.
        task: The kind of task, such as "recipe" or "script". Only workers of that kind join the run.
        seed: Seeds the initial weights, the shuffling and all other random numbers.
        table: The table that the shards hold for the run, if it has one.
        elastic_microbatches: True if a BSP step may get another number of microbatches than the run
            started with, when workers come, go or differ in speed.
        workers: The number of workers that could compute for the run when it was submitted.
        min_workers: The number of workers required to start.
        min_in_use: The fewest workers that the run keeps in use instead of setting them aside.
        max_workers: The most workers that the run gets; None for no limit.
        min_shards: The number of shards required to start.
        timeout: ``cluster.timeout``, in seconds.
        recovery_timeout: ``cluster.recovery_timeout``, in seconds.
        progress_timeout: ``cluster.progress_timeout``, in seconds.
        driver: The (name, incarnation) of the peer that collects the result.
        tenure: Increases each time another driver takes the run over; 0 for the one that submitted it.
        pause_timeout: If set, the run pauses while its driver is gone, and is kept for this many
            seconds. Otherwise it trains on, and is withdrawn after ``recovery_timeout``.
        resumed: True if the driver uploads the initial weights and state, as from a checkpoint.
        recipe: The workers' configuration; the scheduler and the shards do not read it.
    """

    ORIGIN: ClassVar[str]
    """How an error message describes a checkpoint of this kind of run."""
    RESUME_COMMAND: ClassVar[str]
    """The command that resumes this kind of run, with ``{}`` for its directory."""

    name: Annotated[str, Field(max_length=128, pattern=r"^[A-Za-z0-9_-][A-Za-z0-9._-]*$")]
    attempt: Attempt = 1
    task: TaskKind = RECIPE_TASK
    seed: Annotated[int, Field(ge=0, lt=1 << 63)] = 0
    table: TableSpec | None = None
    elastic_microbatches: bool = False
    workers: Count = 1
    min_workers: Count = 1
    min_in_use: Count = 1
    max_workers: Count | None = None
    min_shards: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 1
    timeout: Annotated[float, Field(ge=MIN_TIMEOUT)] = 10.0
    recovery_timeout: Annotated[float, Field(gt=0)] = 60.0
    progress_timeout: Annotated[float, Field(gt=0)] = 1800.0
    driver: tuple[str, int] | None = None
    tenure: Attempt = 0
    pause_timeout: Annotated[float, Field(gt=0)] | None = None
    resumed: bool = False
    recipe: dict[str, object] = Field(default_factory=dict)

    if TYPE_CHECKING:  # pydantic does not let a subclass's field override a property

        @property
        def microbatches(self) -> int:
            """The number of microbatches per step with which the run starts."""

    @model_validator(mode="after")
    def _check_workers(self) -> Self:
        if self.max_workers is not None and self.max_workers < self.min_workers:
            raise ValueError(f"max_workers must be at least min_workers ({self.min_workers})")
        if self.table is not None and not self.min_shards:
            raise ValueError("min_shards must be at least 1 for a run with a table")
        return self

    @property
    @abstractmethod
    def approximation(self) -> str | None:
        """A note for the run's summary on why its results are not bit-identical, or None.

        Only runs that compress gradients, and scripts with local steps, have such a note.
        """

    @property
    def heartbeat_interval(self) -> float:
        """Seconds between two heartbeats of a worker."""
        return self.timeout / HEARTBEATS_PER_TIMEOUT

    @property
    def table_name(self) -> str:
        """The name of the run's table."""
        return f"{self.name}{RUN_TABLE_SUFFIX}"


class TableRunSpec(RunSpec):
    """The specification of a run whose weights are in a table, where the shards update them.

    It also has the attributes of `RunSpec`.

    Attributes:
        table: The table that holds the weights.
        staleness: In SSP, the number of steps that a worker may be ahead of the slowest worker.
        batch_size: Examples per minibatch, which the workers share. Only a worker that pushes gradients
            in SSP or ASP takes a whole one.
        min_examples: The fewest examples in a BSP microbatch or in a worker's share, unless the whole
            minibatch has fewer.
        local_steps: A worker's steps between two pushes of each weight.
        auto_local_steps: True if workers ignore ``local_steps``, and exchange deltas as often as they
            can. It requires deltas in ASP.
        local_optimizer: The optimizer that workers apply between pushes; None if they push gradients.
            Its schedule counts pushes in BSP, and whole minibatches otherwise.
        epochs: The total number of epochs, including pretraining.
        pretraining: The layers that are pretrained, in order, during the first epochs.
        examples: The size of the training set.
        test_examples: The size of the test set.
        validation_examples: The size of the validation set.
        early_stopping: When to stop before the last epoch.
        untrained_loss: The loss of an untrained model. A training loss far above it means divergence.
        data_fingerprint: A hash of the data set, to check that all workers loaded the same data.
        warm_start: True if the run started from a trained model, which is then validated as epoch 0.
    """

    ORIGIN: ClassVar[str] = "not a script's"
    RESUME_COMMAND: ClassVar[str] = "paramserver train --resume {}"

    table: TableSpec
    staleness: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 4
    batch_size: Count = 128
    min_examples: Count = 1
    local_steps: Annotated[int, Field(gt=0, le=MAX_LOCAL_STEPS)] = 1
    auto_local_steps: bool = False
    local_optimizer: Optimizer | None = None
    epochs: Annotated[int, Field(gt=0, le=MAX_EPOCHS)] = 5
    pretraining: Annotated[tuple[PretrainedLayer, ...], Field(max_length=64)] = ()
    examples: Annotated[int, Field(gt=0, le=MAX_EXAMPLES)]
    test_examples: Annotated[int, Field(ge=0, le=MAX_EXAMPLES)] = 0
    validation_examples: Annotated[int, Field(ge=0, le=MAX_EXAMPLES)] = 0
    early_stopping: EarlyStoppingSpec = EarlyStoppingSpec()
    untrained_loss: Annotated[float, Field(ge=0)] | None = None
    data_fingerprint: str = ""
    warm_start: bool = False

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.task == SCRIPT_TASK:
            raise ValueError(f'the task "{SCRIPT_TASK}" is reserved for `paramserver run`')
        if self.table.rows and (self.mode != "gradient" or self.pretraining or not self.table.size):
            raise ValueError(
                'sparse tables require mode "gradient", a dense weight, and no pretraining'
            )
        if self.auto_local_steps and (self.mode, self.table.consistency) != ("delta", "asp"):
            raise ValueError('auto_local_steps requires ASP and the mode "delta"')
        return self

    @property
    def microbatches(self) -> int:
        """The number of microbatches per step with which the run starts."""
        return self.table.microbatches

    @property
    def approximation(self) -> str | None:
        """Why the run's results are not bit-identical; see `RunSpec.approximation`."""
        is_compressed = self.table.compression is not None and not self.has_async_deltas
        return _COMPRESSION_NOTE if is_compressed else None

    @property
    def mode(self) -> Mode:
        """The kind of value that workers push.

        In the mode "gradient", they push a gradient. In the other, they push the change that their
        local steps have made to the weights.
        """
        return "gradient" if self.local_optimizer is None else "delta"

    @property
    def has_async_deltas(self) -> bool:
        """True if workers push deltas in SSP or ASP; see `paramserver.shard.dense.deltas`."""
        return self.mode == "delta" and self.table.consistency != "bsp"

    def most_shares(self, batch_size: int) -> int:
        """Return the most workers that can share a ``batch_size``."""
        return max(min(batch_size, self.examples) // self.min_examples, 1)

    def share_of(self, batch_size: int, workers: int, rank: int) -> int:
        """Return the examples in a local step of one of the ``workers`` that share a ``batch_size``.

        The shares add up to the batch. There must be at most `most_shares` workers.
        """
        share, rest = divmod(min(batch_size, self.examples), workers)
        return share + (rank < rest)

    def minibatch_at(self, epoch: int, position: int, batch_size: int) -> int:
        """Return the index in the run of the minibatch that contains a ``position`` of an ``epoch``."""
        return epoch * -(-self.examples // batch_size) + position // batch_size

    @property
    def optimizer(self) -> Optimizer:
        """The run's main optimizer: the workers' local optimizer if any, or else the shards'."""
        return self.local_optimizer if self.local_optimizer is not None else self.table.optimizer

    @property
    def pretraining_epochs(self) -> int:
        """The number of epochs before the whole model is trained."""
        return sum(layer.epochs for layer in self.pretraining)

    def pretraining_layer_at(self, epoch: int) -> PretrainedLayer | None:
        """Return the layer that is pretrained in ``epoch`` (from 0), or None after pretraining."""
        for layer in self.pretraining:
            if epoch < layer.epochs:
                return layer
            epoch -= layer.epochs
        return None

    def stage_epochs(self, epoch: int) -> Span:
        """Return the epochs that pretrain the same layer as ``epoch``, or train the whole model too."""
        start = 0
        for layer in self.pretraining:
            if epoch < start + layer.epochs:
                return Span(start, start + layer.epochs)
            start += layer.epochs
        return Span(start, self.epochs)

    @property
    def uses_solver(self) -> bool:
        """True if a solver such as L-BFGS computes the weights from each step's summed gradient."""
        return self.table.combine == "solver"


class ScriptRunSpec(RunSpec):
    """The specification of a run of a user's script, in which every worker holds the whole state.

    The script owns the optimizer and the data, so the run learns its numbers of examples, steps and
    epochs only from the workers' reports. Its ``table`` is None unless the script has sparse tables.

    Attributes:
        microbatches: The number of microbatches per step with which the run starts.
        compression: How the workers compress what they send to the reducers, if at all.
        lossless_compression: Whether they compress it without loss; None lets each of them decide.
        takes_local_steps: True if the workers take local steps, and average their weights.
        was_approximate: True if an earlier attempt has had an `approximation`.
        waits_for_main: False if the workers train on while the main worker's role is vacant.
    """

    ORIGIN: ClassVar[str] = "a script's"
    RESUME_COMMAND: ClassVar[str] = "paramserver run --resume {} SCRIPT ARGS"

    task: Literal["script"] = SCRIPT_TASK
    microbatches: Annotated[int, Field(gt=0, le=MAX_TABLE_MICROBATCHES)] = 1
    compression: Compression | None = None
    lossless_compression: bool | None = None
    takes_local_steps: bool = False
    was_approximate: bool = False
    waits_for_main: bool = True

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.table is not None and not (self.table.rows and self.table.consistency == "bsp"):
            raise ValueError("a script's table must have sparse tables, and use BSP")
        return self

    @property
    def approximation(self) -> str | None:
        """Why the run's results are not bit-identical; see `RunSpec.approximation`."""
        if self.takes_local_steps:
            return (
                "local steps are not bit-identical: their result depends on the workers and on timing, "
                "and if a worker fails, its examples of the last cycle are not trained again"
            )
        if self.compression is not None:
            return _COMPRESSION_NOTE
        if self.was_approximate:
            return "the run is not bit-identical, because it has had local steps or compression"
        return None


def _kind_of(spec: object) -> type[TableRunSpec] | type[ScriptRunSpec]:
    """Return the class of a specification, or of the document that stores one."""
    task = spec.get("task") if isinstance(spec, Mapping) else getattr(spec, "task", None)
    return ScriptRunSpec if task == SCRIPT_TASK else TableRunSpec


if TYPE_CHECKING:
    StoredRunSpec = RunSpec
    """The type of a field that stores a specification of either kind in another document."""
else:
    StoredRunSpec = Annotated[
        Annotated[TableRunSpec, Tag("TableRunSpec")]
        | Annotated[ScriptRunSpec, Tag("ScriptRunSpec")],
        Discriminator(lambda spec: _kind_of(spec).__name__),
    ]


def parse_run_spec(document: object) -> RunSpec:
    """Validate an untrusted document as the kind of specification that its ``task`` selects.

    Raises:
        InvalidDocument: It has an unknown key or an invalid value.
    """
    kind: type[RunSpec] = _kind_of(document)
    return parse_strict(kind, document)


class Phase(Enum):
    """The phase of a run.

    In `SOLVE`, the driver's solver computes the weights for the next step.
    """

    INITIALIZE = "initialize"
    TRAIN = "train"
    SOLVE = "solve"
    VALIDATE = "validate"
    EVALUATE = "evaluate"
    FINISHED = "finished"
