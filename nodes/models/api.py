"""Models written in Python, with the same keys as in a recipe.

nodes.Sequential(nodes.Layer("dense", units=64), nodes.Layer("dropout", rate=0.2), nodes.Layer())
nodes.Graph(
    nodes.Layer("dense", name="wide", units=64),
    nodes.Layer("dense", name="deep", units=64, inputs=["wide"]),
    nodes.Layer("add", inputs=["wide", "deep"]),
    nodes.Layer(),
)
"""

from __future__ import annotations

from typing import Any

from pydantic import ValidationError

from nodes.errors import ModelError
from nodes.models.config import ModelConfig
from nodes.models.layer_config import LayerConfig, LayerType
from paramserver.config.error_messages import format_first_error


class Layer(LayerConfig):
    """One layer of a model, dense unless ``type`` says another.

    Raises:
        ModelError: a key is unknown, or not for this type; one line that names it.
    """

    def __init__(self, type: LayerType = "dense", **keys: Any) -> None:
        try:
            super().__init__(type=type, **keys)
        except ValidationError as error:
            raise ModelError(f"layer {type}: {format_first_error(error, LayerConfig)}") from None


class Graph(ModelConfig):
    """A model whose layers name their ``inputs``; keys are those of a recipe's section ``model``.

    Raises:
        ModelError: the layers make no model; one line that names the key.
    """

    def __init__(self, *layers: LayerConfig, **keys: Any) -> None:
        try:
            super().__init__(layers=layers, **keys)
        except ValidationError as error:
            raise ModelError(f"model.{format_first_error(error, ModelConfig)}") from None


class Sequential(Graph):
    """A model whose layers take the one before.

    Raises:
        ModelError: as `Graph`, or a layer names inputs.
    """

    def __init__(self, *layers: LayerConfig, **keys: Any) -> None:
        super().__init__(*layers, **keys)
        for index, layer in enumerate(self.layers):
            if layer.inputs is not None:
                raise ModelError(f"model.layers.{index}.inputs: only a nodes.Graph has them")
