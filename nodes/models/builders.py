"""One builder per layer type, which adds a configured layer's vertices to the graph."""

from __future__ import annotations

import math
from collections.abc import Callable

from nodes.models.graph import INPUT_NAME, INPUT_VERTEX, LayerScope, Source
from nodes.models.layer_config import LayerConfig, LayerType
from nodes.models.layers.convolution import Conv2d
from nodes.models.layers.dense import Dense
from nodes.models.layers.elementwise import Activation, Affine, Dropout, Gelu
from nodes.models.layers.interface import Shape
from nodes.models.layers.merging import (
    Concatenate,
    Distance,
    ElementwiseMerge,
    Slice,
    Transpose,
    UnitNorm,
)
from nodes.models.layers.normalization import BatchNorm, LayerNorm
from nodes.models.layers.pooling import Pool2d
from nodes.models.layers.sequences import Attention, Embedding, Lstm, PositionEmbedding
from paramserver_kernels.ops.merge import MAX_OPERANDS, Combination
from paramserver_kernels.ops.pooling import Pooling

DEFAULT_EPSILON = 1e-5
DEFAULT_DECAY = 0.9


def build(scope: LayerScope, config: LayerConfig) -> Source:
    """Add the vertices of one layer and return its output.

    Raises:
        ModelError: The layer does not accept its inputs.
        KernelError: A convolution or pooling window does not fit the input.
    """
    return _BUILDERS[config.type](scope, config)


def _add_fused(scope: LayerScope, config: LayerConfig, add: Callable[[str], Source]) -> Source:
    """Add a layer with a fused activation, which defaults to relu except in an output layer."""
    name = config.activation or ("identity" if scope.is_output else "relu")
    if name == "gelu":
        source = add("identity")
        return scope.add(Gelu(source.shape), source, suffix="gelu")
    return add(name)


def _add_activation(scope: LayerScope, config: LayerConfig, source: Source) -> Source:
    """Add the configured activation as a separate vertex after `source`."""
    name = config.activation
    if name in (None, "identity"):
        return source
    if name == "gelu":
        return scope.add(Gelu(source.shape), source, suffix="gelu")
    return scope.add(Activation(source.shape, name), source, suffix=name)


def _dense(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    steps = scope.sequence_shape(source, "time_distributed")[0] if config.time_distributed else None
    if config.units is None and not scope.is_output:
        raise scope.error("units: missing: only an output layer may omit it")
    units = config.units or scope.builder.output_units

    def add(name: str) -> Source:
        return scope.add(Dense(source.shape, units, name, steps, config.max_norm), source)

    return _add_fused(scope, config, add)


def _image_input(scope: LayerScope, config: LayerConfig) -> tuple[Source, tuple[int, int, int]]:
    """Return the layer's input as [channels, height, width]; 1-D layers use height 1."""
    source = scope.single_input()
    shape, is_1d = source.shape, "1d" in config.type
    if len(shape) == 2:
        shape = (shape[0], 1, shape[1]) if is_1d else (1, *shape)
    elif is_1d:
        shape = ()
    if len(shape) != 3:
        note, hint = "", "put it before the dense layers"
        if source.vertex == INPUT_VERTEX:
            note, hint = " (the data's shape)", "set model.input_shape"
        expected = "[channels, length]" if is_1d else "[channels, height, width]"
        raise scope.error(
            f"{config.type} expects {expected}, got {list(source.shape)}{note}: {hint}"
        )
    return Source(source.vertex, shape), shape


def _squeeze_height(config: LayerConfig, source: Source) -> Source:
    if "1d" not in config.type:
        return source
    return Source(source.vertex, (source.shape[0], source.shape[2]))


def _convolution(scope: LayerScope, config: LayerConfig) -> Source:
    source, shape = _image_input(scope, config)
    window, filters = config.window(shape[1:]), config.filters or 1

    def add(name: str) -> Source:
        return scope.add(Conv2d(shape, filters, window, name), source)

    return _squeeze_height(config, _add_fused(scope, config, add))


def _pooling(scope: LayerScope, config: LayerConfig) -> Source:
    source, shape = _image_input(scope, config)
    kind: Pooling = "max" if "max" in config.type else "mean"
    return _squeeze_height(config, scope.add(Pool2d(kind, shape, config.window(shape[1:])), source))


def _batch_norm(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    if len(source.shape) == 2:
        raise scope.error(
            "batch_norm expects [features] or [channels, height, width], got "
            f"{list(source.shape)}: use layer_norm for sequences"
        )
    decay = config.decay if config.decay is not None else DEFAULT_DECAY
    layer = BatchNorm(source.shape, decay, config.epsilon or DEFAULT_EPSILON)
    return _add_activation(scope, config, scope.add(layer, source))


def _layer_norm(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    layer = LayerNorm(source.shape, config.epsilon or DEFAULT_EPSILON)
    return _add_activation(scope, config, scope.add(layer, source))


def _dropout(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    return scope.add(Dropout(source.shape, config.rate or 0.0), source)


def _embedding(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    vocab_size = config.vocab_size or scope.builder.output_units
    return scope.add(Embedding(source.shape, vocab_size, config.units or 1), source)


def _position_embedding(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    scope.sequence_shape(source, config.type)
    return scope.add(PositionEmbedding(source.shape), source)


def _masked_sequence(
    scope: LayerScope, config: LayerConfig
) -> tuple[tuple[int, int], tuple[Source, ...]]:
    """Return the sequence's (steps, features) and the layer's inputs; a second input is a mask."""
    first, *masks = scope.inputs
    steps, features = scope.sequence_shape(first, config.type)
    if len(masks) > 1 or any(mask.size != steps for mask in masks):
        raise scope.error(
            f"{config.type} expects a sequence and an optional mask of {steps} "
            f"elements, got {_shapes(scope)}"
        )
    return (steps, features), (first, *(Source(mask.vertex, (steps,)) for mask in masks))


def _lstm(scope: LayerScope, config: LayerConfig) -> Source:
    (steps, features), inputs = _masked_sequence(scope, config)
    units = config.units or 1
    source = scope.add(Lstm(steps, features, units), *inputs)
    if config.return_sequences is not False:
        return source
    last = scope.add(Slice(source.shape, 0, steps - 1, steps), source, suffix="last")
    return Source(last.vertex, (units,))


def _self_attention(scope: LayerScope, config: LayerConfig) -> Source:
    (steps, units), (first, *masks) = _masked_sequence(scope, config)
    heads = config.num_heads or 1
    if units % heads:
        raise scope.error(f"num_heads: {heads} does not divide the {units} input features")
    projection = Dense(first.shape, 3 * units, "identity", steps)
    projected = scope.add(projection, first, suffix="projection")
    layer = Attention(steps, units, heads, bool(config.causal))
    attended = scope.add(layer, projected, *masks)
    return scope.add(Dense(attended.shape, units, "identity", steps), attended, suffix="output")


def _elementwise_merge(scope: LayerScope, config: LayerConfig) -> Source:
    shapes = {source.shape for source in scope.inputs}
    if len(shapes) != 1 or not 2 <= len(scope.inputs) <= MAX_OPERANDS:
        raise scope.error(
            f"{config.type} expects 2 to {MAX_OPERANDS} inputs of equal shape, got {_shapes(scope)}"
        )
    kinds: dict[str, Combination] = {
        "add": "add", "multiply": "multiply", "average": "average", "max": "max"
    }  # fmt: skip
    layer = ElementwiseMerge(scope.inputs[0].shape, kinds[config.type])
    return _add_activation(scope, config, scope.add(layer, *scope.inputs))


def _concatenate(scope: LayerScope, config: LayerConfig) -> Source:
    axis = config.axis or 0
    others = {(*s.shape[:axis], *s.shape[axis + 1 :]) for s in scope.inputs}
    if len(others) != 1 or any(len(source.shape) <= axis for source in scope.inputs):
        raise scope.error(
            f"concatenate expects shapes that differ only along axis {axis}, got {_shapes(scope)}"
        )
    return scope.add(
        Concatenate(tuple(source.shape for source in scope.inputs), axis), *scope.inputs
    )


def _slice(scope: LayerScope, config: LayerConfig) -> Source:
    source, axis = scope.single_input(), config.axis or 0
    start, stop = config.start or 0, config.stop or 0
    if len(source.shape) <= axis or not start < stop <= source.shape[axis]:
        raise scope.error(
            f"slice [{start}, {stop}) of axis {axis} is invalid for shape {list(source.shape)}"
        )
    return scope.add(Slice(source.shape, axis, start, stop), source)


def _stack(scope: LayerScope, config: LayerConfig) -> Source:
    if len({source.shape for source in scope.inputs}) != 1:
        raise scope.error(f"stack expects inputs of equal shape, got {_shapes(scope)}")
    expanded = [Source(source.vertex, (1, *source.shape)) for source in scope.inputs]
    return scope.add(Concatenate(tuple(source.shape for source in expanded), 0), *expanded)


def _unstack(scope: LayerScope, config: LayerConfig) -> Source:
    source, index = scope.single_input(), config.index or 0
    if len(source.shape) < 2 or index >= source.shape[0]:
        raise scope.error(f"unstack index {index} is invalid for shape {list(source.shape)}")
    selected = scope.add(Slice(source.shape, 0, index, index + 1), source)
    return Source(selected.vertex, source.shape[1:])


def _affine(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    scale = config.factor if config.factor is not None else 1.0
    return scope.add(Affine(source.shape, scale, config.offset or 0.0), source)


def _reshape(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    shape: Shape = config.shape or (source.size,)
    if math.prod(shape) != source.size:
        raise scope.error(f"cannot reshape {list(source.shape)} to {list(shape)}")
    return Source(source.vertex, shape)


def _transpose(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    if len(source.shape) != 2:
        raise scope.error(f"transpose expects two axes, got {list(source.shape)}")
    return scope.add(Transpose(source.shape), source)


def _l2_norm(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    return scope.add(UnitNorm(source.shape), source)


def _distance(scope: LayerScope, config: LayerConfig) -> Source:
    if len(scope.inputs) != 2 or scope.inputs[0].shape != scope.inputs[1].shape:
        raise scope.error(f"distance expects two inputs of equal shape, got {_shapes(scope)}")
    return scope.add(Distance(scope.inputs[0].shape), *scope.inputs)


def _activation(scope: LayerScope, config: LayerConfig) -> Source:
    return _add_activation(scope, config, scope.single_input())


def _block(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.single_input()
    for repeat in range(config.repeat or 1):
        sources = scope.builder.add_layers(
            config.layers or (),
            {INPUT_NAME: source},
            (),
            key=f"{scope.key}.layers",
            prefix=f"{scope.name}.{repeat}." if config.repeat else f"{scope.name}.",
            frozen=scope.frozen,
        )
        source = list(sources.values())[-1]
    return source


def _shapes(scope: LayerScope) -> str:
    return ", ".join(str(list(source.shape)) for source in scope.inputs)


_BUILDERS: dict[LayerType, Callable[[LayerScope, LayerConfig], Source]] = {
    "dense": _dense,
    "conv1d": _convolution,
    "conv2d": _convolution,
    "max_pool1d": _pooling,
    "avg_pool1d": _pooling,
    "max_pool2d": _pooling,
    "avg_pool2d": _pooling,
    "global_max_pool1d": _pooling,
    "global_avg_pool1d": _pooling,
    "global_max_pool2d": _pooling,
    "global_avg_pool2d": _pooling,
    "batch_norm": _batch_norm,
    "layer_norm": _layer_norm,
    "dropout": _dropout,
    "embedding": _embedding,
    "position_embedding": _position_embedding,
    "lstm": _lstm,
    "self_attention": _self_attention,
    "activation": _activation,
    "add": _elementwise_merge,
    "multiply": _elementwise_merge,
    "average": _elementwise_merge,
    "max": _elementwise_merge,
    "concatenate": _concatenate,
    "slice": _slice,
    "stack": _stack,
    "unstack": _unstack,
    "scale": _affine,
    "shift": _affine,
    "flatten": _reshape,
    "reshape": _reshape,
    "transpose": _transpose,
    "l2_norm": _l2_norm,
    "distance": _distance,
    "block": _block,
}
