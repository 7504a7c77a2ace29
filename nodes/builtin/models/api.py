"""The Python API for defining models, with the same keys as a recipe's `model` section."""

from __future__ import annotations

from typing import Any

from pydantic import ValidationError

from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.layer_config import LayerConfig, LayerType
from nodes.errors import ModelError
from paramserver.base import to_builtin
from paramserver.config import format_first_error


class Layer(LayerConfig):
    """One layer of a `Sequential` or `Graph` model.

    Args:
        type: The layer type, such as `"dense"`, `"conv2d"` or `"dropout"`.
        **keys: The type's keys, such as `units` or `activation`. `LayerConfig` lists all types and
            keys.

    Raises:
        ModelError: A key is unknown, invalid, missing, or does not apply to this type.

    Examples:
        >>> Layer(units=64, activation="tanh").type
        'dense'
        >>> Layer("conv2d", filters=32, kernel_size=3).kernel_size
        (3, 3)
    """

    def __init__(self, type: LayerType = "dense", **keys: Any) -> None:
        try:
            super().__init__(type=to_builtin(type), **to_builtin(keys))
        except ValidationError as error:
            raise ModelError(f"layer {type}: {format_first_error(error, LayerConfig)}") from None


class Graph(ModelConfig):
    """A model whose layers form a directed acyclic graph. Pass it to `train` as `model`.

    Each layer reads the layers named in its `inputs`, or else the previous layer. Shapes are
    checked later, when the model is built for a dataset.

    Args:
        *layers: The layers, in topological order. The last one is the output, unless `outputs` is
            given.
        **keys: Other keys of the `model` section, such as `loss`, `init`, `inputs` or `outputs`.
            `ModelConfig` lists them all.

    Raises:
        ModelError: A key is unknown or invalid, or an output layer has an activation.

    Examples:
        >>> residual = Graph(
        ...     Layer(name="first", units=64),
        ...     Layer(name="second", units=64),
        ...     Layer("add", inputs=["first", "second"]),
        ...     Layer(),
        ... )
    """

    def __init__(self, *layers: LayerConfig, **keys: Any) -> None:
        try:
            super().__init__(layers=layers, **to_builtin(keys))
        except ValidationError as error:
            raise ModelError(f"model.{format_first_error(error, ModelConfig)}") from None


class Sequential(Graph):
    """A model in which each layer reads the previous layer's output. Pass it to `train` as `model`.

    Args:
        *layers: The layers, in order. The last one is the output: a bare `Layer()` is a dense layer
            with one unit per class or target.
        **keys: Other keys of the `model` section, such as `loss`, `init` or `input_shape`.
            `ModelConfig` lists them all.

    Raises:
        ModelError: A key is unknown or invalid, the last layer has an activation, or a layer sets
            `inputs`.

    Examples:
        >>> model = Sequential(Layer(units=64), Layer("dropout", rate=0.2), Layer())
    """

    def __init__(self, *layers: LayerConfig, **keys: Any) -> None:
        super().__init__(*layers, **keys)
        for index, layer in enumerate(self.layers):
            if layer.inputs is not None:
                raise ModelError(
                    f"model.layers.{index}.inputs: not allowed in Sequential: use Graph"
                )
