"""The schema of a recipe: the complete configuration of one training run.

The sections `data`, `model` and `pretrain` are defined in `nodes.builtin.data.config`,
`nodes.builtin.models.config` and `nodes.builtin.models.pretraining.config`. The sections that a
script's run has, too, are in `nodes.run.settings`.
"""

from __future__ import annotations

from collections.abc import Iterator
from numbers import Real
from typing import Annotated, Any, ClassVar, Literal, Self, get_args

from pydantic import BeforeValidator, Field, model_validator

from nodes.builtin.data.config import PATH_KEYS, TABULAR_FORMATS, DataConfig
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.layer_config import SPARSE_TYPES
from nodes.builtin.models.pretraining.config import PretrainConfig
from nodes.run import LocalSteps, RunSettings, RunTrainConfig
from paramserver.base import Consistency
from paramserver.config import (
    MAX_EPOCHS,
    MAX_SLICES,
    MIN_LOCAL_STEPS,
    MOMENTUM_OPTIMIZERS,
    Hyperparameters,
    Limit,
    MetricName,
    Mode,
    Optimizer,
    PositiveInt,
    Seconds,
    Section,
    check_metric_mode,
    field_error,
)
from paramserver_kernels.optimizer import OptimizerName

MAX_BATCH_SIZE = 1 << 20
DEFAULT_BATCH_SIZE = 128
MAX_CLASS_WEIGHT = 1e9
DEFAULT_ROW_SLICES = 4
DELTA_CODEC = "int2"
"""The default codec of deltas in SSP and ASP.

On a slow link, fewer bytes shorten the cycles, in which the workers drift apart. That gains more than
the coarse levels lose, because what a push leaves out is sent only a few steps later.
"""
STALE_MOMENTUM = {"momentum": 0.0, "beta1": 0.5}
"""The defaults of a sparse model in SSP and ASP, whose stale gradients act as a momentum themselves.

See Mitliagkas et al. 2016, "Asynchrony begets momentum".
"""
DEFAULT_SOLVER_EPOCHS = 500
DEFAULT_SOLVER_LOCAL_STEPS = 20
SolverName = Literal["lbfgs", "cg", "line_gradient_descent"]
MODE_ALIASES: dict[str, tuple[Mode, Consistency]] = {
    "hogwild": ("gradient", "asp"),
    "iterative_reduce": ("delta", "bsp"),
    "sandblaster": ("gradient", "bsp"),
}
MODES = tuple(dict.fromkeys((*get_args(Mode), *MODE_ALIASES)))
OPTIMIZERS_OF_KEY = {
    "momentum": MOMENTUM_OPTIMIZERS,
    "beta1": ("adam", "adamw"),
    "beta2": ("adam", "adamw"),
    "decay": ("rmsprop",),
    "epsilon": ("adagrad", "rmsprop", "adam", "adamw"),
}
"""The optimizers that read a hyperparameter, unless all do."""
OPERATIONAL_SECTIONS = ("cluster", "launch", "device", "status", "checkpoint", "tracking")
"""The sections that do not affect the trained weights, and are therefore omitted from model files."""


class EarlyStoppingConfig(Section):
    """The `early_stopping` section of a recipe: when to stop before the last epoch.

    Attributes:
        patience: Stop after this many consecutive validations without improvement. Requires
            validation data. Validation runs after each epoch or, with a solver, after each
            minibatch.
        min_delta: A change of `metric` counts as an improvement only if it exceeds this.
        metric: The name of the validation metric to monitor. It also selects the best model.
        mode: Whether lower (`"min"`) or higher (`"max"`) values of `metric` are better. Required
            unless the metric is `"loss"` or `"accuracy"`.
        max_seconds: Stop after this many seconds of training, not counting validation.
        restore_best: When training is done, make the weights of the best validation the run's model,
            and test those weights instead of the final weights. Requires validation data.
    """

    patience: PositiveInt | None = None
    min_delta: Annotated[float, Field(ge=0)] = 0.0
    metric: MetricName = "loss"
    mode: Literal["min", "max"] | None = None
    max_seconds: Seconds | None = None
    restore_best: bool = False

    @model_validator(mode="after")
    def _check(self) -> Self:
        try:
            check_metric_mode(self.metric, self.mode)
        except ValueError as error:
            raise field_error("metric", str(error)) from None
        return self


def _class_weights(value: object) -> object:
    """Check the form of `train.class_weights`; integer classes are named by their digits."""
    if value is None or value == "balanced":
        return value
    if not isinstance(value, dict) or not all(
        isinstance(weight, Real) and 1 / MAX_CLASS_WEIGHT <= float(weight) <= MAX_CLASS_WEIGHT
        for weight in value.values()
    ):
        raise ValueError(
            'must be "balanced", or positive weights by class name, such as { fraud = 20 }, '
            f"not {value!r:.80}"
        )
    return {str(name): float(weight) for name, weight in value.items()}


ClassWeights = Annotated[
    Literal["balanced"] | dict[str, float] | None, BeforeValidator(_class_weights)
]


class TrainConfig(RunTrainConfig, Hyperparameters):
    """The `train` section of a recipe.

    Schedules count updates applied by the shards, not epochs. With deltas in SSP and ASP, they count
    whole minibatches, as in BSP.

    Attributes:
        batch_size: The examples in a minibatch, which the workers share. With batch normalization, a
            share has at least 16 examples, and further workers wait. Only a worker that pushes
            gradients in SSP or ASP takes a whole minibatch. With a `solver` it defaults to the whole
            training set, up to 2^20 examples.
        microbatches: The number of microbatches that each BSP step is split into. Defaults to one
            per worker, or four per worker with a `solver`. The default adapts to workers that come,
            go or differ in speed, except with local steps, persistent chains or a `solver`. With batch
            normalization, it leaves each microbatch 16 examples. Set it to get bit-identical results
            for any number of workers, and after failures.
        epochs: The number of passes over the training data. With a `solver` it defaults to 500.
        local_steps: The number of steps that a worker takes by itself between two pushes of each
            weight. The default is 10 in SSP, and `"auto"` in ASP, where a worker then exchanges deltas
            as often as it can. In BSP it is 1, which pushes gradients, or 10 in the mode `"delta"`.
            With a `solver`, the maximum number of passes over each of several minibatches, 20 by
            default.
        compression: Compresses the workers' pushes and pulls, with error feedback: `"bf16"` (2 times),
            `"int8"` (3.9 times), `"int4"` (7.5 times), `"int2"` (14 times), `"top_k"` or `"none"`.
            Results are then not bit-identical. Deltas in SSP and ASP have the default `"int2"`, and
            are compressed only between hosts.
        top_k_density: The fraction of the elements that `"top_k"` sends, in 4 bytes each.
        gradient_chunks: Computes each gradient in this many sequential chunks to save
            device memory. It does not change the batch size. In SSP and ASP, clipping applies to
            each chunk. Batch normalization uses the statistics of each chunk, which therefore needs
            at least 2 examples. Requires the mode `"gradient"`, which SSP and ASP use only if you
            name it.
        class_weights: Weights each example's loss by its class: `"balanced"` (inversely to the
            class's number of training rows), or a mapping by class name, such as `{ fraud = 20 }`, in
            which other classes have weight 1. The weights are scaled to a mean of 1 over the
            training rows. They apply to the training and validation losses, not to test metrics.
        optimizer: `"sgd"`, `"momentum"`, `"nesterov"`, `"adagrad"` (Duchi et al. 2011), `"rmsprop"`
            (Tieleman and Hinton 2012), `"adam"` (Kingma and Ba 2015) or `"adamw"` (Loshchilov and
            Hutter 2019). With local steps, the optimizer runs on the workers, and otherwise on the
            shards. In BSP, a worker's state is reset after each push, so that the result depends
            neither on the worker nor on resumes. In SSP and ASP, each worker keeps its own state, which
            checkpoints do not include.
        learning_rate: A number, a list of `[update, rate]` pairs, or a mapping with a `kind`:
            `"step"` or `"exponential"` (with `start`, `factor`, `every`), or `"cosine"` (with
            `start`, `end`, `steps`).
        warmup: The number of updates over which the learning rate ramps up linearly. A worker that
            pushes deltas in SSP or ASP counts them from its own start.
        momentum: For `"momentum"` and `"nesterov"`: a number, or a list of `[update, momentum]`
            pairs. If several workers push gradients in SSP or ASP, a higher learning rate takes its
            place. For a sparse model in SSP and ASP, the default is 0.
        beta1: Adam's decay rate for the first moment. For a sparse model in SSP and ASP, the default is
            0.5.
        beta2: Adam's decay rate for the second moment.
        decay: RMSProp's decay rate for the squared gradient.
        epsilon: Added to the denominator of the adaptive optimizers for numerical stability.
        weight_decay: Adds `weight_decay * weights` to the gradient, after clipping. In `"adamw"`
            the decay is decoupled, and applied to the weights directly.
        l1: Adds `l1 * sign(weights)` to the gradient.
        reset_every: Zeroes the optimizer's state at this interval of updates, which lets AdaGrad's
            step size recover. A worker that pushes deltas counts its own steps. Not available with
            local steps in BSP.
        solver: A full-batch method to use instead of `optimizer`: `"lbfgs"`, `"cg"` (nonlinear
            conjugate gradient) or `"line_gradient_descent"`. It minimizes the sum of the losses
            plus the `l2` penalty. Requires BSP and the mode `"gradient"`.
        l2: With a `solver`, adds `l2 / 2` times the squared norm of the weights, excluding biases,
            to the objective.
        clip_value: Clips each element of the mean gradient to this magnitude, before `clip_norm`.
        clip_norm: Clips the L2 norm of the mean gradient over all trainable weights. In BSP the
            shards clip the whole step, whatever its number of microbatches. In SSP, ASP and the
            modes with local steps, a worker clips each of its minibatches.
        row_slices: The number of slices of a model with sparse layers, and so the largest number of
            shards that can share its rows. Each slice adds a little time to every step. A resumed run
            cannot change it.
        max_restarts: The number of automatic restarts from the latest checkpoint after all replicas
            of a slice are lost.
    """

    batch_size: Annotated[int, Field(gt=0, le=MAX_BATCH_SIZE)] = DEFAULT_BATCH_SIZE
    epochs: Annotated[int, Field(gt=0, le=MAX_EPOCHS)] = 5
    local_steps: LocalSteps = 1
    gradient_chunks: Annotated[int, Field(gt=0, le=MAX_BATCH_SIZE)] = 1
    class_weights: ClassWeights = None
    optimizer: OptimizerName = "momentum"
    solver: SolverName | None = None
    l2: Annotated[float, Field(ge=0, le=1e30)] = 0.0
    clip_value: Limit | None = None
    clip_norm: Limit | None = None
    row_slices: Annotated[int, Field(gt=0, le=MAX_SLICES)] = DEFAULT_ROW_SLICES

    @model_validator(mode="after")
    def _check(self) -> TrainConfig:
        if self.solver is not None:
            self._set_default("epochs", DEFAULT_SOLVER_EPOCHS)
            self._set_default("batch_size", MAX_BATCH_SIZE)
            self._set_default("local_steps", DEFAULT_SOLVER_LOCAL_STEPS)
            for key in ("clip_value", "clip_norm"):
                if getattr(self, key) is not None:
                    raise field_error(key, "cannot be combined with train.solver")
        elif self.l2:
            raise field_error(
                "l2", "requires train.solver: for an optimizer, use train.weight_decay"
            )
        if self.microbatches is not None and self.solver is None:
            self._set_default("batch_size", max(DEFAULT_BATCH_SIZE, self.microbatches))
        if self.microbatches is not None and self.microbatches > self.batch_size:
            raise field_error(
                "microbatches", f"must not exceed train.batch_size ({self.batch_size})"
            )
        return self

    def updates_per_epoch(self, examples: int) -> int:
        """Return the number of updates in one pass over ``examples`` training examples."""
        return -(-examples // (self.batch_size * self.first_local_steps))

    def build_optimizer(self) -> Optimizer:
        """Return the specification of the optimizer and its schedule, for shards and workers."""
        hyperparameters = {key: getattr(self, key) for key in Hyperparameters.model_fields}
        # Unlike the constructor, model_validate accepts hyperparameters that the optimizer ignores.
        return Optimizer.model_validate({"name": self.optimizer, **hyperparameters})


def _check_mode(value: object) -> object:
    if value not in MODES:
        raise ValueError(f"must be one of {', '.join(MODES)}, not {value!r}")
    return value


def _expand_async(value: object) -> object:
    return "asp" if isinstance(value, str) and value == "async" else value


class _LeadingKeys(Section):
    """The keys of `Recipe` that are listed and saved first; pydantic orders fields by base class."""

    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")] = "recipe"
    seed: Annotated[int, Field(ge=0, le=2**63 - 1)] = 0
    consistency: Annotated[Consistency, BeforeValidator(_expand_async)] = "bsp"
    staleness: Annotated[int, Field(ge=0, le=1_000_000)] = 4
    model: ModelConfig
    data: DataConfig


class Recipe(RunSettings, _LeadingKeys):
    """The complete configuration of one training run, as returned by `load_recipe`.

    Attributes:
        name: The recipe's name, from which runs are named. Defaults to the file name without its
            suffix.
        seed: The seed of the initial weights, the order of examples and all other training
            randomness.
        consistency: `"bsp"` (bulk synchronous parallel), `"ssp"` (stale synchronous parallel: Ho et
            al. 2013) or `"asp"` (asynchronous parallel), for which `"async"` is an alias.
        staleness: In SSP, the number of pushes of the whole model that a worker may be ahead of the
            slowest one.
        mode: What workers push, which usually follows from `consistency` and `train.local_steps`.
            `"gradient"`: each minibatch's gradient, as in plain BSP or with sparse layers. `"delta"`:
            the new weights minus the old ones, after local steps. There are three presets:
            `"hogwild"` is `"gradient"` with ASP, `"iterative_reduce"` is `"delta"` with BSP, and
            `"sandblaster"` is `"gradient"` with BSP and `train.solver`, by default L-BFGS.
        model: The architecture, loss and initialization.
        data: The dataset and its preprocessing.
        train: The optimizer, batch size and number of epochs.
        pretrain: Layer-wise unsupervised pretraining.
        cluster: The peers, replication and timeouts.
        launch: The cluster manager that starts the peers, and their resources.
        device: The OpenCL device.
        status: The status page.
        checkpoint: The checkpoint interval and retention.
        early_stopping: When to stop before the last epoch.
        tracking: TensorBoard and MLflow.
    """

    LOCATION_KEYS: ClassVar[str] = rf"{RunSettings.LOCATION_KEYS}|data\.({'|'.join(PATH_KEYS)})$"
    MUTABLE_KEYS: ClassVar[str] = (
        rf"{RunSettings.MUTABLE_KEYS}|early_stopping\.|staleness$|pretrain\.(learning_rate|momentum)$"
        r"|train\.(epochs|batch_size|learning_rate|warmup|momentum|beta1|beta2|decay|epsilon"
        r"|weight_decay|l1|reset_every|clip_value|clip_norm)(\.|$)"
    )

    mode: Annotated[Mode, BeforeValidator(_check_mode)] = "gradient"
    train: TrainConfig = Field(default_factory=TrainConfig)
    pretrain: PretrainConfig = Field(default_factory=PretrainConfig)
    early_stopping: EarlyStoppingConfig = Field(default_factory=EarlyStoppingConfig)

    @model_validator(mode="before")
    @classmethod
    def _expand_mode_alias(cls, values: Any) -> Any:
        """Replace a mode alias by the mode and consistency that it stands for."""
        if not isinstance(values, dict):
            return values
        alias = values.get("mode")
        if not isinstance(alias, str) or alias not in MODE_ALIASES:
            return values
        mode, consistency = MODE_ALIASES[alias]
        if _expand_async(values.get("consistency", consistency)) != consistency:
            raise field_error(
                "consistency",
                f'mode "{alias}" requires "{consistency}", not "{values["consistency"]}"',
            )
        values = {**values, "mode": mode, "consistency": consistency}
        train = values.get("train", {})
        if alias == "sandblaster" and isinstance(train, dict):
            values["train"] = {"solver": "lbfgs", **train}
        return values

    @model_validator(mode="after")
    def _check(self) -> Recipe:
        if self.model.reads_ids:
            data = self.data
            is_tabular = not data.needs_listing and data.kind in TABULAR_FORMATS
            if is_tabular and "sparse" not in data.model_fields_set:
                self.__dict__["data"] = data.model_copy(update={"sparse": True})
        self.__dict__["train"] = self.train.model_copy()  # another recipe may share the section
        self._set_mode_defaults()
        for key, broken, text in self._rules():
            if broken:
                raise field_error(key, text)
        return self

    def _set_mode_defaults(self) -> None:
        """Let workers push deltas if they are asynchronous or take local steps, and choose those steps.

        A model with sparse layers must push gradients, so its optimizer must bear stale ones.
        """
        train = self.train
        if train.local_steps == "auto":  # which only ASP has
            self._set_default("consistency", "asp")
        is_asynchronous = self.consistency != "bsp"
        if self.model.reads_ids:
            for key, value in STALE_MOMENTUM.items() if is_asynchronous else ():
                train._set_default(key, value)
        elif is_asynchronous or (train.local_steps != 1 and train.solver is None):
            self._set_default("mode", "delta")
        if self.mode == "delta":
            train._set_default(
                "local_steps", "auto" if self.consistency == "asp" else MIN_LOCAL_STEPS
            )
        if self.has_async_deltas:
            train._set_default("compression", DELTA_CODEC)

    def unused_keys(self) -> dict[str, str]:
        """Return the keys that cannot affect this run whatever their value, each with the reason."""
        train = self.train
        unused = {}
        if self.consistency != "ssp":
            unused["staleness"] = f"only SSP has a bound, and this is {self.consistency.upper()}"
        if self.consistency != "bsp":
            unused["train.microbatches"] = "only BSP splits a minibatch among the workers"
        if not self.model.reads_ids:
            unused["train.row_slices"] = "the model has no sparse layers"
        for key, optimizers in OPTIMIZERS_OF_KEY.items():
            if train.optimizer not in optimizers:
                names = " or ".join(optimizers)
                unused[f"train.{key}"] = (
                    f"{train.optimizer} does not use it: set train.optimizer to {names}"
                )
        if train.solver is not None:
            for key in ("optimizer", *Hyperparameters.model_fields):
                unused[f"train.{key}"] = (
                    "it belongs to an optimizer, and train.solver replaces that"
                )
        return unused

    @property
    def has_async_deltas(self) -> bool:
        """True if workers push deltas in SSP or ASP."""
        return self.mode == "delta" and self.consistency != "bsp"

    def _rules(self) -> Iterator[tuple[str, object, str]]:
        """Yield each rule for combining keys as (key at fault, whether the rule is broken, message)."""
        train = self.train
        pretrain = self.pretrain
        mode = self.mode
        excludes = "cannot be combined with"
        if self.model.reads_ids:
            for index, layer in enumerate(self.model.layers):
                empty = layer.type in SPARSE_TYPES and layer.frozen and self.model.weights is None
                text = "requires model.weights: a frozen sparse layer gets no new rows"
                yield f"model.layers.{index}.frozen", empty, text
            # In the other modes and methods, one process would need all weights.
            text = f'sparse layers require "gradient", in BSP, SSP or ASP, not "{mode}"'
            yield "mode", mode != "gradient", text
            yield "train.solver", train.solver, f"{excludes} sparse layers: remove it"
            yield "pretrain.method", pretrain.method, f"{excludes} sparse layers: remove it"
        for key, required in (("consistency", "bsp"), ("mode", "gradient")):
            other = getattr(self, key) != required
            requires = f'requires {key} = "{required}"'
            remedy = "to use an optimizer instead, add --set train.solver=none --set train.l2=0"
            yield "train.solver", train.solver and other, f"{requires}; {remedy}"
            remedy = "otherwise remove it and set pretrain.k"
            yield "pretrain.persistent", pretrain.persistent and other, f"{requires}: {remedy}"
        yield "train.solver", train.solver and pretrain.method, f"{excludes} pretrain.method"
        yield "train.compression", train.compression and train.solver, f"{excludes} train.solver"
        if (mode, self.consistency) != ("delta", "asp"):
            text = '"auto" requires deltas in ASP: use --consistency asp, in its default mode'
            yield "train.local_steps", train.local_steps == "auto", text
        if mode == "gradient":
            text = (
                'more than 1 needs deltas, but the mode, or that of the resumed run, is "gradient"'
            )
            if self.model.reads_ids:
                text = "a model with sparse layers cannot take local steps"
            yield "train.local_steps", train.local_steps != 1 and not train.solver, text
        else:
            text = 'requires mode = "gradient"'
            if self.has_async_deltas:
                text += ", whose stale gradients can ruin a model: lower train.batch_size instead"
            yield "train.gradient_chunks", train.gradient_chunks != 1, text
        if mode == "delta" and self.consistency == "bsp":
            reason = "BSP resets the workers' optimizer after every push"
            yield "train.reset_every", train.reset_every, f"{excludes} local steps: {reason}"

    @property
    def scheduled_train(self) -> TrainConfig:
        """The `train` section to use when computing the learning rate schedule.

        With asynchronous deltas, a schedule counts every minibatch, so ``local_steps`` is 1 there.
        """
        update = {"local_steps": 1} if self.has_async_deltas else {}
        return self.train.model_copy(update=update)

    def dump_explicit(self) -> dict[str, Any]:
        """Return the keys that were set explicitly, as JSON-serializable values."""
        return self.model_dump(mode="json", exclude_unset=True)

    def dump_for_file(self) -> dict[str, Any]:
        """Return `dump_explicit` without the `unused_keys`, which a recipe file must not have."""
        document = self.dump_explicit()
        for key in self.unused_keys():
            section, _, name = key.rpartition(".")
            (document.get(section, {}) if section else document).pop(name, None)
        if self.has_async_deltas and self.train.compression is None:
            document["train"]["compression"] = "none"  # TOML has no null
        return document

    def dump_for_model(self) -> dict[str, object]:
        """Return the keys that determine the weights, for storing in the model file.

        File paths and operational keys are omitted, so that equivalent runs write identical files.
        The run's result has the full recipe.
        """
        values = self.model_dump(mode="json", exclude={*OPERATIONAL_SECTIONS})
        del values["train"]["max_restarts"]
        data = {key: value for key, value in values["data"].items() if key not in PATH_KEYS}
        model = {key: value for key, value in values["model"].items() if key != "weights"}
        return {**values, "data": {**data, "source": self.data.kind}, "model": model}
