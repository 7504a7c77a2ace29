"""The recipe's `model` section."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field, Strict, model_serializer, model_validator

from nodes.builtin.models.layer_config import SPARSE_TYPES, LayerConfig, Name, ShapeConfig
from paramserver.config import FilePath, Section, field_error

Loss = Literal[
    "cross_entropy", "mean_squared_error", "mean_absolute_error", "binary_cross_entropy", "hinge"
]
CLASSIFICATION_LOSSES: tuple[Loss, ...] = ("cross_entropy", "hinge")
"""The losses that take class labels. All others take numeric targets."""
DISTANCE_LOSSES: tuple[Loss, ...] = ("mean_squared_error", "mean_absolute_error")
"""The losses that compare a model's output directly with the target. All others take logits."""
TASK_LOSSES: dict[str, tuple[Loss, ...]] = {
    "classification": CLASSIFICATION_LOSSES,
    "regression": (*DISTANCE_LOSSES, "binary_cross_entropy"),
    "multilabel": ("binary_cross_entropy",),
}
"""The losses that each `data.task` can use. The first is its default."""
Init = Literal[
    "glorot", "glorot_normal", "he", "he_normal", "lecun", "lecun_normal", "uniform", "normal", "zero"
]  # fmt: skip


class OutputConfig(Section):
    """One entry of `model.outputs`, for a model with multiple outputs.

    Attributes:
        layer: The name of the output layer or, if it has none, its index as a string.
        loss: The output's loss; see `ModelConfig.loss`.
        weight: The factor of this loss in the total loss.
    """

    layer: Name
    loss: Loss | None = None
    weight: Annotated[float, Field(gt=0, le=1e6)] = 1.0


class ModelConfig(Section):
    """The `model` section of a recipe: a sequential stack or a directed acyclic graph of layers.

    Each layer reads the previous layer's output, unless its `inputs` name earlier layers. An output
    layer may have an activation only if `loss` is set to a mean squared or absolute error: the other
    losses take logits.

    Attributes:
        layers: The layers, in topological order. See `LayerConfig`.
        input_shape: The shape of one example as the first layer sees it, such as `[channels,
            height, width]` for a convolution. Its product must equal the number of features.
            Defaults to the data's shape.
        inputs: Names and shapes of multiple inputs, which split an example's features in this
            order. By default there is one input, named `"input"`. It cannot be combined with
            `input_shape`.
        outputs: Multiple outputs, for regression only. They split the targets in this order, one
            target per unit. By default the last layer is the only output. It cannot be combined with
            `loss`.
        loss: For classification, `"cross_entropy"` (the default; includes the softmax) or
            `"hinge"`. For regression, `"mean_squared_error"` (the default), `"mean_absolute_error"`
            or `"binary_cross_entropy"` (includes the sigmoid), which is the only loss of a
            multi-label classification.
        init: The weight initializer. `"glorot"` (Glorot and Bengio 2010), `"he"` (He et al. 2015)
            and `"lecun"` (LeCun et al. 1998) are uniform; with the suffix `_normal` they are normal
            with the same variance. `"uniform"` and `"normal"` require `init_scale`. `"zero"` sets
            all weights to 0. Biases always start at 0.
        init_scale: The bound of `"uniform"`, or the standard deviation of `"normal"`.
        weights: A safetensors file to warm-start from, such as a trained model. Tensors that match
            by name and shape are loaded, as are the rows of sparse layers that match by name and
            dimension; the rest are initialized by `init`.
    """

    layers: Annotated[tuple[LayerConfig, ...], Strict(False), Field(min_length=1, max_length=2048)]
    input_shape: ShapeConfig | None = None
    inputs: dict[Name, ShapeConfig] | None = None
    outputs: (
        Annotated[tuple[OutputConfig, ...], Strict(False), Field(min_length=1, max_length=64)]
        | None
    ) = None
    loss: Loss | None = None
    init: Init = "glorot"
    init_scale: Annotated[float, Field(gt=0, le=1e3)] | None = None
    weights: FilePath | None = None

    @property
    def output_configs(self) -> tuple[OutputConfig, ...]:
        """The configured outputs; by default, the last layer."""
        last = len(self.layers) - 1
        return self.outputs or (OutputConfig(layer=self.layers[last].name or str(last)),)

    @property
    def output_names(self) -> set[str]:
        """The names of the output layers."""
        return {output.layer for output in self.output_configs}

    @property
    def reads_ids(self) -> bool:
        """True if the model has a sparse layer."""
        return any(layer.type in SPARSE_TYPES for layer in self.layers)

    @model_validator(mode="after")
    def _check(self) -> ModelConfig:
        names = [layer.name or str(index) for index, layer in enumerate(self.layers)]
        unknown = sorted(self.output_names - set(names))
        if unknown:
            raise field_error(
                "outputs", f"no layer is named {unknown[0]!r} (available: {', '.join(names)})"
            )
        losses = {output.layer: output.loss or self.loss for output in self.output_configs}
        for index, layer in enumerate(self.layers):
            is_output = (layer.name or str(index)) in self.output_names
            if layer.type == "dense" and layer.units is None and not is_output:
                raise field_error(
                    f"layers.{index}.units", "missing: only an output layer may omit it"
                )
            takes_logits = is_output and losses[names[index]] not in DISTANCE_LOSSES
            if takes_logits and layer.activation not in (None, "identity"):
                raise field_error(
                    f"layers.{index}.activation",
                    "not allowed in an output layer: the loss expects logits (cross_entropy "
                    "applies softmax itself)",
                )
        scaled = self.init in ("uniform", "normal")
        if scaled != (self.init_scale is not None):
            raise field_error(
                "init_scale",
                f'missing: required by init "{self.init}"'
                if scaled
                else 'applies only to init "uniform" and "normal"',
            )
        if self.inputs is not None and self.input_shape is not None:
            raise field_error("input_shape", "cannot be combined with model.inputs")
        if self.outputs is not None and self.loss is not None:
            raise field_error("loss", "cannot be combined with model.outputs: set it per output")
        return self

    @model_serializer(mode="wrap")
    def _dump(self, handler: Any) -> dict[str, object]:
        """Serialize the section, omitting the rarely used keys that are unset."""
        values: dict[str, object] = handler(self)
        rare = ("inputs", "outputs", "init_scale", "weights")
        return {key: value for key, value in values.items() if value is not None or key not in rare}
