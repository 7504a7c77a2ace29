"""A model: a graph of layers over one flat vector of float32 parameters."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data import Dataset
from nodes.errors import ModelError
from nodes.models.backward_plan import BackwardPlan
from nodes.models.builders import build
from nodes.models.checks import check_data, check_outputs, check_trainable
from nodes.models.config import CLASSIFICATION_LOSSES, Loss, ModelConfig
from nodes.models.graph import INPUT_NAME, INPUT_VERTEX, GraphBuilder, Source, Vertex
from nodes.models.initialization import draw
from nodes.models.layers import Layer, Shape, Slice, Weight
from paramserver.base.arrays import Floats

MAX_ACTIVATION_ELEMENTS = 1 << 25
"""Elements: 128 MiB in float32."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """One parameter's place in the flat vector; ``offset`` counts elements."""

    name: str
    offset: int
    shape: Shape

    @property
    def size(self) -> int:
        """How many elements it has."""
        return math.prod(self.shape)


@dataclass(frozen=True, slots=True)
class Output:
    """An output of a model, the loss that judges it, and the weight of that in the sum."""

    source: Source
    loss: Loss
    weight: float


class Model:
    """A model built for examples of a known shape.

    Parameters lie packed in one flat vector, layer by layer, weight before bias, in the order and
    size of the cluster's table: a dense layer's weight is [inputs, units], a convolution's
    [filters, channels, height, width]. The last ``state`` elements are no weights: frozen layers', and
    what only travels with the model.

    Args:
        config: the recipe's ``model`` section; losses are cross_entropy if it names none.
        shape: one example's shape in the data; ``config.input_shape`` goes before it.
        outputs: classes or targets, the units of the last layer.
        positions: the answers an example: over 1 the last layer's output is [positions, outputs].
        extras: weights that belong to no layer, as those that pretraining alone needs.

    Raises:
        ModelError: the layers do not fit the data, or each other.
    """

    def __init__(
        self,
        config: ModelConfig,
        shape: Shape,
        outputs: int,
        positions: int = 1,
        extras: Sequence[Weight] = (),
    ) -> None:
        self.config = config
        self.shape = config.input_shape or shape
        self.inputs = math.prod(shape)
        self.outputs = outputs
        self.positions = positions
        self.extras = tuple(extras)
        if math.prod(self.shape) != self.inputs:
            raise ModelError(
                f"model.input_shape: {list(self.shape)} are {math.prod(self.shape)} numbers, but an "
                f"example of the data has {self.inputs}"
            )
        builder = GraphBuilder(build, outputs)
        inputs = self._split_inputs(builder)
        asked = config.output_configs
        found = builder.stack(config.layers, inputs, {output.layer for output in asked})
        self.vertices = tuple(builder.vertices)
        self.heads = tuple(
            Output(
                found[one.layer],
                one.loss or config.loss or "cross_entropy",
                one.weight / positions,
            )
            for one in asked
        )
        check_outputs(self)
        self.backward_plan = BackwardPlan.of(self.vertices, self.output_vertices)
        check_trainable(self)
        self.vertex_tensors, self.size, self.state = _pack_tensors(self.vertices, self.extras)

    def __repr__(self) -> str:
        losses = ", ".join(head.loss for head in self.heads)
        if self.is_sequential:
            first = self.vertices[0].sources[0].shape
            shapes = (first, *(layer.outputs for layer in self.layers))
            what = "-".join("x".join(map(str, shape)) for shape in shapes)
        else:
            what = f"of {len(self.vertices)} layers"
        return f"<Model {what}: {self.size} parameters, {losses}>"

    @property
    def loss(self) -> Loss:
        """The loss of the first output, whose correct answers are counted."""
        return self.heads[0].loss

    def predictions(self, outputs: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Return outputs [rows, width] with probabilities where binary_cross_entropy takes logits."""
        found, start = outputs, 0
        for head in self.heads:
            part = slice(start, start + head.source.size)
            start = part.stop
            if head.loss == "binary_cross_entropy":
                found = found.copy()
                with np.errstate(over="ignore"):
                    found[:, part] = 1 / (1 + np.exp(-outputs[:, part]))
        return found

    @property
    def width(self) -> int:
        """How many numbers an example's outputs have: one for each class or target of each answer."""
        return self.positions * self.outputs

    @property
    def output_vertices(self) -> frozenset[int]:
        """The vertices whose outputs are the model's."""
        return frozenset(head.source.vertex for head in self.heads)

    @property
    def is_stochastic(self) -> bool:
        """True if training draws random numbers."""
        return any(layer.is_stochastic for layer in self.layers)

    @property
    def is_sequential(self) -> bool:
        """True if each layer takes the one before it alone."""
        return all(
            [source.vertex for source in vertex.sources] == [index - 1]
            for index, vertex in enumerate(self.vertices)
        )

    @property
    def layers(self) -> tuple[Layer, ...]:
        """The layers of all vertices, in their order."""
        return tuple(vertex.layer for vertex in self.vertices)

    def feature_indices(self, source: Source) -> npt.NDArray[np.intp] | None:
        """Return which of an example's features a source is; None if a layer computed it from them."""
        if source.vertex == INPUT_VERTEX:
            return np.arange(self.inputs)
        vertex = self.vertices[source.vertex]
        part = vertex.layer
        if (
            not isinstance(part, Slice)
            or (found := self.feature_indices(vertex.sources[0])) is None
        ):
            return None
        return found.reshape(part.inputs).take(range(part.start, part.stop), part.axis).reshape(-1)

    @property
    def layout(self) -> tuple[TensorSpec, ...]:
        """Every parameter's place, in the order of the flat vector."""
        tensors = (tensor for places in self.vertex_tensors for tensor in places)
        return tuple(sorted(tensors, key=lambda tensor: tensor.offset))

    @classmethod
    def for_dataset(
        cls, config: ModelConfig, dataset: Dataset, extras: Sequence[Weight] = ()
    ) -> Model:
        """Build the model for a data set; raise ModelError if a loss does not fit its task."""
        classifies = dataset.task == "classification"
        usual: Loss = "cross_entropy" if classifies else "mean_squared_error"
        for one in config.output_configs:
            loss = one.loss or config.loss or usual
            if (loss in CLASSIFICATION_LOSSES) != classifies:
                raise ModelError(
                    f'model.loss: is "{loss}", but a {dataset.task} needs "{usual}": leave it out, or '
                    "change data.task"
                )
        if config.outputs is None:
            config = config.model_copy(update={"loss": config.loss or usual})
        else:
            outputs = (one.model_copy(update={"loss": one.loss or usual}) for one in config.outputs)
            config = config.model_copy(update={"outputs": tuple(outputs)})
        model = cls(config, dataset.shape, dataset.outputs, dataset.schema.positions, extras)
        check_data(model, dataset)
        return model

    def resolved(self) -> ModelConfig:
        """Return the configuration with the data's choices written out."""
        ends = {output.layer for output in self.config.output_configs}
        layers = []
        for index, layer in enumerate(self.config.layers):
            update: dict[str, object] = {}
            if layer.type in ("dense", "conv1d", "conv2d"):
                ending = (layer.name or str(index)) in ends
                update["activation"] = layer.activation or ("identity" if ending else "relu")
            if layer.type == "dense":
                update["units"] = layer.units or self.outputs
            layers.append(layer.model_copy(update=update))
        loss = None if self.config.outputs else self.loss
        update = {"layers": tuple(layers), "loss": loss, "weights": None}
        return self.config.model_copy(update=update)

    def max_batch_rows(self, most: int) -> int:
        """Return how many rows to compute at once: ``most``, or fewer if they are large.

        The outputs of all layers have at most `MAX_ACTIVATION_ELEMENTS` elements, unless those of one row have more.
        """
        row = self.inputs + sum(math.prod(layer.outputs) for layer in self.layers)
        return max(1, min(most, MAX_ACTIVATION_ELEMENTS // row))

    def initial_weights(self, seed: int) -> Floats:
        """Make the initial weights on the host: float32 [size], from the seed alone."""
        flat = np.empty(self.size, np.float32)
        init, scale = self.config.init, self.config.init_scale
        drawn: Counter[int] = Counter()
        owned = [(vertex.number, vertex.layer.weights) for vertex in self.vertices]
        owned.append((len(self.config.layers), self.extras))
        for (number, weights), places in zip(owned, self.vertex_tensors, strict=True):
            for weight, tensor in zip(weights, places, strict=True):
                index = number | drawn[number] << 32
                drawn[number] += weight.fans is not None
                values = draw(weight, init, scale, seed, index)
                flat[tensor.offset : tensor.offset + tensor.size] = values.reshape(-1)
        return flat

    def _split_inputs(self, builder: GraphBuilder) -> dict[str, Source]:
        """Return the inputs by name; several are parts of an example's features, in their order."""
        if self.config.inputs is None:
            return {INPUT_NAME: Source(INPUT_VERTEX, self.shape)}
        sizes = [math.prod(shape) for shape in self.config.inputs.values()]
        if sum(sizes) != self.inputs:
            raise ModelError(
                f"model.inputs: have {sum(sizes)} numbers together, but an example of the data has "
                f"{self.inputs}"
            )
        found, start = {}, 0
        for (name, shape), size in zip(self.config.inputs.items(), sizes, strict=True):
            part = Slice((self.inputs,), 0, start, start + size)
            data = Source(INPUT_VERTEX, (self.inputs,))
            builder.vertices.append(Vertex(name, "slice", part, (data,), frozen=False, number=0))
            found[name] = Source(len(builder.vertices) - 1, shape)
            start += size
        return found


def _pack_tensors(
    vertices: Sequence[Vertex], extras: Sequence[Weight]
) -> tuple[tuple[tuple[TensorSpec, ...], ...], int, int]:
    """Return the places of each vertex's weights and of the extras, their size, and that of state."""
    owned = [
        [
            (f"layers.{vertex.name}.{one.name}", one, one.state or vertex.frozen)
            for one in vertex.layer.weights
        ]
        for vertex in vertices
    ]
    owned.append([(one.name, one, one.state) for one in extras])
    sizes = [0, 0]
    for weights in owned:
        for _, weight, state in weights:
            sizes[state] += weight.size
    ends = [0, sizes[0]]
    places = []
    for weights in owned:
        tensors = []
        for name, weight, state in weights:
            tensors.append(TensorSpec(name, ends[state], weight.shape))
            ends[state] += weight.size
        places.append(tuple(tensors))
    return tuple(places), sum(sizes), sizes[1]
