"""How each type of layer in a recipe becomes vertices."""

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

EPSILON = 1e-5
DECAY = 0.9


def build(scope: LayerScope, config: LayerConfig) -> Source:
    """Make the vertices of a layer; return its output.

    Raises:
        ModelError, KernelError: it does not fit its inputs.
    """
    return _BUILDERS[config.type](scope, config)


def _fused(scope: LayerScope, config: LayerConfig, add: Callable[[str], Source]) -> Source:
    """Add a layer that applies its activation itself, relu unless it is an output."""
    name = config.activation or ("identity" if scope.is_output else "relu")
    if name == "gelu":
        source = add("identity")
        return scope.add(Gelu(source.shape), source, part="gelu")
    return add(name)


def _then_activated(scope: LayerScope, config: LayerConfig, source: Source) -> Source:
    """Add the activation of a layer that cannot apply it itself."""
    name = config.activation
    if name in (None, "identity"):
        return source
    if name == "gelu":
        return scope.add(Gelu(source.shape), source, part="gelu")
    return scope.add(Activation(source.shape, name), source, part=name)


def _dense(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    steps = scope.sequence(source, "time_distributed")[0] if config.time_distributed else None
    if config.units is None and not scope.is_output:
        raise scope.refusal("units: missing: only an output may leave it out")
    units = config.units or scope.builder.units

    def add(name: str) -> Source:
        return scope.add(Dense(source.shape, units, name, steps, config.max_norm), source)

    return _fused(scope, config, add)


def _planes(scope: LayerScope, config: LayerConfig) -> tuple[Source, tuple[int, int, int]]:
    """Return the only input as planes [channels, height, width]; of 1-D layers the height is 1."""
    source = scope.one()
    shape, line = source.shape, "1d" in config.type
    if len(shape) == 2:
        shape = (shape[0], 1, shape[1]) if line else (1, *shape)
    elif line:
        shape = ()
    if len(shape) != 3:
        own, hint = "", "put it before the dense layers"
        if source.vertex == INPUT_VERTEX:
            own, hint = " (the data's own)", "set model.input_shape"
        wanted = "[channels, length]" if line else "[channels, height, width]"
        raise scope.refusal(
            f"{config.type} takes {wanted}, but is given {list(source.shape)}{own}: {hint}"
        )
    return Source(source.vertex, shape), shape


def _without_height(config: LayerConfig, source: Source) -> Source:
    if "1d" not in config.type:
        return source
    return Source(source.vertex, (source.shape[0], source.shape[2]))


def _convolution(scope: LayerScope, config: LayerConfig) -> Source:
    source, shape = _planes(scope, config)
    window, filters = config.window(shape[1:]), config.filters or 1

    def add(name: str) -> Source:
        return scope.add(Conv2d(shape, filters, window, name), source)

    return _without_height(config, _fused(scope, config, add))


def _pooling(scope: LayerScope, config: LayerConfig) -> Source:
    source, shape = _planes(scope, config)
    kind: Pooling = "max" if "max" in config.type else "mean"
    return _without_height(config, scope.add(Pool2d(kind, shape, config.window(shape[1:])), source))


def _batch_norm(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    if len(source.shape) == 2:
        raise scope.refusal(
            "batch_norm takes features [units] or planes [channels, height, width], but is given "
            f"{list(source.shape)}: layer_norm is for sequences"
        )
    decay = config.decay if config.decay is not None else DECAY
    layer = BatchNorm(source.shape, decay, config.epsilon or EPSILON)
    return _then_activated(scope, config, scope.add(layer, source))


def _layer_norm(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    layer = LayerNorm(source.shape, config.epsilon or EPSILON)
    return _then_activated(scope, config, scope.add(layer, source))


def _dropout(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    return scope.add(Dropout(source.shape, config.rate or 0.0), source)


def _embedding(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    vocab_size = config.vocab_size or scope.builder.units
    return scope.add(Embedding(source.shape, vocab_size, config.units or 1), source)


def _position_embedding(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    scope.sequence(source, config.type)
    return scope.add(PositionEmbedding(source.shape), source)


def _masked(scope: LayerScope, config: LayerConfig) -> tuple[tuple[int, int], tuple[Source, ...]]:
    """Return steps and features of the first input, and all inputs: the second is a mask."""
    first, *masks = scope.inputs
    steps, features = scope.sequence(first, config.type)
    if len(masks) > 1 or any(mask.size != steps for mask in masks):
        raise scope.refusal(
            f"{config.type} takes a sequence, and a mask with one number for each of its {steps} "
            f"steps, but is given {_shapes(scope.inputs)}"
        )
    return (steps, features), (first, *(Source(mask.vertex, (steps,)) for mask in masks))


def _lstm(scope: LayerScope, config: LayerConfig) -> Source:
    (steps, features), inputs = _masked(scope, config)
    units = config.units or 1
    source = scope.add(Lstm(steps, features, units), *inputs)
    if config.return_sequences is not False:
        return source
    last = scope.add(Slice(source.shape, 0, steps - 1, steps), source, part="last")
    return Source(last.vertex, (units,))


def _self_attention(scope: LayerScope, config: LayerConfig) -> Source:
    (steps, units), (first, *masks) = _masked(scope, config)
    heads = config.num_heads or 1
    if units % heads:
        raise scope.refusal(f"heads: {heads} do not divide the {units} features of a step")
    projection = Dense(first.shape, 3 * units, "identity", steps)
    projected = scope.add(projection, first, part="projection")
    layer = Attention(steps, units, heads, bool(config.causal))
    gathered = scope.add(layer, projected, *masks)
    return scope.add(Dense(gathered.shape, units, "identity", steps), gathered, part="output")


def _combined(scope: LayerScope, config: LayerConfig) -> Source:
    shapes = {source.shape for source in scope.inputs}
    if len(shapes) != 1 or not 2 <= len(scope.inputs) <= MAX_OPERANDS:
        raise scope.refusal(
            f"{config.type} takes 2 to {MAX_OPERANDS} inputs of one shape, but is given {_shapes(scope.inputs)}"
        )
    kinds: dict[str, Combination] = {
        "add": "add", "multiply": "multiply", "average": "average", "max": "max"
    }  # fmt: skip
    layer = ElementwiseMerge(kinds[config.type], scope.inputs[0].shape)
    return _then_activated(scope, config, scope.add(layer, *scope.inputs))


def _merge(scope: LayerScope, config: LayerConfig) -> Source:
    axis = config.axis or 0
    others = {(*s.shape[:axis], *s.shape[axis + 1 :]) for s in scope.inputs}
    if len(others) != 1 or any(len(source.shape) <= axis for source in scope.inputs):
        raise scope.refusal(
            f"merge takes inputs that differ along axis {axis} alone, but is given "
            f"{_shapes(scope.inputs)}"
        )
    return scope.add(
        Concatenate(tuple(source.shape for source in scope.inputs), axis), *scope.inputs
    )


def _subset(scope: LayerScope, config: LayerConfig) -> Source:
    source, axis = scope.one(), config.axis or 0
    start, stop = config.start or 0, config.stop or 0
    if len(source.shape) <= axis or not start < stop <= source.shape[axis]:
        raise scope.refusal(
            f"subset takes [{start}, {stop}) of axis {axis}, but is given {list(source.shape)}"
        )
    return scope.add(Slice(source.shape, axis, start, stop), source)


def _stack(scope: LayerScope, config: LayerConfig) -> Source:
    if len({source.shape for source in scope.inputs}) != 1:
        raise scope.refusal(
            f"stack takes inputs of one shape, but is given {_shapes(scope.inputs)}"
        )
    raised = [Source(source.vertex, (1, *source.shape)) for source in scope.inputs]
    return scope.add(Concatenate(tuple(source.shape for source in raised), 0), *raised)


def _unstack(scope: LayerScope, config: LayerConfig) -> Source:
    source, index = scope.one(), config.index or 0
    if len(source.shape) < 2 or index >= source.shape[0]:
        raise scope.refusal(f"unstack takes part {index}, but is given {list(source.shape)}")
    part = scope.add(Slice(source.shape, 0, index, index + 1), source)
    return Source(part.vertex, source.shape[1:])


def _affine(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    scale = config.factor if config.factor is not None else 1.0
    return scope.add(Affine(source.shape, scale, config.offset or 0.0), source)


def _reshape(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    shape: Shape = config.shape or (source.size,)
    if math.prod(shape) != source.size:
        raise scope.refusal(
            f"shape {list(shape)} has {math.prod(shape)} numbers, but is given {list(source.shape)}"
        )
    return Source(source.vertex, shape)


def _transpose(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    if len(source.shape) != 2:
        raise scope.refusal(f"transpose takes two axes, but is given {list(source.shape)}")
    return scope.add(Transpose(source.shape), source)


def _l2_norm(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    return scope.add(UnitNorm(source.shape), source)


def _distance(scope: LayerScope, config: LayerConfig) -> Source:
    if len(scope.inputs) != 2 or scope.inputs[0].shape != scope.inputs[1].shape:
        raise scope.refusal(
            f"distance takes two inputs of one shape, but is given {_shapes(scope.inputs)}"
        )
    return scope.add(Distance(scope.inputs[0].shape), *scope.inputs)


def _activation(scope: LayerScope, config: LayerConfig) -> Source:
    return _then_activated(scope, config, scope.one())


def _block(scope: LayerScope, config: LayerConfig) -> Source:
    source = scope.one()
    for turn in range(config.repeat or 1):
        made = scope.builder.stack(
            config.layers or (),
            {INPUT_NAME: source},
            (),
            key=f"{scope.key}.layers",
            prefix=f"{scope.name}.{turn}." if config.repeat else f"{scope.name}.",
            frozen=scope.frozen,
        )
        source = list(made.values())[-1]
    return source


def _shapes(sources: tuple[Source, ...]) -> str:
    return ", ".join(str(list(source.shape)) for source in sources)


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
    "add": _combined,
    "multiply": _combined,
    "average": _combined,
    "max": _combined,
    "concatenate": _merge,
    "slice": _subset,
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
