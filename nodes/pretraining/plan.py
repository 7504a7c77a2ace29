"""What is pretrained: the layers, the epochs of each, and their places in the flat vector."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TypeVar

from nodes.data import Dataset
from nodes.errors import ModelError
from nodes.models import Model, ModelConfig
from nodes.models.graph import INPUT_VERTEX, Vertex
from nodes.models.layers import Dense, Weight
from nodes.models.layers.elementwise import Gelu
from nodes.models.model import TensorSpec
from nodes.pretraining.config import Method, PretrainConfig, UnitType
from paramserver.base.arrays import Floats
from paramserver.spec.run import PretrainedLayer
from paramserver.spec.table import Optimizer, OptimizerPhase

T = TypeVar("T")

MAX_LAYERS = 64
"""The most layers that are pretrained: a run's specification has each."""

HIDDEN_UNITS: dict[str, UnitType] = {
    **dict.fromkeys(("sigmoid", "tanh", "hardtanh"), "binary"),
    "identity": "gaussian",
}
"""The hidden units of a layer by its activation; those of others are rectified."""
VISIBLE_UNITS: dict[str, UnitType] = {
    "sigmoid": "binary",
    **dict.fromkeys(("relu", "softplus"), "rectified"),
}
"""The visible units above a layer by its activation; those above others are Gaussian."""
UNIT_INTERVAL_TYPES: tuple[UnitType, ...] = ("binary", "softmax", "continuous")
"""The units that take numbers in 0..1."""


@dataclass(frozen=True, slots=True)
class Stage:
    """What pretrains one layer: its settings, and the places of its tensors in the flat vector.

    ``vertex`` is the layer's number in the model. ``back`` is the place of the mirrored layer's weight,
    which is this one's transposed. ``chains`` are the persistent ones, [chains, units].
    """

    vertex: int
    activation: str
    method: Method
    epochs: int
    learning_rate: float
    momentum: float
    visible: UnitType
    hidden: UnitType
    k: int
    sparsity: float | None
    sparsity_cost: float
    corruption: float
    weight: TensorSpec
    bias: TensorSpec
    visible_bias: TensorSpec
    back: TensorSpec | None
    chains: TensorSpec | None

    @property
    def inputs(self) -> int:
        """The number of visible units."""
        return self.weight.shape[0]

    @property
    def units(self) -> int:
        """The number of hidden units."""
        return self.weight.shape[1]

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """The weights that learn."""
        found = (self.weight, self.bias, self.visible_bias)
        return found if self.back is None else (*found, self.back)

    @property
    def is_binary(self) -> bool:
        """True if it is a machine of binary units, whose examples have a pseudo-likelihood."""
        return self.method == "rbm" and self.visible == self.hidden == "binary"


class Pretraining:
    """The layers of a model that are pretrained, in the order in which they learn.

    ``model`` has the tensors that this takes besides its layers'. ``kept`` are the places that training
    leaves as they are: of what pretraining alone needs, and of frozen layers that were pretrained.

    Args:
        config: the recipe's ``model`` section.
        pretrain: the recipe's ``pretrain`` section; without a method nothing is pretrained.
        dataset: what to learn.

    Raises:
        ModelError: a key does not fit the model or the data; the text names it.
    """

    def __init__(self, config: ModelConfig, pretrain: PretrainConfig, dataset: Dataset) -> None:
        self.model = Model.for_dataset(config, dataset)
        self.stages: tuple[Stage, ...] = ()
        self.kept: tuple[TensorSpec, ...] = ()
        self._ends: tuple[int, ...] = ()
        if pretrain.method is None:
            return
        dense = _dense_layers(self.model)
        learning = _learning(self.model, dense, unroll=pretrain.unroll)
        _check_layers(self.model, learning)
        frozen = [
            self.model.vertices[index].name
            for index in learning
            if self.model.vertices[index].frozen
        ]
        config = _thawed(config, frozen)
        extras = _extras(self.model, learning, pretrain)
        self.model = Model.for_dataset(config, dataset, extras)
        self.stages = tuple(_build_stages(self.model, dense, learning, pretrain, dataset))
        self._ends = tuple(accumulate(stage.epochs for stage in self.stages))
        named = [
            self.model.vertex_tensors[m.vertex]
            for m in self.stages
            if self.model.vertices[m.vertex].name in frozen
        ]
        self.kept = (
            *self.model.vertex_tensors[-1],
            *(tensor for places in named for tensor in places),
        )

    def __repr__(self) -> str:
        return f"<Pretraining of {len(self.stages)} layers of {self.model!r}>"

    @property
    def start_epochs(self) -> tuple[int, ...]:
        """The epochs with which each machine begins to learn, and then the whole model."""
        return (0, *self._ends)

    @property
    def epochs(self) -> int:
        """The epochs of all layers together, which come before the others."""
        return self._ends[-1] if self._ends else 0

    def stage_at(self, epoch: int) -> int | None:
        """Return the number of the machine that learns in an epoch; None: the whole model does."""
        return next((number for number, end in enumerate(self._ends) if epoch < end), None)

    def layers(self) -> tuple[PretrainedLayer, ...]:
        """Return what a run's scheduler and people are told of it."""
        count = len(self.stages)
        return tuple(
            PretrainedLayer(
                name=f"layer {number} of {count} ({one.method} {one.inputs}-{one.units})",
                epochs=one.epochs,
            )
            for number, one in enumerate(self.stages, 1)
        )

    def schedule(self, optimizer: Optimizer, updates: int) -> Optimizer:
        """Return the optimizer of a whole run, whose epochs have so many updates each.

        Each layer has its own learning rate and momentum. After them ``optimizer`` begins anew.
        """
        if not self.stages:
            return optimizer
        phases = [
            OptimizerPhase(
                first=begin * updates,
                learning_rate=one.learning_rate,
                momentum=one.momentum,
                trainable=self.trainable_spans(number),
            )
            for number, (begin, one) in enumerate(zip(self.start_epochs, self.stages, strict=False))
        ]
        own = OptimizerPhase(
            first=self.epochs * updates,
            learning_rate=optimizer.learning_rate,
            warmup=optimizer.warmup,
            momentum=optimizer.momentum,
            trainable=self.trainable_spans(None),
        )
        return optimizer.model_copy(update={"phases": (*phases, own)})

    def trainable_spans(self, number: int | None) -> tuple[tuple[int, int], ...] | None:
        """Return the spans of the flat vector that learn with a machine, or else with the model.

        None: all.
        """
        if not self.stages:
            return None
        if number is not None:
            return _joined(self.stages[number].tensors)
        weights = self.model.size - self.model.state
        learn = (one for one in self.model.layout if one.offset < weights)
        return _joined(one for one in learn if one not in self.kept)

    def initial_weights(self, seed: int) -> Floats:
        """Make the initial weights on the host; mirrored layers begin as the mirror of the others."""
        weights = self.model.initial_weights(seed)
        for one in self.stages:
            if one.back is not None:
                there = weights[one.weight.offset : one.weight.offset + one.weight.size]
                back = weights[one.back.offset : one.back.offset + one.back.size]
                back[:] = there.reshape(one.weight.shape).T.reshape(-1)
        return weights


def _joined(tensors: Iterable[TensorSpec]) -> tuple[tuple[int, int], ...]:
    """Return the spans that tensors cover together, in their order."""
    spans: list[tuple[int, int]] = []
    for one in sorted(tensors, key=lambda one: one.offset):
        end = one.offset + one.size
        if spans and spans[-1][1] == one.offset:
            spans[-1] = (spans[-1][0], end)
        else:
            spans.append((one.offset, end))
    return tuple(spans)


def _dense_layers(model: Model) -> list[int]:
    """Return the vertices of dense layers, in their order."""
    return [
        index
        for index, layer in enumerate(model.layers)
        if isinstance(layer, Dense) and layer.steps is None
    ]


def _learning(model: Model, dense: Sequence[int], *, unroll: bool) -> list[int]:
    """Return the vertices that are pretrained: of ``dense`` all but outputs, or the first half.

    Raises:
        ModelError: there are none, or the halves do not mirror each other.
    """
    if not unroll:
        found = [index for index in dense if index not in model.output_vertices]
        if not found:
            raise ModelError(
                "pretrain: there is no dense layer before the last one, which learns in training "
                "alone: add one, or leave the section out"
            )
        return found
    if any(model.vertices[index].frozen for index in dense):
        raise ModelError("pretrain.unroll: needs layers that all learn: leave out frozen")
    half = len(dense) // 2
    shapes = [model.layers[index].weights[0].shape for index in dense]
    if len(dense) % 2 or [shape[::-1] for shape in shapes[::-1]] != shapes:
        ways = ", ".join(f"{inputs}-{units}" for inputs, units in shapes)
        raise ModelError(
            f"pretrain.unroll: the second half of the dense layers must mirror the first, but they are "
            f"{ways}"
        )
    return list(dense[:half])


def _check_layers(model: Model, learning: Sequence[int]) -> None:
    """Refuse layers that no machine can pretrain.

    Raises:
        ModelError: the text names the layer.
    """
    if len(learning) > MAX_LAYERS:
        raise ModelError(f"pretrain: {len(learning)} layers are over the limit of {MAX_LAYERS}")
    above = {
        source.vertex
        for vertex in model.vertices
        if isinstance(vertex.layer, Gelu)
        for source in vertex.sources
    }
    for index in learning:
        vertex = model.vertices[index]
        bounded = isinstance(vertex.layer, Dense) and vertex.layer.max_norm is not None
        if index in above or bounded:
            key = "max_norm" if bounded else 'activation = "gelu"'
            raise ModelError(f"pretrain: layer {vertex.name} has {key}, which no machine has")


def _thawed(config: ModelConfig, frozen: Sequence[str]) -> ModelConfig:
    """Return a model whose layers of these names learn.

    Raises:
        ModelError: one of them is in a block.
    """
    names = [layer.name or str(index) for index, layer in enumerate(config.layers)]
    for name in frozen:
        if name not in names:
            raise ModelError(
                f"model.layers: {name} is frozen in a block and cannot be pretrained: take it out "
                "of the block, or let it learn"
            )
    layers = [
        layer.model_copy(update={"frozen": None}) if name in frozen else layer
        for name, layer in zip(names, config.layers, strict=True)
    ]
    return config.model_copy(update={"layers": tuple(layers)})


def _extras(model: Model, learning: Sequence[int], pretrain: PretrainConfig) -> list[Weight]:
    """Return the tensors that pretraining needs besides those of the layers."""
    extras = []
    for index in learning:
        name, layer = model.vertices[index].name, model.layers[index]
        inputs, units = layer.weights[0].shape
        if not pretrain.unroll:
            extras.append(Weight(f"pretraining.{name}.visible_bias", (inputs,)))
        if pretrain.persistent:
            shape = (pretrain.chains, units)
            extras.append(Weight(f"pretraining.{name}.chains", shape, state=True))
    return extras


def _build_stages(
    model: Model,
    dense: Sequence[int],
    learning: Sequence[int],
    pretrain: PretrainConfig,
    dataset: Dataset,
) -> list[Stage]:
    """Return what pretrains each layer.

    Raises:
        ModelError: a list of settings has another length, or units do not take the data.
    """
    method = pretrain.method
    assert method is not None, "without one nothing is pretrained"
    extras = {tensor.name: tensor for tensor in model.vertex_tensors[-1]}

    def own(key: str, values: Sequence[T], number: int) -> T:
        if len(values) not in (1, len(learning)):
            raise ModelError(
                f"pretrain.{key}: has {len(values)} values for {len(learning)} layers: give one for "
                "each, or one for all"
            )
        return values[number % len(values)]

    found = []
    for number, index in enumerate(learning):
        vertex = model.vertices[index]
        weight, bias = model.vertex_tensors[index]
        mirror = model.vertex_tensors[dense[-1 - number]] if pretrain.unroll else None
        visible = (
            own("visible", pretrain.visible, number)
            if pretrain.visible is not None
            else _visible_units(model, vertex, method, dataset)
        )
        if vertex.sources[0].vertex == INPUT_VERTEX and visible in UNIT_INTERVAL_TYPES:
            _check_range(visible, dataset)
        found.append(
            Stage(
                vertex=index,
                activation=vertex.layer.activation,
                method=method,
                epochs=own("epochs", pretrain.epochs, number),
                learning_rate=own("learning_rate", pretrain.learning_rate, number),
                momentum=own("momentum", pretrain.momentum, number),
                visible=visible,
                hidden=own("hidden", pretrain.hidden, number)
                if pretrain.hidden is not None
                else HIDDEN_UNITS.get(vertex.layer.activation, "rectified"),
                k=own("k", pretrain.k, number),
                sparsity=own("sparsity", pretrain.sparsity, number)
                if pretrain.sparsity is not None
                else None,
                sparsity_cost=own("sparsity_cost", pretrain.sparsity_cost, number),
                corruption=own("corruption", pretrain.corruption, number),
                weight=weight,
                bias=bias,
                visible_bias=mirror[1]
                if mirror is not None
                else extras[f"pretraining.{vertex.name}.visible_bias"],
                back=mirror[0] if mirror is not None else None,
                chains=extras.get(f"pretraining.{vertex.name}.chains"),
            )
        )
    return found


def _visible_units(model: Model, vertex: Vertex, method: Method, dataset: Dataset) -> UnitType:
    """Return the visible units that fit what is below a layer."""
    below = vertex.sources[0].vertex
    if below == INPUT_VERTEX:
        low, high = _range(dataset)
        return "binary" if low >= 0 and high <= 1 else "gaussian"
    found = VISIBLE_UNITS.get(model.layers[below].activation, "gaussian")
    return found if method == "rbm" or found == "binary" else "gaussian"


def _range(dataset: Dataset) -> tuple[float, float]:
    """Return the smallest and the largest feature of the training rows."""
    x, scale = dataset.train_x, dataset.scale
    return float(x.min()) * scale, float(x.max()) * scale


def _check_range(visible: UnitType, dataset: Dataset) -> None:
    """Refuse units that take numbers in 0..1 for other data."""
    low, high = _range(dataset)
    if low < 0 or high > 1:
        raise ModelError(
            f'pretrain.visible: "{visible}" units take numbers in 0..1, but the data has {low:.3g} to '
            f'{high:.3g}: use "gaussian", or set data.standardize = "min_max"'
        )
