"""The pretraining plan: which layer is trained in which epochs, and where its tensors are."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from nodes.builtin.data import Dataset
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.elementwise import Gelu, Nonlinear, Softmax
from nodes.builtin.models.layers.interface import Weight
from nodes.builtin.models.layers.wrappers import WithoutWeights
from nodes.builtin.models.model import TensorSpec, merge_spans
from nodes.builtin.models.pretraining.config import Method, PretrainConfig, UnitType
from nodes.builtin.models.pretraining.visible import visible_units
from nodes.errors import ModelError
from paramserver.base import Floats
from paramserver.config import Optimizer, OptimizerPhase, PretrainedLayer
from paramserver_kernels.engine.arrays import Array

MAX_LAYERS = 64
"""The maximum number of pretrained layers. Each adds an entry to the run's specification."""

HIDDEN_UNITS: dict[str, UnitType] = {
    **dict.fromkeys(("sigmoid", "tanh", "hardtanh"), "binary"),
    "identity": "gaussian",
}
"""The default type of a layer's hidden units, by the layer's activation.

Activations that are not listed get "rectified" units.
"""


@dataclass(frozen=True, slots=True)
class PretrainingStage:
    """The pretraining of one layer, as an RBM or an autoencoder.

    The fields from `method` to `corruption` are this layer's values of the `PretrainConfig` keys.

    Attributes:
        vertex: The layer's vertex index in the model.
        activation: The layer's activation.
        weight: The layer's weight, [inputs, units].
        bias: The layer's bias, [units].
        visible_bias: The bias of the reconstruction, [inputs]; with `unroll`, the decoder's bias.
        decoder_weight: With `unroll`, the decoder layer's weight, which is `weight` transposed.
        chains: The hidden states of the persistent Gibbs chains, [chains, units].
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
    decoder_weight: TensorSpec | None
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
        """The tensors that this stage trains."""
        tensors = (self.weight, self.bias, self.visible_bias)
        return tensors if self.decoder_weight is None else (*tensors, self.decoder_weight)

    def views(self, flat: Array) -> list[Array]:
        """Return `weight`, `bias` and `visible_bias` as views of a flat device vector."""
        return [tensor.view(flat) for tensor in (self.weight, self.bias, self.visible_bias)]

    @property
    def is_binary(self) -> bool:
        """True if the stage is an RBM with binary visible and hidden units.

        Only such a stage reports a pseudo-likelihood.
        """
        return self.method == "rbm" and self.visible == self.hidden == "binary"


class Pretraining:
    """A model together with its layer-wise pretraining plan.

    Args:
        config: The recipe's `model` section.
        pretrain: The recipe's `pretrain` section. Without a method, there are no stages.
        dataset: The training data.

    Attributes:
        model: The model, including the extra tensors that pretraining needs.
        stages: One stage per pretrained layer, in training order.
        start_epochs: The first epoch of each stage, followed by the first epoch of fine-tuning.
        frozen_tensors: The tensors that fine-tuning does not change: the extra tensors, and those
            of pretrained layers that are `frozen`.

    Raises:
        ModelError: A key does not match the model or the data. The message names the key.
    """

    def __init__(self, config: ModelConfig, pretrain: PretrainConfig, dataset: Dataset) -> None:
        self.model = Model.for_dataset(config, dataset)
        self.stages: tuple[PretrainingStage, ...] = ()
        self.frozen_tensors: tuple[TensorSpec, ...] = ()
        self.start_epochs: tuple[int, ...] = (0,)
        if pretrain.method is None:
            return
        if dataset.train.weighted:
            raise ModelError("pretrain.method: pretraining does not support sample weights")
        dense = _dense_layers(self.model)
        pretrained = _pretrained_layers(self.model, dense, unroll=pretrain.unroll)
        _check_layers(self.model, pretrained, dense if pretrain.unroll else pretrained)
        frozen = [index for index in pretrained if self.model.vertices[index].frozen]
        config = _unfreeze(config, [self.model.vertices[index].name for index in frozen])
        extras = _extras(self.model, pretrained, pretrain)
        self.model = Model.for_dataset(config, dataset, extras)
        self.stages = tuple(_build_stages(self.model, dense, pretrained, pretrain, dataset))
        self.start_epochs = (0, *accumulate(stage.epochs for stage in self.stages))
        groups = self.model.vertex_tensors
        self.frozen_tensors = (*groups[-1], *(tensor for i in frozen for tensor in groups[i]))

    @property
    def epochs(self) -> int:
        """The total number of pretraining epochs, which precede `train.epochs`."""
        return self.start_epochs[-1]

    def stage_at(self, epoch: int) -> int | None:
        """Return the index of the stage that trains in `epoch`, or None during fine-tuning."""
        starts = self.start_epochs
        return bisect_right(starts, epoch) - 1 if epoch < starts[-1] else None

    def layers(self) -> tuple[PretrainedLayer, ...]:
        """Return the name and epoch count of each pretraining stage, for the run's `TableRunSpec`."""
        count = len(self.stages)
        return tuple(
            PretrainedLayer(
                name=f"layer {number} of {count} ({stage.method} {stage.inputs}-{stage.units})",
                epochs=stage.epochs,
            )
            for number, stage in enumerate(self.stages, 1)
        )

    def schedule(self, optimizer: Optimizer, updates: int) -> Optimizer:
        """Return the optimizer for the whole run, with one phase per stage and one for fine-tuning.

        Args:
            optimizer: The fine-tuning optimizer. Its schedule starts from 0 after pretraining.
            updates: The number of updates per epoch.

        Returns:
            A copy of `optimizer` with phases, or `optimizer` itself if there are no stages.
        """
        if not self.stages:
            return optimizer
        phases = [
            OptimizerPhase(
                first=self.start_epochs[index] * updates,
                learning_rate=stage.learning_rate,
                momentum=stage.momentum,
                trainable=self.trainable_spans(index),
            )
            for index, stage in enumerate(self.stages)
        ]
        fine_tuning = OptimizerPhase(
            first=self.epochs * updates,
            learning_rate=optimizer.learning_rate,
            warmup=optimizer.warmup,
            momentum=optimizer.momentum,
            trainable=self.trainable_spans(None),
        )
        return optimizer.model_copy(update={"phases": (*phases, fine_tuning)})

    def trainable_spans(self, index: int | None) -> tuple[tuple[int, int], ...] | None:
        """Return the (start, stop) ranges of the flat vector that stage `index` trains.

        An `index` of None selects fine-tuning. Returns None, meaning everything, if there are no
        stages.
        """
        if not self.stages:
            return None
        if index is not None:
            return merge_spans(self.stages[index].tensors)
        weights = self.model.size - self.model.state
        trainable = (tensor for tensor in self.model.layout if tensor.offset < weights)
        return merge_spans(tensor for tensor in trainable if tensor not in self.frozen_tensors)

    def initial_weights(self, seed: int) -> Floats:
        """Return the initial weights, float32 [model.size].

        With `unroll`, each decoder layer's weight starts as the transpose of its encoder's weight.
        """
        weights = self.model.initial_weights(seed)
        for stage in self.stages:
            if stage.decoder_weight is not None:
                encoder = weights[stage.weight.span]
                decoder = weights[stage.decoder_weight.span]
                decoder[:] = encoder.reshape(stage.weight.shape).T.reshape(-1)
        return weights


def _dense_layers(model: Model) -> list[int]:
    """Return the vertex indices of the dense layers that are not time-distributed."""
    layers = (one.layer if isinstance(one, WithoutWeights) else one for one in model.layers)
    return [
        index
        for index, layer in enumerate(layers)
        if isinstance(layer, Dense) and layer.steps is None
    ]


def _pretrained_layers(model: Model, dense: Sequence[int], *, unroll: bool) -> list[int]:
    """Return the indices of the vertices to pretrain.

    These are all hidden dense layers or, with `unroll`, the first half of the dense layers.
    """
    if not unroll:
        hidden = [index for index in dense if index not in model.output_vertices]
        if not hidden:
            raise ModelError(
                "pretrain: the model has no hidden dense layer: add one, or remove the section"
            )
        return hidden
    if any(model.vertices[index].frozen for index in dense):
        raise ModelError("pretrain.unroll: does not support frozen layers: unfreeze them")
    half = len(dense) // 2
    shapes = [model.layers[index].weights[0].shape for index in dense]
    if len(dense) % 2 or [shape[::-1] for shape in shapes[::-1]] != shapes:
        widths = ", ".join(f"{inputs}-{units}" for inputs, units in shapes)
        raise ModelError(
            f"pretrain.unroll: the second half of the dense layers must mirror the first, got "
            f"{widths}"
        )
    return list(dense[:half])


def _check_layers(model: Model, pretrained: Sequence[int], biased: Sequence[int]) -> None:
    """Raise ModelError if the model's layers cannot be pretrained.

    There must be at most `MAX_LAYERS` vertices in `pretrained`, and none may have `max_norm` or an
    activation that is not fused. Every vertex in `biased` must have a bias.
    """
    if len(pretrained) > MAX_LAYERS:
        raise ModelError(f"pretrain: {len(pretrained)} layers exceed the limit of {MAX_LAYERS}")
    for vertex in (model.vertices[index] for index in biased):
        if isinstance(vertex.layer, WithoutWeights):
            raise ModelError(f"pretrain: layer {vertex.name} needs a bias: remove bias = false")
    unfused = {
        source.vertex: vertex.name.rpartition(".")[2]
        for vertex in model.vertices
        if isinstance(vertex.layer, Gelu | Nonlinear | Softmax)
        for source in vertex.sources
    }
    for index in pretrained:
        vertex = model.vertices[index]
        has_max_norm = isinstance(vertex.layer, Dense) and vertex.layer.max_norm is not None
        if index in unfused or has_max_norm:
            key = "max_norm" if has_max_norm else f'activation = "{unfused[index]}"'
            raise ModelError(f"pretrain: layer {vertex.name} has {key}, which is not supported")


def _unfreeze(config: ModelConfig, frozen: Sequence[str]) -> ModelConfig:
    """Return `config` with the named layers unfrozen, or raise ModelError if one is in a block."""
    names = [layer.name or str(index) for index, layer in enumerate(config.layers)]
    for name in frozen:
        if name not in names:
            raise ModelError(
                f"model.layers: {name} is frozen in a block and cannot be pretrained: move it out "
                "of the block, or unfreeze it"
            )
    layers = [
        layer.model_copy(update={"frozen": None}) if name in frozen else layer
        for name, layer in zip(names, config.layers, strict=True)
    ]
    return config.model_copy(update={"layers": tuple(layers)})


def _extras(model: Model, pretrained: Sequence[int], pretrain: PretrainConfig) -> list[Weight]:
    """Return the tensors that pretraining needs in addition to the model's own weights.

    These are the biases of the visible units and, for persistent contrastive divergence, the states of
    the Gibbs chains.
    """
    extras = []
    for index in pretrained:
        name = model.vertices[index].name
        layer = model.layers[index]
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
    pretrained: Sequence[int],
    pretrain: PretrainConfig,
    dataset: Dataset,
) -> list[PretrainingStage]:
    """Return one stage per pretrained layer.

    Raises:
        ModelError: A per-layer list has the wrong length, or visible units do not suit their inputs.
    """
    method = pretrain.method
    assert method is not None, "the caller checks pretrain.method"
    extras = {tensor.name: tensor for tensor in model.vertex_tensors[-1]}

    # The keys of type `PerLayer` that are set. Each is a field of `PretrainingStage`.
    per_layer = {key: values for key, values in pretrain if isinstance(values, tuple)}
    for key, values in per_layer.items():
        if len(values) not in (1, len(pretrained)):
            raise ModelError(
                f"pretrain.{key}: has {len(values)} values for {len(pretrained)} layers: give one per "
                "layer, or one for all"
            )
    per_layer["visible"] = visible_units(
        model, pretrained, pretrain, dataset.manifest.feature_range
    )
    stages = []
    for index, vertex_index in enumerate(pretrained):
        vertex = model.vertices[vertex_index]
        weight, bias = model.vertex_tensors[vertex_index]
        decoder_weight, visible_bias = (
            model.vertex_tensors[dense[-1 - index]]
            if pretrain.unroll
            else (None, extras[f"pretraining.{vertex.name}.visible_bias"])
        )
        settings: dict[str, Any] = {
            "hidden": HIDDEN_UNITS.get(vertex.layer.activation, "rectified"),
            "sparsity": None,
        } | {key: values[index % len(values)] for key, values in per_layer.items()}
        stage = PretrainingStage(
            vertex=vertex_index,
            activation=vertex.layer.activation,
            method=method,
            weight=weight,
            bias=bias,
            visible_bias=visible_bias,
            decoder_weight=decoder_weight,
            chains=extras.get(f"pretraining.{vertex.name}.chains"),
            **settings,
        )
        stages.append(stage)
    return stages
