"""The keys of a recipe, the whole configuration of one training job.

The sections `data` and `model` are declared in `nodes.data.config` and `nodes.models.config`. The
sections `cluster`, `device` and `status` are a peer's too, in `paramserver.config.sections`.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self, get_args

from pydantic import BeforeValidator, Field, model_validator

from nodes.data.config import PLACES, DataConfig
from nodes.models.config import ModelConfig
from nodes.pretraining.config import PretrainConfig
from paramserver.base.identity import Consistency
from paramserver.config.sections import (
    MAX_MICROBATCHES,
    ClusterConfig,
    DeviceConfig,
    Limit,
    PositiveInt,
    Seconds,
    Section,
    StatusConfig,
    field_error,
)
from paramserver.spec.rates import MAX_SAFE_INTEGER
from paramserver.spec.run import MAX_EPOCHS, MAX_LOCAL_STEPS, MetricName, Mode, check_metric_mode
from paramserver.spec.table import Hyperparameters, Optimizer
from paramserver_kernels.optimizer import OptimizerName

MAX_BATCH_SIZE = 1 << 20
BATCH = 128
PASSES, PASSES_OF_ONE = 500, 20
SolverName = Literal["lbfgs", "cg", "line_gradient_descent"]
SOLVES = "sandblaster"
WORDS: dict[str, tuple[Mode, Consistency]] = {
    "downpour": ("downpour", "asp"),
    "hogwild": ("gradient", "asp"),
    "iterative_reduce": ("average", "bsp"),
    SOLVES: ("gradient", "bsp"),
}
MODES = tuple(dict.fromkeys((*get_args(Mode), *WORDS)))
NOT_OF_THE_MODEL: dict[str, bool | set[str]] = {
    **dict.fromkeys(("cluster", "device", "status", "checkpoint"), True),
    "train": {"max_restarts"},
}


class EarlyStoppingConfig(Section):
    """When training ends before its last epoch.

    After ``patience`` validations in a row whose ``metric`` improved by no more than ``min_delta``,
    which needs validation data, or after ``seconds`` of training. There is one an epoch, and with a
    solver one a minibatch. ``metric`` is any metric that the run reports; for others than loss and
    accuracy, ``mode`` must say whether lower ("min") or higher ("max") values are better.
    """

    patience: PositiveInt | None = None
    min_delta: Annotated[float, Field(ge=0)] = 0.0
    metric: MetricName = "loss"
    mode: Literal["min", "max"] | None = None
    max_seconds: Seconds | None = None

    @model_validator(mode="after")
    def _check(self) -> Self:
        check_metric_mode(self.metric, self.mode)
        return self


class CheckpointConfig(Section):
    """Checkpoints: ``every`` so many seconds and at the end; the last ``keep`` of them stay."""

    every: Seconds = 60.0
    keep: PositiveInt = 3


class TrainConfig(Section, Hyperparameters):
    """How to train.

    ``batch_size`` is the global minibatch of one step in bsp, one push's minibatch otherwise; in
    the other modes than gradient a step or push covers ``local_steps`` of them. A bsp
    step's examples are split into ``microbatches``, by default one for each worker at the start, or 4 with a
    ``solver``.

    A worker computes its gradient in ``accumulate`` pieces, one after the other, and adds them up: so a
    large minibatch fits into the memory of a small device. Bounds then apply to each piece.

    ``learning_rate`` is a number, a list of [update, rate] pairs, or a kind with its keys: "step"
    (start, factor, every), "exponential" (start, factor, every) or "cosine" (start, end, steps). It
    counts server updates, and grows to what it says over the first ``warmup`` of them.

    ``clip_value`` bounds each element of the mean gradient, and then ``clip_norm`` its L2 norm, on
    the worker before the gradient leaves: in bsp of each microbatch, in the other modes than gradient of each
    step. The norm of a whole step's gradient cannot bound it: the microbatches are summed on the shards, and
    each shard holds some slices only. With ``microbatches`` = 1 the microbatch is the whole.

    The optimizer's numbers mean what its paper says: ``decay`` is RMSProp's, ``beta1`` and ``beta2``
    Adam's. ``weight_decay`` times the weights is added to the gradient, after clipping, and in adamw
    taken from the weights; ``l1`` times their sign is added to the gradient. ``momentum`` is a number
    or a list of [update, momentum] pairs. After every ``reset_every`` server updates the optimizer's
    state is set to zero again, which lets AdaGrad's steps grow again.

    A ``solver`` takes the place of an optimizer. It minimizes the sum of the losses, and ``l2`` / 2
    times the squared norm of the weights without their biases. Unless ``batch_size`` is given, the
    minibatch is all of the training data, up to `MAX_BATCH_SIZE`. It makes ``local_steps`` passes at most
    over each of several minibatches. An epoch is as many examples as there are: `PASSES` unless given.

    If the last copy of some slices is lost, the run goes on by itself from its newest checkpoint,
    ``restart`` times at most: unless given, 3 times on peers that it started, and never in a running
    cluster.

    In delta and average the optimizer runs on the workers, and its state begins at zero in each period:
    so the result depends neither on which worker computes nor on a resume. In downpour it runs on the
    shards. Workers take steps of plain SGD with its learning rate, and pull after ``pull_every``.
    """

    batch_size: Annotated[int, Field(gt=0, le=MAX_BATCH_SIZE)] = BATCH
    microbatches: Annotated[int, Field(gt=0, le=MAX_MICROBATCHES)] | None = None
    epochs: Annotated[int, Field(gt=0, le=MAX_EPOCHS)] = 5
    local_steps: Annotated[int, Field(gt=0, le=MAX_LOCAL_STEPS)] = 1
    pull_every: Annotated[int, Field(gt=0, le=MAX_LOCAL_STEPS)] | None = None
    gradient_accumulation_steps: Annotated[int, Field(gt=0, le=MAX_BATCH_SIZE)] = 1
    optimizer: OptimizerName = "momentum"
    solver: SolverName | None = None
    l2: Annotated[float, Field(ge=0, le=1e30)] = 0.0
    clip_value: Limit | None = None
    clip_norm: Limit | None = None
    max_restarts: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] | None = None

    @model_validator(mode="after")
    def _check(self) -> TrainConfig:
        if self.solver is not None:
            self._set_default("epochs", PASSES)
            self._set_default("batch_size", MAX_BATCH_SIZE)
            self._set_default("local_steps", PASSES_OF_ONE)
            for key in ("clip_value", "clip_norm"):
                if getattr(self, key) is not None:
                    raise field_error(
                        key, "does not go with train.solver, which needs the whole gradient"
                    )
        elif self.l2:
            raise field_error(
                "l2", "belongs to train.solver: train.weight_decay is that of an optimizer"
            )
        if self.microbatches is not None and self.solver is None:
            self._set_default("batch_size", max(BATCH, self.microbatches))
        if self.microbatches is not None and self.microbatches > self.batch_size:
            raise field_error(
                "microbatches", f"must not exceed train.batch_size ({self.batch_size})"
            )
        return self

    def build_optimizer(self) -> Optimizer:
        """Return the optimizer with its learning rate, as servers and workers take it."""
        numbers = {key: getattr(self, key) for key in Hyperparameters.model_fields}
        # Read as a document: that may have numbers which the optimizer ignores.
        return Optimizer.model_validate({"name": self.optimizer, **numbers})


def _mode(value: object) -> object:
    if value not in MODES:
        raise ValueError(f"must be one of {', '.join(MODES)}, not {value!r}")
    return value


class Recipe(Section):
    """The configuration of one training job, as `load_recipe` reads it.

    ``mode`` says what workers push: "gradient", "delta" (the difference after ``train.local_steps`` local
    steps), "average" (the weights after them, in bsp) or "downpour" (their gradients' sum, in asp).
    "hogwild" stands for gradient with asp, "iterative_reduce" for average with bsp, "sandblaster" for a
    solver, L-BFGS unless given.
    ``staleness`` is the bound of ssp.
    """

    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")] = "recipe"
    seed: Annotated[int, Field(ge=0, le=2**63 - 1)] = 0
    consistency: Consistency = "bsp"
    staleness: Annotated[int, Field(ge=0, le=1_000_000)] = 4
    mode: Annotated[Mode, BeforeValidator(_mode)] = "gradient"
    model: ModelConfig
    data: DataConfig
    train: TrainConfig = Field(default_factory=TrainConfig)
    pretrain: PretrainConfig = Field(default_factory=PretrainConfig)
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    device: DeviceConfig = Field(default_factory=DeviceConfig)
    status: StatusConfig = Field(default_factory=StatusConfig)
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    early_stopping: EarlyStoppingConfig = Field(default_factory=EarlyStoppingConfig)

    @model_validator(mode="before")
    @classmethod
    def _words(cls, values: Any) -> Any:
        """Replace the words that stand for a mode and a consistency."""
        if not isinstance(values, dict):
            return values
        word = values.get("mode")
        if not isinstance(word, str) or word not in WORDS:
            return values
        mode, consistency = WORDS[word]
        if values.get("consistency", consistency) != consistency:
            raise field_error(
                "consistency",
                f'mode "{word}" needs "{consistency}", not "{values["consistency"]}": set it so, or '
                "leave it out",
            )
        values = {**values, "mode": mode, "consistency": consistency}
        train = values.get("train", {})
        if word == SOLVES and isinstance(train, dict):
            values["train"] = {"solver": "lbfgs", **train}
        return values

    @model_validator(mode="after")
    def _check(self) -> Recipe:
        self.__dict__["status"] = self.status.with_default_host(self.cluster)
        if self.train.solver is not None:
            for key, needed in (("consistency", "bsp"), ("mode", "gradient")):
                if getattr(self, key) != needed:
                    raise field_error(
                        "train.solver", f'needs the {key} "{needed}": it takes whole gradients'
                    )
            if self.pretrain.method is not None:
                raise field_error("train.solver", "pretrains no layers: leave out pretrain.method")
        if self.mode == "average" and self.consistency != "bsp":
            raise field_error(
                "consistency",
                f'mode "average" needs "bsp", not "{self.consistency}": a mean takes every microbatch',
            )
        if self.mode != "gradient" and self.train.gradient_accumulation_steps != 1:
            raise field_error(
                "train.gradient_accumulation_steps", 'over 1 needs the mode "gradient"'
            )
        if self.pretrain.persistent:
            for key, needed in (("consistency", "bsp"), ("mode", "gradient")):
                if getattr(self, key) != needed:
                    raise field_error(
                        "pretrain.persistent",
                        f'needs the {key} "{needed}", in which each microbatch of a step has chains of '
                        "its own: leave it out, and set pretrain.k",
                    )
        if self.mode == "gradient" and self.train.local_steps != 1 and self.train.solver is None:
            raise field_error(
                "train.local_steps",
                'over 1 needs the mode "delta", "average" or "downpour": "gradient" pushes after each '
                "step",
            )
        if self.mode != "downpour" and self.train.pull_every is not None:
            raise field_error("train.pull_every", f'needs the mode "downpour", not "{self.mode}"')
        if self.mode in ("delta", "average") and self.train.reset_every is not None:
            raise field_error(
                "train.reset_every",
                f'needs the mode "gradient": in "{self.mode}" each period begins without state',
            )
        return self

    def dump(self) -> dict[str, object]:
        """Return the recipe as JSON-able values, which `Recipe.model_validate` takes again."""
        return self.model_dump(mode="json")

    def dump_for_model(self) -> dict[str, object]:
        """Return what of the recipe makes the weights, so that equal runs write equal files.

        It has neither the places of data nor what the run was on; the run's result has all.
        """
        values = self.model_dump(mode="json", exclude=NOT_OF_THE_MODEL)
        data = {key: value for key, value in values["data"].items() if key not in PLACES}
        model = {key: value for key, value in values["model"].items() if key != "weights"}
        return {**values, "data": {**data, "source": self.data.kind}, "model": model}
