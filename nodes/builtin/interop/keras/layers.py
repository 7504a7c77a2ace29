"""Converts the Keras layers that are neither spatial nor recurrent."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.interop.keras.config import KerasLayer
from nodes.builtin.interop.keras.network import ConvertedNetwork, Tensor
from nodes.builtin.interop.keras.support import ACTIVATIONS, TRAINING_ONLY

Converter = Callable[[ConvertedNetwork, KerasLayer, Tensor], Tensor]
MERGES = {
    "Add": "add", "Subtract": "add", "Multiply": "multiply", "Average": "average",
    "Maximum": "max", "Concatenate": "concatenate",
}  # fmt: skip
OLD_HARD_SIGMOID_SLOPE = 0.2
"""The slope of the hard sigmoid before Keras 3, which changed it to 1/6."""
_UNFUSED = ("softmax", "sigmoid", "hard_sigmoid", "leaky_relu")
"""The activations that are imported as separate layers, instead of being fused into a layer.

They either have options, or may later become part of the loss.
"""
_NARROW_INTEGERS = ("int8", "int16", "uint8", "uint16", "uint32")
_DTYPE_PRESERVING = (
    "Identity", "Flatten", "Reshape", "Permute", "RepeatVector", "Concatenate", "Cropping",
    "ZeroPadding", "UpSampling", "Max", "GlobalMax",
)  # fmt: skip
"""Name prefixes of the layers that only select or rearrange values, so that integers stay integers."""


def take(layer: KerasLayer, **shapes: Sequence[int] | None) -> dict[str, npt.NDArray[Any]]:
    """Remove all weights from a Keras layer, and return them under the names of ``shapes``.

    ``shapes`` lists the expected weights in Keras's order. A shape of None means that the weight is
    absent.

    Raises:
        ModelError: The layer has other weights.
    """
    expected = {name: list(shape) for name, shape in shapes.items() if shape is not None}
    found = [list(values.shape) for _, values in layer.weights]
    if found != list(expected.values()):
        raise layer.error(f"has weights of shapes {found}, expected {list(expected.values())}")
    weights = layer.weights
    layer.weights = []
    return {name: values for name, (_, values) in zip(expected, weights, strict=True)}


def has_bias(layer: KerasLayer) -> bool:
    """Return True if a Keras layer has a bias, according to its option `use_bias`."""
    return bool(layer.options.get("use_bias", True))


def off(enabled: object) -> bool | None:
    """Convert a flag to the value of a layer configuration key whose default is true.

    The result is None if `enabled` is true, so that the key is left out of the recipe, and False
    otherwise.
    """
    return None if enabled else False


def add_activated(
    net: ConvertedNetwork, layer: KerasLayer, kind: str, x: Tensor, **keys: Any
) -> Tensor:
    """Add a dense or convolution layer, with its activation if the layer can fuse it.

    The caller must set the result's shape and then call `finish`, which adds any other activation.
    """
    name = ACTIVATIONS[layer.options.get("activation")]
    fused = "identity" if name in _UNFUSED else name
    return net.add(kind, x, activation=fused, bias=off(has_bias(layer)), **keys)


def finish(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    """Add a layer's activation as a separate layer, unless `add_activated` has already fused it."""
    is_fused = ACTIVATIONS[layer.options.get("activation")] not in _UNFUSED
    return x if is_fused else _activation(net, layer, x)


def _activation(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    name = ACTIVATIONS[layer.options["activation"]]
    if name == "identity":
        return x
    slopes = {
        "leaky_relu": 0.2,
        "hard_sigmoid": OLD_HARD_SIGMOID_SLOPE if net.version < 3 else None,
    }
    x = net.arrange(x) if name == "softmax" else x
    return net.add("activation", x, activation=name, alpha=slopes.get(name))


def _softmax(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    return net.add("activation", net.arrange(x), activation="softmax")


def _rectifier(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    name = {"ReLU": "relu", "LeakyReLU": "leaky_relu", "ELU": "elu"}[layer.kind]
    alpha = float(_value(layer.options.get("negative_slope", layer.options.get("alpha", 0))))
    limit = _value(layer.options.get("max_value"))
    slope = None if name == "relu" and not alpha else alpha
    return net.add("activation", x, activation=name, alpha=slope, max_value=limit)


def _value(option: Any) -> Any:
    """Return the value of a Keras layer's option, unwrapping it if it was saved as an array."""
    return option.get("config", option)["value"] if isinstance(option, dict) else option


def _prelu(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    shared = [axis_of(layer, x, axis) for axis in layer.options.get("shared_axes") or () if axis]
    shape = [1 if axis in shared else size for axis, size in enumerate(x.shape)]
    weights = {"weight": take(layer, alpha=shape)["alpha"].transpose(x.order)}
    axes = [x.order.index(axis) for axis in shared]
    return net.add("prelu", x, weights=weights, shared_axes=axes or None)


def axis_of(layer: KerasLayer, x: Tensor, axis: Any) -> int:
    """Convert a Keras axis, which counts the batch axis, to an index of `x.shape`."""
    axes = axis if isinstance(axis, list) else [axis]
    rank = len(x.shape)
    if len(axes) != 1 or not 1 <= abs(axes[0]) <= rank:
        raise layer.error(f"axis={axis} is not supported for an input of shape {list(x.shape)}")
    return int(axes[0] - 1 if axes[0] > 0 else axes[0] + rank)


def _dense(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    *outer, features = x.shape
    units = layer.options["units"]
    weights = take(layer, weight=(features, units), bias=(units,) if has_bias(layer) else None)
    steps = [math.prod(outer)] if outer else []
    rows = net.reshape(net.arrange(x), (*steps, features))
    keys = {"units": units, "time_distributed": bool(outer) or None}
    y = add_activated(net, layer, "dense", rows, weights=weights, **keys)
    y = net.reshape(Tensor.plain(y.name, (*steps, units)), (*outer, units))
    return finish(net, layer, replace(y, mask=x.mask))


def _embedding(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    size = layer.options["input_dim"]
    units = layer.options["output_dim"]
    if layer.options.get("mask_zero") and len(x.shape) > 1:
        raise layer.error("mask_zero is supported only for an input [steps]")
    mask = net.mask(x, 0) if layer.options.get("mask_zero") else None
    weights = take(layer, weight=(size, units))
    y = net.add("embedding", net.arrange(x), weights=weights, vocab_size=size, units=units)
    return Tensor.plain(y.name, (*x.shape, units), mask)


def _masking(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    if len(x.shape) != 2:
        raise layer.error("only an input [steps, features] is supported")
    value = layer.options["mask_value"]
    x = replace(x, mask=net.mask(x, value))
    return net.zero_masked(x) if value else x


def _dropout(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    rate = layer.options["rate"]
    if not rate or net.inference:
        return x
    noise = _value(layer.options.get("noise_shape")) or [None, *x.shape]
    if layer.kind != "Dropout":
        channels = 0 if layer.options.get("data_format") == "channels_first" else len(x.shape) - 1
        noise = [None, *(size if axis == channels else 1 for axis, size in enumerate(x.shape))]
    batch, *sizes = _aligned(noise, x)
    if batch == 1:
        net.notes.append("a dropout mask that Keras shares in a batch is drawn for each example")
    shared = [index for index, axis in enumerate(x.order) if sizes[axis] == 1 < x.shape[axis]]
    return net.add("dropout", x, rate=rate, shared_axes=shared or None)


def _aligned(shape: Sequence[Any], x: Tensor) -> list[Any]:
    """Prepend axes of size 1 to `shape`, as broadcasting it against a batch of `x` does."""
    return [*[1] * (1 + len(x.shape) - len(shape)), *shape]


def _flatten(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    if layer.options.get("data_format") == "channels_first":  # Keras moves the channels last
        x = net.arrange(x, (*range(1, len(x.shape)), 0))
        return net.reshape(x, [math.prod(x.shape)])
    return net.flatten(x)


def _reshape(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    shape = layer.options["target_shape"]
    rest = math.prod(x.shape) // math.prod(int(size) for size in shape if size != -1)
    return net.reshape(net.arrange(x), [rest if size == -1 else int(size) for size in shape])


def _permute(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    axes = [axis_of(layer, x, axis) for axis in layer.options["dims"]]
    return Tensor(x.name, tuple(x.shape[a] for a in axes), tuple(map(axes.index, x.order)))


def _repeat_vector(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    (features,) = x.shape
    count = int(layer.options["n"])
    y = net.add("upsample", net.reshape(x, (1, features)), factors=[count, 1])
    return y.resized((count, features))


def _gain_and_bias(layer: KerasLayer, size: int) -> dict[str, tuple[int] | None]:
    keys = {"weight": "scale", "bias": "center"}
    return {name: (size,) if layer.options.get(key, True) else None for name, key in keys.items()}


def _batch_norm(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    axis = axis_of(layer, x, layer.options["axis"])
    size = x.shape[axis]
    weights = take(layer, **_gain_and_bias(layer, size), mean=(size,), variance=(size,))
    weights["running"] = np.stack([weights.pop("mean"), weights.pop("variance")])
    if (weights["running"][1] + layer.options["epsilon"] <= 0).any():
        raise layer.error("its moving variance is negative")
    if net.inference and not net.frozen:
        net.notes.append("batch normalization that is called with training=False is frozen")
    if x.mask and not net.frozen:
        net.notes.append("in training, batch normalization includes the masked time steps")
    return net.add(
        "batch_norm",
        x,
        weights=weights,
        axis=x.order.index(axis),
        decay=layer.options["momentum"],
        epsilon=layer.options["epsilon"],
        scale=off("weight" in weights),
        bias=off("bias" in weights),
        frozen=net.frozen or net.inference or None,
    )


def _layer_norm(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    if axis_of(layer, x, layer.options["axis"]) != len(x.shape) - 1:
        raise layer.error("only the last axis is supported")
    weights = take(layer, **_gain_and_bias(layer, x.shape[-1]))
    keys = {"scale": off("weight" in weights), "bias": off("bias" in weights)}
    epsilon = layer.options["epsilon"]
    return net.add("layer_norm", net.arrange(x), weights=weights, epsilon=epsilon, **keys)


def _affine(net: ConvertedNetwork, x: Tensor, axis: int, mean: Any, gain: Any, bias: Any) -> Tensor:
    """Add `(x - mean) * gain + bias`, with constants that are scalars or vary along one axis."""
    constants = [np.asarray(one, np.float64).reshape(-1) for one in (mean, gain, bias)]
    if all(one.size == 1 for one in constants):
        before, factor, after = (float(one[0]) for one in constants)
        x = net.add("shift", x, offset=-before) if before else x
        x = net.add("scale", x, factor=factor) if factor != 1 else x
        return net.add("shift", x, offset=after) if after else x
    mean, gain, bias = np.broadcast_arrays(*constants)
    # The variance and epsilon add up to exactly 1.
    weights = {"weight": gain, "bias": bias, "running": np.stack([mean, np.full_like(mean, 0.5)])}
    index = x.order.index(axis)
    return net.add("batch_norm", x, weights=weights, axis=index, epsilon=0.5, frozen=True)


def _rescaling(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    scale, offset = (np.asarray(_value(layer.options[key]), float) for key in ("scale", "offset"))
    return _broadcast_affine(net, layer, x, scale, offset)


def _normalization(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    options = layer.options
    per_feature = layer.options["axis"] not in (None, [])
    axis = axis_of(layer, x, options["axis"]) if per_feature else 0
    if options.get("mean") is None:
        shape = (x.shape[axis],) if per_feature else ()
        options = take(layer, mean=shape, variance=shape, count=())
    mean, variance = (np.asarray(_value(options[key]), float) for key in ("mean", "variance"))
    if (variance < 0).any() or (not per_feature and max(mean.size, variance.size) > 1):
        raise layer.error("its mean or variance is invalid")
    return _affine(net, x, axis, mean, 1 / np.maximum(np.sqrt(variance), 1e-7), 0)


def merge(net: ConvertedNetwork, layer: KerasLayer, inputs: Sequence[Tensor]) -> Tensor:
    """Add a Keras layer that merges several inputs, such as `Add` or `Concatenate`, to `net`."""
    rank = max(len(x.shape) for x in inputs)
    masks = {x.mask for x in inputs}

    def with_leading_axes(x: Tensor) -> Tensor:
        if len(x.shape) == rank:
            return x
        ones = (1,) * (rank - len(x.shape))
        return net.reshape(net.arrange(x), (*ones, *x.shape))

    inputs = [with_leading_axes(x) for x in inputs]
    largest = max(inputs, key=lambda x: math.prod(x.shape))
    first, *others = (net.arrange(x, largest.order) for x in inputs)
    shape = [max(sizes) for sizes in zip(*(x.shape for x in inputs), strict=True)]
    axis = axis_of(layer, first, layer.options["axis"]) if layer.kind == "Concatenate" else None
    # The versions of Keras combine masks differently, and some zero the masked steps.
    if masks != {None} and (len(masks) > 1 or axis != rank - 1):
        raise layer.error("masked inputs are supported only in a concatenation of their features")
    if axis is not None:
        shape[axis] = sum(x.shape[axis] for x in inputs)
    if layer.kind == "Subtract":
        others = [net.add("scale", x, factor=-1.0) for x in others]
    if not others:
        return first
    stored = None if axis is None else first.order.index(axis)
    y = net.add(MERGES[layer.kind], first, *(x.name for x in others), axis=stored)
    return replace(y, shape=tuple(shape))


def arithmetic(
    net: ConvertedNetwork, layer: KerasLayer, inputs: Sequence[Tensor], constants: Mapping[int, Any]
) -> Tensor:
    """Add the sum, difference, product or quotient of tensors and constants to `net`.

    Raises:
        ModelError: A constant is not finite, is a divisor of 0, varies within the batch, or would
            enlarge the tensor.
    """
    x = merge(net, layer, inputs)
    for position, constant in constants.items():
        values = np.asarray(_value(constant), np.float64)
        if not np.isfinite(values).all() or (layer.kind == "Divide" and not values.all()):
            raise layer.error("an infinite constant, or a division by zero, is not supported")
        if not layer.is_operation and values.shape[:1] not in ((), (1,)):
            raise layer.error(
                f"a constant of shape {list(values.shape)} is not supported, because this layer takes "
                "the first axis for the batch"
            )
        if layer.kind in ("Multiply", "Divide"):
            x = _broadcast_affine(
                net, layer, x, values if layer.kind == "Multiply" else 1 / values, 0
            )
        elif layer.kind == "Add":
            x = _broadcast_affine(net, layer, x, 1, values)
        else:
            sign = -1 if position == 0 else 1  # of the tensor in the difference
            x = _broadcast_affine(net, layer, x, sign, -sign * values)
    return x


def check_no_wraparound(model: KerasLayer) -> None:
    """Raise ModelError if a Functional model does arithmetic in an integer type that can wrap around.

    For a uint8 input, Keras computes `1 - 2` as 255. A converted model computes in float32.
    """
    inputs = [layer for layer in model.layers if layer.kind == "InputLayer"]
    narrow = {layer.name for layer in inputs if layer.options.get("dtype") in _NARROW_INTEGERS}
    for layer in model.layers:
        for call in layer.calls:
            if not all(ref.layer in narrow for ref in call.inputs):
                continue
            if layer.kind.startswith(_DTYPE_PRESERVING):
                narrow.add(layer.name)
            elif layer.kind in ("Add", "Subtract", "Multiply", "Negative") and not any(
                np.asarray(_value(one)).dtype.kind == "f" for one in call.constants.values()
            ):
                raise layer.error(
                    "arithmetic in an integer type that can wrap around is not supported: give the "
                    "model a float32 input"
                )


def _broadcast_affine(
    net: ConvertedNetwork, layer: KerasLayer, x: Tensor, gain: Any, bias: Any
) -> Tensor:
    """Add `x * gain + bias`, with constants that are broadcast against a batch of `x`."""
    gain, bias = np.broadcast_arrays(gain, bias)
    batch, *sizes = _aligned(gain.shape, x)
    axes = [axis for axis, size in enumerate(sizes) if size != 1]
    if batch != 1 or len(sizes) != len(x.shape) or any(sizes[a] != x.shape[a] for a in axes):
        raise layer.error(
            f"a constant of shape {list(gain.shape)} is not supported for an input of shape "
            f"{list(x.shape)}"
        )
    if len(axes) <= 1:
        return _affine(net, x, max(axes, default=0), 0, gain, bias)
    # The axes along which the constants vary become a single one.
    x = net.arrange(x, [*axes, *(axis for axis in x.order if axis not in axes)])
    rows = net.reshape(x, (gain.size, math.prod(x.shape) // gain.size))
    return replace(x, name=net.reshape(_affine(net, rows, 0, 0, gain, bias), x.stored).name)


def dot(net: ConvertedNetwork, layer: KerasLayer, inputs: Sequence[Tensor]) -> Tensor:
    """Add a `Dot` layer of two vectors, whose other axes have the size 1, to `net`."""
    axes = layer.options["axes"]
    size = math.prod(inputs[0].shape)
    vectors = []
    for x, axis in zip(inputs, axes if isinstance(axes, list) else [axes, axes], strict=True):
        if not x.shape[axis_of(layer, x, axis)] == math.prod(x.shape) == size:
            raise layer.error("only the dot product of two vectors is supported")
        vector = net.reshape(x, (1, size))
        vectors.append(net.add("l2_norm", vector) if layer.options.get("normalize") else vector)
    products = net.add("multiply", vectors[0], vectors[1].name)
    mean = net.add("global_avg_pool1d", products).resized((1, 1))
    rank = max(sum(len(x.shape) - 1 for x in inputs), 1)
    return net.reshape(net.add("scale", mean, factor=float(size)), (1,) * rank)


CONVERTERS: dict[str, Converter] = {
    **dict.fromkeys(("InputLayer", "Identity", *TRAINING_ONLY), lambda net, layer, x: x),
    **dict.fromkeys(("ReLU", "LeakyReLU", "ELU"), _rectifier),
    **dict.fromkeys(("Dropout", "SpatialDropout1D", "SpatialDropout2D"), _dropout),
    "Negative": lambda net, layer, x: net.add("scale", x, factor=-1.0),
    "Activation": _activation,
    "Softmax": _softmax,
    "PReLU": _prelu,
    "Dense": _dense,
    "Embedding": _embedding,
    "Masking": _masking,
    "Flatten": _flatten,
    "Reshape": _reshape,
    "Permute": _permute,
    "RepeatVector": _repeat_vector,
    "BatchNormalization": _batch_norm,
    "LayerNormalization": _layer_norm,
    "Rescaling": _rescaling,
    "Normalization": _normalization,
}
