"""Converts Keras's recurrent layers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.interop.keras.config import KerasLayer
from nodes.builtin.interop.keras.layers import (
    OLD_HARD_SIGMOID_SLOPE,
    Converter,
    has_bias,
    off,
    take,
)
from nodes.builtin.interop.keras.network import UNCERTAIN_MASK, ConvertedNetwork, Tensor
from nodes.builtin.interop.keras.support import ACTIVATIONS

_CELLS = {"SimpleRNN": ("rnn", 1), "GRU": ("gru", 3), "LSTM": ("lstm", 4)}
"""Our layer type and the number of gates, for each recurrent layer of Keras."""
_MERGE_MODES = {"concat": "concatenate", "sum": "add", "mul": "multiply", "ave": "average"}


def _weights(layer: KerasLayer, features: int) -> dict[str, npt.NDArray[Any]]:
    units = layer.options["units"]
    gates = _CELLS[layer.kind][1]
    if gates > 1 and len(layer.weights) == 3 * gates:  # Keras 1 has W, U and b for each gate
        order = (0, 2, 1, 3) if layer.kind == "LSTM" else (0, 1, 2)  # its LSTM's are i, c, f, o
        layer.weights = [
            (name, np.concatenate([layer.weights[3 * gate + part][1] for gate in order], axis=-1))
            for part, (name, _) in enumerate(layer.weights[:3])
        ]
    width = gates * units
    two_biases = layer.options.get("reset_after")
    bias = None
    if has_bias(layer):
        bias = (2, width) if two_biases else (width,)
    weights = take(layer, weight=(features, width), recurrent=(units, width), bias=bias)
    if layer.kind == "GRU":
        weights["recurrent"], weights["candidate"] = np.split(weights["recurrent"], [2 * units], 1)
        if two_biases and bias:
            weights["bias"], second = weights["bias"]
            weights["recurrent_bias"], weights["candidate_bias"] = np.split(second, [2 * units])
    return weights


def _direction(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    """Add a recurrent layer, or one direction of a bidirectional layer, to `net`.

    The output's time steps are in the same order as the input's, even if the layer runs backward.
    """
    if x.mask == UNCERTAIN_MASK:
        raise layer.error(
            "a mask that passes through a recurrent layer or TimeDistributed is not supported: not "
            "every release of Keras 3 applies it"
        )
    options = layer.options
    steps, features = x.shape
    is_hard = options.get("recurrent_activation") == "hard_sigmoid"
    y = net.add(
        _CELLS[layer.kind][0],
        net.arrange(x),
        *filter(None, [x.mask]),
        weights=_weights(layer, features),
        units=options["units"],
        activation=ACTIVATIONS[options["activation"]],
        recurrent_activation="hard_sigmoid" if is_hard else None,
        alpha=OLD_HARD_SIGMOID_SLOPE if is_hard and net.version < 3 else None,
        reset_after=off(layer.kind != "GRU" or options.get("reset_after")),
        return_sequences=bool(options["return_sequences"]),
        reverse=bool(options.get("go_backwards")) or None,
        bias=off(has_bias(layer)),
    )
    if options["return_sequences"]:
        return Tensor.plain(y.name, (steps, options["units"]), x.mask)
    return Tensor.plain(y.name, [options["units"]])


def _recurrent(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    y = _direction(net, layer, x)
    if x.mask and layer.options.get("zero_output_for_mask"):
        if not y.mask:
            raise layer.error("zero_output_for_mask is supported only with return_sequences")
        y = net.zero_masked(y)
    is_reversed = layer.options.get("go_backwards") and layer.options["return_sequences"]
    return net.add("flip", y, axis=0) if is_reversed else y  # Keras does not flip the mask


def _bidirectional(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    directions = [bool(inner.options.get("go_backwards")) for inner in layer.layers]
    if directions != [False, True] or any(inner.kind not in _CELLS for inner in layer.layers):
        raise layer.error("only a forward and a backward SimpleRNN, GRU or LSTM are supported")
    outputs = []
    scope = net.scope
    frozen = net.frozen
    for inner, direction in zip(layer.layers, ("forward", "backward"), strict=True):
        net.scope = f"{scope}-{direction}"
        net.frozen = frozen or inner.options.get("trainable") is False
        outputs.append(_direction(net, inner, x))
    net.scope = scope
    first, second = outputs
    kind = _MERGE_MODES[layer.options["merge_mode"]]
    y = net.add(kind, first, second.name, axis=len(first.shape) - 1 if "concat" in kind else None)
    if kind == "concatenate":
        y = replace(y, shape=(*first.shape[:-1], first.shape[-1] + second.shape[-1]))
    # Multi-backend Keras 1 and 2, which lack time_major, repeat the last output in masked steps.
    zeroes = net.version >= 3 or "time_major" in layer.layers[0].options
    return net.zero_masked(y) if y.mask and zeroes else y


CONVERTERS: dict[str, Converter] = {
    **dict.fromkeys(_CELLS, _recurrent),
    "Bidirectional": _bidirectional,
}
