"""Walks a Keras model's graph, including nested models and `TimeDistributed`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from nodes.builtin.interop.keras import layers, recurrent, spatial
from nodes.builtin.interop.keras.config import MODELS, KerasLayer, LayerCall, Ref, references
from nodes.builtin.interop.keras.network import UNCERTAIN_MASK, ConvertedNetwork, Tensor
from nodes.builtin.models.graph import INPUT_NAME, MAX_LAYERS
from nodes.errors import ModelError

CONVERTERS = layers.CONVERTERS | spatial.CONVERTERS | recurrent.CONVERTERS
_MASK_DEPENDENT = ("GlobalAveragePooling1D", "Softmax", "Rescaling", "Normalization", "Random")
"""Name prefixes of the layers that use a mask, or that pass it on only in some Keras versions."""
MALFORMED = (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, RecursionError)
"""The exceptions that the converters raise when a configuration has the wrong structure."""


def convert(
    net: ConvertedNetwork,
    layer: KerasLayer,
    inputs: Sequence[Tensor],
    constants: Mapping[int, Any] | None = None,
) -> list[Tensor]:
    """Add a Keras layer or model to `net`, and return its outputs.

    `constants` are the operands that are not tensors, as in `LayerCall`.

    Raises:
        ModelError: The layer is invalid, or cannot be reproduced exactly for these inputs.
    """
    if len(net.layers) > MAX_LAYERS:
        raise ModelError(f"has more than {MAX_LAYERS:,} layers")
    if layer.is_operation and any(x.mask for x in inputs):  # unlike a layer, it may drop the mask
        raise layer.error("a masked input is not supported")
    outer = net.scope, net.frozen
    net.scope = layer.name
    net.frozen = net.frozen or layer.options.get("trainable") is False
    try:
        if constants:
            outputs = [layers.arithmetic(net, layer, inputs, constants)]
        else:
            outputs = _dispatch(net, layer, inputs)
    except MALFORMED as error:
        raise layer.error(f"invalid configuration: {type(error).__name__}: {error}") from None
    if layer.weights:
        raise layer.error(f"has the unexpected weight {'/'.join(layer.weights[0][0])!r}")
    net.scope, net.frozen = outer
    return outputs


def _dispatch(net: ConvertedNetwork, layer: KerasLayer, inputs: Sequence[Tensor]) -> list[Tensor]:
    if layer.kind == "Sequential":
        for inner in layer.layers:
            inputs = convert(net, inner, inputs)
        return list(inputs)
    if layer.kind in MODELS:
        return _functional(net, layer, inputs)
    if layer.kind == "Dot":
        return [layers.dot(net, layer, inputs)]
    if layer.kind in layers.MERGES:
        return [layers.merge(net, layer, inputs)]
    if len(inputs) != 1:
        raise layer.error(f"{len(inputs)} inputs, as for an initial state, are not supported")
    if inputs[0].mask and layer.kind.startswith(_MASK_DEPENDENT):
        raise layer.error("a masked input is not supported")
    converter = _time_distributed if layer.kind == "TimeDistributed" else CONVERTERS[layer.kind]
    y = converter(net, layer, inputs[0])
    if y.mask and net.version >= 3 and layer.kind in ("TimeDistributed", *recurrent.CONVERTERS):
        y = replace(y, mask=UNCERTAIN_MASK)
    return [y]


def _functional(net: ConvertedNetwork, model: KerasLayer, inputs: Sequence[Tensor]) -> list[Tensor]:
    layers.check_no_wraparound(model)
    shared = {layer.name for layer in model.layers if len(layer.calls) > 1}

    def key(ref: Ref) -> tuple[str, int]:
        # The calls of a nested model count from 0 or from 1, depending on the version.
        return ref.layer, ref.call if ref.layer in shared else 0

    def read(ref: Ref) -> Tensor:
        return results[key(ref)][ref.output]

    def needs(call: LayerCall) -> list[Ref]:
        return [*call.inputs, *([call.mask[0]] if call.mask else [])]

    refs = references(model.options["input_layers"])
    results = {key(ref): [x] for ref, x in zip(refs, inputs, strict=True)}
    pending = [(layer, i, call) for layer in model.layers for i, call in enumerate(layer.calls)]
    while pending:
        waiting = []
        for layer, index, call in pending:
            if any(key(ref) not in results for ref in needs(call)):
                waiting.append((layer, index, call))
                continue
            tensors = [read(ref) for ref in call.inputs]
            inference = net.inference
            if call.mask:
                tensors[0] = replace(tensors[0], mask=net.mask(read(call.mask[0]), call.mask[1]))
            # Keras 3 records training=False by default, and overrides it in `fit`.
            net.inference |= net.version < 3 and "training" in call.arguments
            results[layer.name, index] = convert(net, layer, tensors, call.constants)
            net.inference = inference
        if len(waiting) == len(pending):
            layer, _, call = waiting[0]
            missing = next(ref.layer for ref in needs(call) if key(ref) not in results)
            raise layer.error(f"its input {missing} is not the output of a supported layer")
        pending = waiting
    outputs = references(model.options["output_layers"])
    if unsupported := [ref.layer for ref in outputs if key(ref) not in results]:
        raise model.error(f"its output {unsupported[0]} is not the output of a supported layer")
    return [read(ref) for ref in outputs]


def _time_distributed(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    (inner,) = layer.layers
    steps, *shape = x.shape
    # With a fixed batch size, some versions of Keras repeat the last output in masked steps.
    masks = ("Masking", "Embedding")
    if (x.mask and net.fixed_batch) or any(
        one.kind in masks and one.options.get("mask_zero", True) for one in inner.walk()
    ):
        raise layer.error("masks inside it, or with a fixed batch size, are not supported")
    if x.mask and inner.kind not in ("Dense", "Activation", "Dropout"):
        raise layer.error(f"a masked input is not supported for {inner.kind}")
    if inner.kind == "Dense":
        inner.name = layer.name
        return convert(net, inner, [x])[0]
    block = ConvertedNetwork(
        net.version, net.theano, net.notes, frozen=net.frozen, inference=net.inference
    )
    (y,) = convert(block, inner, [Tensor.plain(INPUT_NAME, shape)])
    order = (0, *(axis + 1 for axis in y.order))
    x = net.arrange(x)
    if configs := block.configs([y.name]):
        x = net.add("block", x, weights=block.weights, layers=configs, time_distributed=True)
    return Tensor(x.name, (steps, *y.shape), order, x.mask)
