"""Converts Keras's 1-D and 2-D layers: convolution, pooling, padding, cropping and upsampling.

None of them passes a mask on, as in Keras.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.interop.keras.config import KerasLayer
from nodes.builtin.interop.keras.layers import Converter, add_activated, finish, has_bias, take
from nodes.builtin.interop.keras.network import ConvertedNetwork, Tensor


def _rank(layer: KerasLayer) -> int:
    return 1 if "1D" in layer.kind else 2


def _axes(layer: KerasLayer, x: Tensor) -> tuple[int, ...]:
    """Return the indices in `x.shape` of the channel axis and then of each spatial axis."""
    rank = _rank(layer)
    if len(x.shape) != rank + 1:
        raise layer.error(f"expects {rank + 1} axes, but its input has shape {list(x.shape)}")
    is_first = layer.options.get("data_format") == "channels_first"
    return tuple(range(rank + 1)) if is_first else (rank, *range(rank))


def _sizes(layer: KerasLayer, key: str, default: Any = 1) -> list[int]:
    """Return a layer's option `key`, such as `strides`, as a list with one integer per spatial axis."""
    value = layer.options.get(key) or default
    sizes = value if isinstance(value, list) else [value] * _rank(layer)
    if len(sizes) != _rank(layer) or not all(isinstance(n, int) and n > 0 for n in sizes):
        raise layer.error(f"{key}={value!r:.40} is invalid")
    return sizes


def _window(
    net: ConvertedNetwork, layer: KerasLayer, x: Tensor, size: list[int], stride: list[int]
) -> tuple[Tensor, list[int], dict[str, Any]]:
    """Translate the sliding window of a Keras convolution or pooling layer.

    Returns the input with any causal padding added, the spatial size of the output, and the recipe keys
    that describe the window, such as `kernel_size` and `stride`.
    """
    dilation = _sizes(layer, "dilation_rate")
    padding = layer.options["padding"]
    spans = [(n - 1) * step + 1 for n, step in zip(size, dilation, strict=True)]
    is_centered = max(stride) == 1 and all(n % 2 for n in size) and "Conv" in layer.kind
    if net.theano and padding == "same" and not is_centered:
        raise layer.error('padding="same" is not supported for this window with Theano')
    if padding == "causal":
        x = _pad(net, x, [[0, 0], [spans[0] - 1, 0]])
    output = [
        (length - (1 if padding == "same" else span)) // step + 1
        for length, span, step in zip(x.stored[1:], spans, stride, strict=True)
    ]
    if min(output) < 1:
        raise layer.error(f"its window is larger than its input {list(x.shape)}")
    keys: dict[str, Any] = {"kernel_size": size, "stride": stride}
    keys |= {"dilation": dilation} if max(dilation) > 1 else {}
    keys = {key: value[0] if len(set(value)) == 1 else value for key, value in keys.items()}
    return x, output, keys | {"padding": "same" if padding == "same" else None}


def _pad(net: ConvertedNetwork, x: Tensor, widths: list[list[int]]) -> Tensor:
    y = net.add("pad", x, widths=widths) if any(map(any, widths)) else x
    return y.resized([size + sum(pair) for size, pair in zip(x.stored, widths, strict=True)])


def _filters(kernel: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Convert a kernel [*size, channels, filters] to [filters, channels, height, width]."""
    return (kernel if kernel.ndim == 4 else kernel[None]).transpose(3, 2, 0, 1)


def _convolution(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    x = net.arrange(x, _axes(layer, x))
    size = _sizes(layer, "kernel_size")
    channels = x.stored[0]
    filters = layer.options["filters"]
    groups = layer.options.get("groups", 1)
    shape = [*size, channels // groups, filters]
    if net.version == 1 and layer.weights:
        name, kernel = layer.weights[0]
        if layer.options.get("data_format") == "channels_first":
            kernel = kernel.transpose(2, 3, 1, 0)
        layer.weights[0] = name, kernel.squeeze(1) if len(size) == 1 else kernel
    weights = take(layer, weight=shape, bias=(filters,) if has_bias(layer) else None)
    kernel = _filters(weights["weight"])
    weights["weight"] = kernel[..., ::-1, ::-1] if net.theano else kernel
    x, output, keys = _window(net, layer, x, size, _sizes(layer, "strides"))
    keys |= {"filters": filters, "groups": groups if groups > 1 else None}
    y = add_activated(net, layer, f"conv{len(size)}d", x, weights=weights, **keys)
    return finish(net, layer, y.resized([filters, *output]))


def _depthwise(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    """Convert a depthwise convolution, or a separable one, which adds a pointwise convolution."""
    if net.theano:
        raise layer.error("is not supported with Theano")
    x = net.arrange(x, _axes(layer, x))
    size = _sizes(layer, "kernel_size")
    channels = x.stored[0]
    multiplier = int(layer.options["depth_multiplier"])
    depth = channels * multiplier
    separable = "Separable" in layer.kind
    kind = f"conv{len(size)}d"
    filters = layer.options["filters"] if separable else depth
    weights = take(
        layer,
        weight=(*size, channels, multiplier),
        pointwise=(*[1] * len(size), depth, filters) if separable else None,
        bias=(filters,) if has_bias(layer) else None,
    )
    weights["weight"] = _filters(weights["weight"].reshape(*size, 1, depth))
    x, output, keys = _window(net, layer, x, size, _sizes(layer, "strides"))
    keys |= {"filters": depth, "groups": channels}
    if separable:
        first = {"weight": weights["weight"]}
        x = net.add(kind, x, weights=first, activation="identity", bias=False, **keys)
        weights["weight"] = _filters(weights.pop("pointwise"))
        keys = {"filters": filters, "kernel_size": 1}
    y = add_activated(net, layer, kind, x, weights=weights, **keys)
    return finish(net, layer, y.resized([filters, *output]))


def _transposed(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    """Convert a transposed convolution to an ordinary convolution.

    The ordinary convolution has the flipped kernel, and reads the input with zeros inserted between its
    elements.
    """
    if net.theano:
        raise layer.error("is not supported with Theano")
    x = net.arrange(x, _axes(layer, x))
    size = _sizes(layer, "kernel_size")
    channels, *lengths = x.stored
    stride = _sizes(layer, "strides")
    filters = layer.options["filters"]
    is_same = layer.options["padding"] == "same"
    bias = (filters,) if has_bias(layer) else None
    weights = take(layer, weight=(*size, filters, channels), bias=bias)
    weights["weight"] = _filters(np.swapaxes(weights["weight"], -1, -2))[..., ::-1, ::-1]
    if max(stride) > 1:
        # A 1-D input counts as an image with a single row.
        height, width = [1, *lengths][-2:]
        down, across = [1, *stride][-2:]
        cells = net.reshape(x, (channels * height, 1, width, 1))
        cells = _pad(net, cells, [[0, 0], [0, down - 1], [0, 0], [0, across - 1]])
        spread = [channels, *(n * step for n, step in zip(lengths, stride, strict=True))]
        x = Tensor(net.reshape(cells, spread).name, x.shape, x.order).resized(spread)
    widths = [[0, 0]]
    for n, step in zip(size, stride, strict=True):
        overlap = max(n - step, 0)
        widths.append([n - 1 - overlap // 2, overlap // 2] if is_same else [n - 1, overlap])
    x = _pad(net, x, widths)
    output = [length - n + 1 for length, n in zip(x.stored[1:], size, strict=True)]
    keys = {"filters": filters, "kernel_size": size if len(size) == 2 else size[0]}
    y = add_activated(net, layer, f"conv{len(size)}d", x, weights=weights, **keys)
    return finish(net, layer, y.resized([filters, *output]))


def _pooling(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    kind = f"{'max' if 'Max' in layer.kind else 'avg'}_pool{_rank(layer)}d"
    x = net.arrange(x, _axes(layer, x))
    channels = x.stored[0]
    if "Global" not in layer.kind:
        size = _sizes(layer, "pool_size")
        x, output, keys = _window(net, layer, x, size, _sizes(layer, "strides", size))
        return net.add(kind, x, **keys).resized([channels, *output])
    y = net.add(f"global_{kind}", x).resized([channels, *[1] * _rank(layer)])
    return y if layer.options.get("keepdims") else net.reshape(y, [channels])


def _borders(layer: KerasLayer, x: Tensor, key: str) -> list[list[int]]:
    """Return a layer's padding or cropping, which is its option `key`, as [before, after] per axis.

    The axes are listed in the order in which `x` stores them.
    """
    value = np.array(layer.options[key], np.int64)
    rank = _rank(layer)
    if value.shape == (rank,):
        value = value[:, None]
    pairs = value.reshape(rank, 2) if value.size == 2 * rank else np.broadcast_to(value, (rank, 2))
    by_axis = dict(zip(_axes(layer, x), [[0, 0], *pairs.tolist()], strict=True))
    return [by_axis[axis] for axis in x.order]


def _zero_padding(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    return _pad(net, x, _borders(layer, x, "padding"))


def _cropping(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    sizes = list(x.stored)
    for axis, (before, after) in enumerate(_borders(layer, x, "cropping")):
        if before or after:
            x = net.add("slice", x, axis=axis, start=before, stop=sizes[axis] - after)
            sizes[axis] -= before + after
    return x.resized(sizes)


def _upsampling(net: ConvertedNetwork, layer: KerasLayer, x: Tensor) -> Tensor:
    by_axis = dict(zip(_axes(layer, x), [1, *_sizes(layer, "size")], strict=True))
    y = net.add("upsample", x, factors=[by_axis[axis] for axis in x.order])
    return y.resized([x.shape[axis] * by_axis[axis] for axis in x.order])


_FAMILIES: dict[str, Converter] = {
    "Conv{}D": _convolution,
    "DepthwiseConv{}D": _depthwise,
    "SeparableConv{}D": _depthwise,
    "Conv{}DTranspose": _transposed,
    "MaxPooling{}D": _pooling,
    "AveragePooling{}D": _pooling,
    "GlobalMaxPooling{}D": _pooling,
    "GlobalAveragePooling{}D": _pooling,
    "ZeroPadding{}D": _zero_padding,
    "Cropping{}D": _cropping,
    "UpSampling{}D": _upsampling,
}
CONVERTERS = {kind.format(rank): one for kind, one in _FAMILIES.items() for rank in (1, 2)}
