"""Networks, initial weights and minibatches shared by all contenders."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from nodes.builtin.models import LayerConfig, Model, ModelConfig
from nodes.builtin.models.layers.sequences import DenseEmbedding

Floats = npt.NDArray[np.float32]

LENET: tuple[dict[str, object], ...] = (
    {"type": "conv2d", "filters": 20, "kernel_size": 5, "activation": "identity"},
    {"type": "max_pool2d", "kernel_size": 2},
    {"type": "conv2d", "filters": 50, "kernel_size": 5, "activation": "identity"},
    {"type": "max_pool2d", "kernel_size": 2},
    {"units": 500},
    {},
)
"""LeNet with 20 and 50 filters for 28x28 images and 10 classes, as in Deeplearning4j's example."""
TRANSFORMER: tuple[dict[str, object], ...] = (
    {"type": "embedding", "units": 128},
    {"type": "position_embedding"},
    {
        "type": "block",
        "repeat": 4,
        "layers": [
            {"type": "layer_norm"},
            {"type": "self_attention", "num_heads": 4, "causal": True},
            {"type": "add", "name": "attended", "inputs": ["input", "1"]},
            {"type": "layer_norm"},
            {"units": 512, "activation": "gelu", "time_distributed": True},
            {"units": 128, "activation": "identity", "time_distributed": True},
            {"type": "add", "inputs": ["attended", "5"]},
        ],
    },
    {"type": "layer_norm"},
    {"time_distributed": True},
)
"""A small character-level transformer: context length 64, vocabulary size 65."""
LSTM: tuple[dict[str, object], ...] = (
    {"type": "embedding", "units": 64},
    {"type": "lstm", "units": 128},
    {"time_distributed": True},
)
SEQUENCES = {"transformer": TRANSFORMER, "lstm": LSTM}
STEPS = 64
CHARACTERS = 65
MINIBATCHES = 8
LEARNING_RATE = 0.01
CHECKED_STEP = 3
"""Index of the training step whose loss must match between the contenders."""


def build_model(network: str) -> Model:
    """Build a model by name: "lenet", "transformer", "lstm", "rbm", or MLP widths like "64-64-10".

    MLPs use ReLU. The first layer of "rbm" is pretrained as a restricted Boltzmann machine.
    """
    if network == "rbm":
        hidden_layer = LayerConfig(units=500, activation="sigmoid")
        return Model(ModelConfig(layers=(hidden_layer, LayerConfig())), (784,), 10)
    if network in SEQUENCES:
        config = ModelConfig.model_validate({"layers": SEQUENCES[network]})
        return Model(config, (STEPS,), CHARACTERS, STEPS)
    if network == "lenet":
        config = ModelConfig.model_validate({"layers": LENET})
        return Model(config, (28, 28), 10)
    inputs, *hidden, outputs = map(int, network.split("-"))
    layers = [*(LayerConfig(units=units, activation="relu") for units in hidden), LayerConfig()]
    return Model(ModelConfig(layers=tuple(layers), init="he"), (inputs,), outputs)


def has_images(model: Model) -> bool:
    """Return True if the inputs are images, for which a framework can choose a memory layout."""
    return len(model.vertices[0].sources[0].shape) > 1


def has_sequences(model: Model) -> bool:
    """Return True if the inputs are sequences of token IDs."""
    return isinstance(model.layers[0], DenseEmbedding)


def minibatches(model: Model, batch: int) -> list[tuple[Floats, npt.NDArray[np.int32]]]:
    """Return deterministic random minibatches: inputs (in [0, 1), or token IDs) and labels."""
    source = np.random.default_rng(1)
    if has_sequences(model):
        shape = (batch, model.inputs)
        return [
            (
                source.integers(0, model.outputs, shape).astype(np.float32),
                source.integers(0, model.outputs, shape, np.int32),
            )
            for _ in range(MINIBATCHES)
        ]
    return [
        (
            source.random((batch, model.inputs), np.float32),
            source.integers(0, model.outputs, batch, np.int32),
        )
        for _ in range(MINIBATCHES)
    ]


def initial_tensors(model: Model) -> list[Floats]:
    """Return a model's initial weights as one array per tensor, in layout order."""
    flat = model.initial_weights(1)
    return [
        flat[tensor.offset : tensor.offset + tensor.size].reshape(tensor.shape).copy()
        for tensor in model.layout
    ]
