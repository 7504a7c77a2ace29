"""The networks that sides train, their first weights and their minibatches, the same for all."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from nodes.models import LayerConfig, Model, ModelConfig
from nodes.models.layers.sequences import Embedding

Floats = npt.NDArray[np.float32]

LENET: tuple[dict[str, object], ...] = (
    {"type": "conv2d", "filters": 20, "kernel_size": 5, "activation": "identity"},
    {"type": "max_pool2d", "kernel_size": 2},
    {"type": "conv2d", "filters": 50, "kernel_size": 5, "activation": "identity"},
    {"type": "max_pool2d", "kernel_size": 2},
    {"units": 500},
    {},
)
"""LeNet 20/50 for images of 28 by 28 and 10 classes, as Deeplearning4j's example has it."""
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
"""A small transformer over 64 of 65 characters."""
LSTM: tuple[dict[str, object], ...] = (
    {"type": "embedding", "units": 64},
    {"type": "lstm", "units": 128},
    {"time_distributed": True},
)
SEQUENCES = {"transformer": TRANSFORMER, "lstm": LSTM}
STEPS, CHARACTERS = 64, 65
MINIBATCHES = 8
RATE = 0.01
AGREE_AFTER = 3
"""After so many steps the sides' losses are compared."""


def model_of(network: str) -> Model:
    """Return a network by its name: one of the above, or widths with relu between its layers.

    "rbm" is one whose first layer a Boltzmann machine pretrains.
    """
    if network == "rbm":
        machine = LayerConfig(units=500, activation="sigmoid")
        return Model(ModelConfig(layers=(machine, LayerConfig())), (784,), 10)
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
    """Say whether a network's inputs are images, whose layout a framework may choose."""
    return len(model.vertices[0].sources[0].shape) > 1


def has_sequences(model: Model) -> bool:
    """Say whether a network's inputs are the ids of characters."""
    return isinstance(model.layers[0], Embedding)


def minibatches(model: Model, batch: int) -> list[tuple[Floats, npt.NDArray[np.int32]]]:
    """Return minibatches, the same on all sides: inputs in [0, 1) or ids, and labels."""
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


def tensors_of(model: Model) -> list[Floats]:
    """Return the first weights of a model as arrays: weight [inputs, units], bias, and so on."""
    flat = model.initial_weights(1)
    return [
        flat[one.offset : one.offset + one.size].reshape(one.shape).copy() for one in model.layout
    ]
