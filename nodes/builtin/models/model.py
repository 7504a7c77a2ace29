"""A model: a graph of layers whose parameters live in one flat float32 vector."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data import Dataset
from nodes.builtin.data.schema import IdSchema
from nodes.builtin.models.backward_plan import BackwardPlan
from nodes.builtin.models.builders import build
from nodes.builtin.models.checks import (
    check_data,
    check_input_order,
    check_inputs,
    check_outputs,
    check_trainable,
)
from nodes.builtin.models.config import CLASSIFICATION_LOSSES, TASK_LOSSES, Loss, ModelConfig
from nodes.builtin.models.graph import (
    INPUT_NAME,
    INPUT_VERTEX,
    GraphBuilder,
    Head,
    Vertex,
    VertexRef,
)
from nodes.builtin.models.initialization import initialize
from nodes.builtin.models.layers.interface import BaseLayer, Shape, Weight
from nodes.builtin.models.layers.merging import SliceLayer
from nodes.builtin.models.layers.sparse import SparseLayer
from nodes.errors import ModelError
from paramserver.base import Floats
from paramserver.config import RowsSpec
from paramserver_kernels.engine.arrays import Array

MAX_ACTIVATION_ELEMENTS = 1 << 25
"""The maximum number of activation values in one inference batch, which is 128 MiB in float32."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """The location of one parameter tensor in the flat vector.

    Attributes:
        name: The tensor's name in model files, such as `layers.0.weight`.
        offset: The index of its first element.
        shape: Its shape.
    """

    name: str
    offset: int
    shape: Shape

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def span(self) -> slice:
        """The tensor's elements, as a slice of the flat vector."""
        return slice(self.offset, self.offset + self.size)

    def view(self, flat: Array) -> Array:
        """Return the tensor as a view of a flat device array."""
        return flat.view(self.offset, self.shape)


def merge_spans(tensors: Iterable[TensorSpec]) -> tuple[tuple[int, int], ...]:
    """Return the sorted (start, stop) ranges that the tensors cover, with adjacent ones merged."""
    spans: list[tuple[int, int]] = []
    for tensor in sorted(tensors, key=lambda tensor: tensor.offset):
        start = spans.pop()[0] if spans and spans[-1][1] == tensor.offset else tensor.offset
        spans.append((start, tensor.span.stop))
    return tuple(spans)


class Model:
    """A model architecture, built for a known input shape. It holds no weights.

    Parameters are packed into one flat vector with the same layout as the cluster's table: first
    the trainable tensors, layer by layer with weight before bias, then the non-trainable ones.
    The rows of sparse layers are not in this vector.

    Args:
        config: The recipe's `model` section. An unset loss is cross-entropy.
        shape: The shape of one example in the data; `config.input_shape` overrides it.
        outputs: The number of classes or targets.
        positions: The number of targets per example. If above 1, the output is [positions, outputs].
        extras: Tensors that belong to no layer, such as those of pretraining.
        ids: The description of an example's ids, if the data has ids in addition to its features.

    Attributes:
        inputs: The number of features per example.
        vertices: The computation graph, in topological order.
        heads: The outputs and their losses.
        backward_plan: How gradients flow through `vertices`.
        vertex_tensors: The tensors of each vertex, followed by one group for `extras`.
        sparse_tables: The sparse table of each sparse layer, by name; see also `row_specs`.
        trainable_sparse_tables: The names of the sparse tables whose layers are not frozen.
        size: The length of the flat vector.
        state: The number of non-trainable elements at the end of the flat vector. They hold frozen
            weights and state tensors, such as running statistics.

    Raises:
        ModelError: The layers do not match the data or each other.
    """

    def __init__(
        self,
        config: ModelConfig,
        shape: Shape,
        outputs: int,
        positions: int = 1,
        extras: Sequence[Weight] = (),
        *,
        ids: IdSchema | None = None,
    ) -> None:
        self.config = config
        self.shape = config.input_shape or shape
        self.inputs = math.prod(shape)
        self.outputs = outputs
        self.positions = positions
        self.extras = tuple(extras)
        if math.prod(self.shape) != self.inputs:
            raise ModelError(
                f"model.input_shape: {list(self.shape)} has {math.prod(self.shape)} elements, but the "
                f"data has {self.inputs} features"
            )
        losses = [out.loss or config.loss or "cross_entropy" for out in config.output_configs]
        is_binary = outputs == 2 and losses[0] in CLASSIFICATION_LOSSES
        builder = GraphBuilder(
            build, outputs, self.inputs, ids, is_binary, config.weights is not None
        )
        inputs = self._split_inputs(builder)
        sources = builder.add_layers(config.layers, inputs, config.output_names)
        self.vertices = tuple(builder.vertices)
        self.heads = tuple(
            Head(sources[out.layer], loss, out.weight / positions)
            for out, loss in zip(config.output_configs, losses, strict=True)
        )
        check_outputs(config, self.vertices, self.heads, outputs, positions)
        self.backward_plan = BackwardPlan.build(self.vertices, self.output_vertices)
        self.vertex_tensors, self.size, self.state = _pack_tensors(self.vertices, self.extras)
        sparse = [(v.layer, v.frozen) for v in self.vertices if isinstance(v.layer, SparseLayer)]
        self.sparse_tables = {layer.table: layer.spec for layer, _ in sparse}
        self.trainable_sparse_tables = tuple(layer.table for layer, frozen in sparse if not frozen)
        if ids is not None:
            check_inputs(self.vertices, self.inputs)
        if sparse and self.size == self.state:
            raise ModelError(
                "model.layers: a model needs a trainable dense weight, such as a bias: end with a "
                "dense layer, or use sparse_linear"
            )

    def __repr__(self) -> str:
        losses = ", ".join(head.loss for head in self.heads)
        if self.is_sequential:
            first = self.vertices[0].sources[0].shape
            shapes = (first, *(layer.outputs for layer in self.layers))
            shape_text = "-".join("x".join(map(str, shape)) for shape in shapes)
        else:
            shape_text = f"of {len(self.vertices)} layers"
        return f"<Model {shape_text}: {self.size} parameters, {losses}>"

    @property
    def loss(self) -> Loss:
        """The loss of the first output, which is also the output that accuracy is computed for."""
        return self.heads[0].loss

    def predictions(self, outputs: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Return `outputs` [rows, width] with the sigmoid applied to binary cross-entropy logits."""
        predictions = outputs
        start = 0
        for head in self.heads:
            part = slice(start, start + head.source.size)
            start = part.stop
            if head.loss == "binary_cross_entropy":
                predictions = predictions.copy()
                with np.errstate(over="ignore"):
                    predictions[:, part] = 1 / (1 + np.exp(-outputs[:, part]))
        return predictions

    @property
    def width(self) -> int:
        """The number of output values per example: `positions * outputs`."""
        return self.positions * self.outputs

    @property
    def output_vertices(self) -> frozenset[int]:
        """The indices of the vertices that produce the model's outputs."""
        return frozenset(head.source.vertex for head in self.heads)

    @property
    def is_stochastic(self) -> bool:
        """True if training uses random numbers, as with dropout."""
        return any(layer.is_stochastic for layer in self.layers)

    @property
    def uses_batch_statistics(self) -> bool:
        """True if an example's output in training depends on the other examples of its minibatch.

        That is the case if the model has a batch normalization layer that is not frozen.
        """
        return any(v.layer.uses_batch_statistics and not v.frozen for v in self.vertices)

    @property
    def min_batch_rows(self) -> int:
        """The fewest examples that a training pass needs: 2 with batch normalization, else 1."""
        return 2 if self.uses_batch_statistics else 1

    @property
    def is_sequential(self) -> bool:
        """True if each layer reads only the previous layer."""
        return all(
            [source.vertex for source in vertex.sources] == [index - 1]
            for index, vertex in enumerate(self.vertices)
        )

    @property
    def layers(self) -> tuple[BaseLayer, ...]:
        """The layer of each vertex, in order."""
        return tuple(vertex.layer for vertex in self.vertices)

    @property
    def layout(self) -> tuple[TensorSpec, ...]:
        """All parameter tensors, ordered by their offset in the flat vector."""
        tensors = (tensor for tensors in self.vertex_tensors for tensor in tensors)
        return tuple(sorted(tensors, key=lambda tensor: tensor.offset))

    @classmethod
    def for_dataset(
        cls, config: ModelConfig, dataset: Dataset, extras: Sequence[Weight] = ()
    ) -> Model:
        """Build a model for a dataset, with the default loss for its task.

        Args:
            config: The recipe's `model` section.
            dataset: Provides the input shape, the number of outputs and the task.
            extras: Tensors that belong to no layer.

        Returns:
            The model, validated against the data.

        Raises:
            ModelError: A layer or loss does not match the data or its task.
        """
        default_loss = TASK_LOSSES[dataset.task][0]
        for output in config.output_configs:
            loss = output.loss or config.loss or default_loss
            if loss not in TASK_LOSSES[dataset.task]:
                raise ModelError(
                    f'model.loss: "{loss}" is not a {dataset.task} loss: use "{default_loss}", or '
                    "change data.task"
                )
        if config.outputs is None:
            config = config.model_copy(update={"loss": config.loss or default_loss})
        else:
            outputs = (
                output.model_copy(update={"loss": output.loss or default_loss})
                for output in config.outputs
            )
            config = config.model_copy(update={"outputs": tuple(outputs)})
        schema = dataset.schema
        model = cls(config, schema.shape, schema.outputs, schema.positions, extras, ids=schema.ids)
        check_trainable(model.heads, model.backward_plan)
        check_data(model.vertices, model.heads, dataset)
        check_input_order(list(config.inputs or ()), schema)
        return model

    def resolved(self) -> ModelConfig:
        """Return the configuration with default units, activations and loss filled in."""
        layers = []
        for index, layer in enumerate(self.config.layers):
            update: dict[str, object] = {}
            if layer.type in ("dense", "conv1d", "conv2d"):
                is_output = (layer.name or str(index)) in self.config.output_names
                update["activation"] = layer.activation or ("identity" if is_output else "relu")
            if layer.type == "dense":
                update["units"] = layer.units or self.outputs
            layers.append(layer.model_copy(update=update))
        loss = None if self.config.outputs else self.loss
        update = {"layers": tuple(layers), "loss": loss, "weights": None}
        return self.config.model_copy(update=update)

    def max_batch_rows(self, limit: int) -> int:
        """Return the inference batch size: at most `limit` examples, fewer if they are large.

        A batch's activations fit in `MAX_ACTIVATION_ELEMENTS`, unless a single example exceeds it.
        """
        row = self.inputs + sum(math.prod(layer.outputs) for layer in self.layers)
        return max(1, min(limit, MAX_ACTIVATION_ELEMENTS // row))

    def initial_weights(self, seed: int) -> Floats:
        """Return the initial weights, float32 [size], which depend only on `seed`."""
        flat = np.empty(self.size, np.float32)
        init = self.config.init
        scale = self.config.init_scale
        random_count: Counter[int] = Counter()
        groups = [(vertex.layer_index, vertex.layer.weights) for vertex in self.vertices]
        groups.append((len(self.config.layers), self.extras))
        for (layer_index, weights), tensors in zip(groups, self.vertex_tensors, strict=True):
            for weight, tensor in zip(weights, tensors, strict=True):
                index = layer_index | random_count[layer_index] << 32
                if weight.fans is not None:
                    random_count[layer_index] += 1
                values = initialize(weight, init, scale, seed, index)
                flat[tensor.span] = values.reshape(-1)
        return flat

    def row_specs(self, seed: int) -> dict[str, RowsSpec]:
        """Return the specifications of the sparse tables for a run with the given seed.

        Each table gets its own seed, derived from the run's, so that the tables' initial rows differ.
        """
        seeds = np.random.SeedSequence(seed).generate_state(len(self.sparse_tables), np.uint32)
        return {
            name: spec.model_copy(update={"seed": int(own)})
            for (name, spec), own in zip(self.sparse_tables.items(), seeds, strict=True)
        }

    def _split_inputs(self, builder: GraphBuilder) -> dict[str, VertexRef]:
        """Return the model's inputs by name.

        If the model has several inputs, this method adds a vertex for each, which selects the input's
        consecutive range of the features.
        """
        if self.config.inputs is None:
            return {INPUT_NAME: VertexRef(INPUT_VERTEX, self.shape)}
        sizes = [math.prod(shape) for shape in self.config.inputs.values()]
        if sum(sizes) != self.inputs:
            raise ModelError(
                f"model.inputs: have {sum(sizes)} elements in total, but the data has "
                f"{self.inputs} features"
            )
        sources = {}
        start = 0
        for (name, shape), size in zip(self.config.inputs.items(), sizes, strict=True):
            part = SliceLayer((self.inputs,), 0, start, start + size)
            data = VertexRef(INPUT_VERTEX, (self.inputs,))
            builder.vertices.append(
                Vertex(name, "slice", part, (data,), frozen=False, layer_index=0)
            )
            sources[name] = VertexRef(len(builder.vertices) - 1, shape)
            start += size
        return sources


def _pack_tensors(
    vertices: Sequence[Vertex], extras: Sequence[Weight]
) -> tuple[tuple[tuple[TensorSpec, ...], ...], int, int]:
    """Assign each tensor its offset in the flat vector, with the trainable tensors first.

    Returns:
        The tensors of each vertex followed by one group for `extras`, the length of the vector, and the
        number of non-trainable elements at its end.
    """
    groups = [
        [(f"layers.{v.name}.{w.name}", w, w.state or v.frozen) for w in v.layer.weights]
        for v in vertices
    ]
    groups.append([(weight.name, weight, weight.state) for weight in extras])
    trainable = sum(weight.size for group in groups for _, weight, state in group if not state)
    offsets = [0, trainable]  # of the next trainable tensor and the next state tensor
    packed = []
    for group in groups:
        tensors = []
        for name, weight, state in group:
            tensors.append(TensorSpec(name, offsets[state], weight.shape))
            offsets[state] += weight.size
        packed.append(tuple(tensors))
    return tuple(packed), offsets[1], offsets[1] - trainable
