"""A model's computation graph, and the builder that creates it from layer configurations.

A vertex is one `BaseLayer` with references to its inputs. A configured layer can expand to several
vertices (`self_attention`) or to none (`reshape`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.schema import IdSchema
from nodes.builtin.models.config import Loss
from nodes.builtin.models.layer_config import SPARSE_TYPES, LayerConfig
from nodes.builtin.models.layers.interface import BaseLayer, Shape
from nodes.builtin.models.layers.merging import SliceLayer
from nodes.builtin.models.layers.wrappers import time_distributed
from nodes.errors import ModelError
from paramserver_kernels.errors import KernelError

INPUT_VERTEX = -1
"""The vertex index that stands for the model's input."""
MAX_LAYERS = 4096
INPUT_NAME = "input"
"""The name by which layers refer to the model's input or, inside a block, to the block's input."""


class VertexRef(NamedTuple):
    """A reference to a vertex's output or to the model's input.

    Attributes:
        vertex: The vertex index, or `INPUT_VERTEX`.
        shape: The per-example shape in which the consumer reads the values.
    """

    vertex: int
    shape: Shape

    @property
    def size(self) -> int:
        """The number of elements per example."""
        return math.prod(self.shape)


@dataclass(frozen=True)
class Vertex:
    """One node of a model's computation graph.

    Attributes:
        name: The unique name, which is part of the weights' tensor names.
        type: The configured layer type that created the vertex.
        layer: The operation.
        sources: The inputs.
        frozen: True if the weights are not trained.
        layer_index: The index of the configured layer, with blocks expanded. It selects the random
            stream of the initial weights.
    """

    name: str
    type: str
    layer: BaseLayer
    sources: tuple[VertexRef, ...]
    frozen: bool
    layer_index: int


@dataclass(frozen=True, slots=True)
class Head:
    """An output of a model.

    Attributes:
        source: The vertex output that the loss reads.
        loss: The loss function.
        weight: The factor of this loss in the total loss.
    """

    source: VertexRef
    loss: Loss
    weight: float


def feature_indices(vertices: Sequence[Vertex], source: VertexRef) -> npt.NDArray[np.intp] | None:
    """Return which of the model's input features `source` holds, as their indices.

    The result is None if the values have passed through any layer other than a slice.
    """
    if source.vertex == INPUT_VERTEX:
        return np.arange(source.size)
    layer = vertices[source.vertex].layer
    sources = vertices[source.vertex].sources
    if (
        not isinstance(layer, SliceLayer)
        or (indices := feature_indices(vertices, sources[0])) is None
    ):
        return None
    return indices.reshape(layer.inputs).take(range(layer.start, layer.stop), layer.axis).ravel()


@dataclass
class GraphBuilder:
    """Builds the vertices of a model from layer configurations.

    Attributes:
        build: Adds the vertices of one layer and returns its output.
        output_units: The default `units` of an output layer: the number of classes or targets.
        features: The number of dense features of an example.
        ids: The description of an example's ids, if the data has ids.
        is_binary: True if the outputs are the logits of two classes.
        warm_start: True if the weights start from those of another model.
        vertices: The vertices so far, in topological order.
        layer_index: The number of configured layers built so far.
        steps: Inside a time-distributed block, its number of time steps. Layers and sources there
            have the shapes of one step.
    """

    build: Callable[[LayerScope, LayerConfig], VertexRef]
    output_units: int
    features: int
    ids: IdSchema | None
    is_binary: bool
    warm_start: bool
    vertices: list[Vertex] = field(default_factory=list)
    layer_index: int = 0
    steps: int | None = None

    def add_layers(
        self,
        layers: Sequence[LayerConfig],
        inputs: Mapping[str, VertexRef],
        outputs: Container[str],
        *,
        key: str = "model.layers",
        prefix: str = "",
        frozen: bool = False,
    ) -> dict[str, VertexRef]:
        """Add the vertices of a list of layers.

        Args:
            layers: The layers, in topological order.
            inputs: The available inputs by name. A single input is the first layer's default.
            outputs: The names of the model's output layers.
            key: The recipe key of `layers`, for error messages.
            prefix: Prepended to the vertex names.
            frozen: True inside a frozen block.

        Returns:
            The source for each input and layer name; the last entry is the last layer's.

        Raises:
            ModelError: A layer does not accept its inputs. The message names its key and shapes.
        """
        sources = dict(inputs)
        last = next(iter(inputs.values())) if len(inputs) == 1 else None
        for index, config in enumerate(layers):
            name = config.name or str(index)
            where = f"{key}.{index}" + (f" ({config.name})" if config.name else "")
            if name in sources:
                raise ModelError(f"{where}: another layer or input already has this name")
            if config.inputs is None and last is None and config.type not in SPARSE_TYPES:
                raise ModelError(f"{where}: inputs is required (available: {', '.join(inputs)})")
            unknown = [ref for ref in config.inputs or () if ref not in sources]
            if unknown:
                raise ModelError(
                    f"{where}: input {unknown[0]!r} is not an earlier layer (available: "
                    f"{', '.join(sources)})"
                )
            named = tuple(sources[ref] for ref in config.inputs or ())
            scope = LayerScope(
                self,
                config.type,
                where,
                prefix + name,
                named or ((last,) if last is not None else ()),
                is_output=name in outputs,
                frozen=frozen or bool(config.frozen),
            )
            if self.layer_index >= MAX_LAYERS:
                raise ModelError(
                    f"{where}: more than {MAX_LAYERS:,} layers: reduce the blocks' repeat"
                )
            try:
                last = self.build(scope, config)
            except KernelError as error:
                raise ModelError(f"{where}: {error}") from None
            if config.type != "block":
                self.layer_index += 1
            sources[name] = last
        return sources


@dataclass(frozen=True)
class LayerScope:
    """The context in which one configured layer is added to the graph.

    Attributes:
        builder: The graph under construction.
        type: The layer type.
        key: The layer's recipe key, for error messages.
        name: The layer's name, with the prefixes of its enclosing blocks.
        inputs: The layer's inputs.
        is_output: True if the layer is an output of the model.
        frozen: True if the layer or an enclosing block is frozen.
    """

    builder: GraphBuilder
    type: str
    key: str
    name: str
    inputs: tuple[VertexRef, ...]
    is_output: bool
    frozen: bool

    def single_input(self) -> VertexRef:
        """Return the layer's only input, or raise ModelError if it does not have exactly one."""
        if len(self.inputs) != 1:
            raise self.error(f"expects one input, got {len(self.inputs)}")
        return self.inputs[0]

    def sequence_shape(self, source: VertexRef, consumer: str) -> tuple[int, int]:
        """Return the (steps, features) of `source`, or raise ModelError if it is not a sequence."""
        if len(source.shape) != 2:
            raise self.error(
                f"{consumer} expects a sequence [steps, features], got {list(source.shape)}"
            )
        return source.shape[0], source.shape[1]

    def add(self, layer: BaseLayer, *sources: VertexRef, suffix: str = "") -> VertexRef:
        """Add a vertex that applies `layer` to `sources`, and return its output.

        If a configured layer expands to several vertices, `suffix` gives each a unique name.
        """
        name = f"{self.name}.{suffix}" if suffix else self.name
        vertices = self.builder.vertices
        outputs = layer.outputs
        steps = self.builder.steps
        if steps is not None:
            layer = time_distributed(layer, steps)
            sources = tuple(VertexRef(one.vertex, (steps, *one.shape)) for one in sources)
        vertices.append(
            Vertex(name, self.type, layer, sources, self.frozen, self.builder.layer_index)
        )
        return VertexRef(len(vertices) - 1, outputs)

    def error(self, text: str) -> ModelError:
        """Return a ModelError whose message starts with this layer's key."""
        return ModelError(f"{self.key}: {text}")
