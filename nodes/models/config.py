"""The recipe's ``model`` section."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field, Strict, model_serializer, model_validator

from nodes.models.layer_config import LayerConfig, Name, ShapeConfig
from paramserver.config.sections import FilePath, Section, field_error

Loss = Literal[
    "cross_entropy", "mean_squared_error", "mean_absolute_error", "binary_cross_entropy", "hinge"
]
CLASSIFICATION_LOSSES: tuple[Loss, ...] = ("cross_entropy", "hinge")
"""The losses of classifications; the others compare numbers."""
Init = Literal[
    "glorot",
    "glorot_normal",
    "he",
    "he_normal",
    "lecun",
    "lecun_normal",
    "uniform",
    "normal",
    "zero",
]


class OutputConfig(Section):
    """One output of several: a layer by its name, its loss, and the weight of that in the sum."""

    layer: Name
    loss: Loss | None = None
    weight: Annotated[float, Field(gt=0, le=1e6)] = 1.0


class ModelConfig(Section):
    """A network: a stack of layers, or a graph of them.

    In a stack each layer takes the one before it. In a graph ``inputs`` of a layer name those that it
    takes; they stand above it. The data is called "input", unless ``inputs`` gives names and shapes to
    several inputs, which are an example's features in this order.

    ``input_shape`` is the shape of the first layer's input: [channels, height, width] for convolution
    and pooling, with as many numbers as the data has features. It is the data's own shape unless
    given.

    The last layer, or each of ``outputs``, has no activation, since losses take plain numbers.
    ``loss`` is cross_entropy (which applies softmax itself) in a classification and mean_squared_error in a
    regression, and need not be given. Several outputs share the targets of a regression: each takes as
    many as it has units, in this order.

    ``weights`` is a safetensors file to begin with, as a trained model's: each tensor goes to the layer
    that has one of its name and shape.

    ``init`` draws the other first weights: uniformly with the variance of Glorot and Bengio (2010), He
    et al. (2015) or LeCun et al. (1998), or normally with the same; or "uniform" within ``init_scale``
    of 0, "normal" with that deviation, or "zero". Biases are zero.
    """

    layers: Annotated[tuple[LayerConfig, ...], Strict(False), Field(min_length=1, max_length=256)]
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
        """The outputs: those that are given, or else the last layer."""
        last = len(self.layers) - 1
        return self.outputs or (OutputConfig(layer=self.layers[last].name or str(last)),)

    @model_validator(mode="after")
    def _check(self) -> ModelConfig:
        ends = {output.layer for output in self.output_configs}
        names = [layer.name or str(index) for index, layer in enumerate(self.layers)]
        unknown = sorted(ends - set(names))
        if unknown:
            raise field_error(
                "outputs", f"no layer is called {unknown[0]!r}; there are {', '.join(names)}"
            )
        for index, layer in enumerate(self.layers):
            ending = (layer.name or str(index)) in ends
            if layer.type == "dense" and layer.units is None and not ending:
                raise field_error(
                    f"layers.{index}.units", "missing: only the last layer may leave it out"
                )
            if ending and layer.activation not in (None, "identity"):
                raise field_error(
                    f"layers.{index}.activation",
                    "must be left out in the last layer: the loss takes plain numbers (cross_entropy "
                    "applies softmax itself)",
                )
        scaled = self.init in ("uniform", "normal")
        if scaled != (self.init_scale is not None):
            raise field_error(
                "init_scale",
                f'missing: init "{self.init}" needs it'
                if scaled
                else 'is for init "uniform" and "normal" alone',
            )
        if self.inputs is not None and self.input_shape is not None:
            raise field_error(
                "input_shape", "must be left out with inputs, which have their own shapes"
            )
        if self.outputs is not None and self.loss is not None:
            raise field_error("loss", "must be left out with outputs, which have their own losses")
        return self

    @model_serializer(mode="wrap")
    def _dump(self, handler: Any) -> dict[str, object]:
        """Leave out what only some models have, if it is not given."""
        values: dict[str, object] = handler(self)
        rare = ("inputs", "outputs", "init_scale", "weights")
        return {key: value for key, value in values.items() if value is not None or key not in rare}
