"""How each type of layer in a recipe becomes vertices."""

from __future__ import annotations

import math
from collections.abc import Callable

from nodes.models.graph import DATA, INPUT, Place, Source
from nodes.models.layer_config import LayerConfig, LayerType
from nodes.models.layers.convolution import Conv2d
from nodes.models.layers.dense import Dense
from nodes.models.layers.elementwise import Activation, Affine, Dropout, Gelu
from nodes.models.layers.interface import Shape
from nodes.models.layers.joining import (
    Combined,
    Distance,
    Merged,
    Subset,
    Transposed,
    UnitNorm,
)
from nodes.models.layers.normalization import BatchNorm, LayerNorm
from nodes.models.layers.pooling import Pool2d
from nodes.models.layers.sequences import Attention, Embedding, Lstm, PositionEmbedding
from paramserver_kernels.ops.merge import MAX_OPERANDS, Combination
from paramserver_kernels.ops.pooling import Pooling

EPSILON = 1e-5
DECAY = 0.9


def build(place: Place, config: LayerConfig) -> Source:
    """Make the vertices of a layer; return its output.

    Raises:
        ModelError, KernelError: it does not fit its inputs.
    """
    return _BUILDERS[config.type](place, config)


def _fused(place: Place, config: LayerConfig, add: Callable[[str], Source]) -> Source:
    """Add a layer that applies its activation itself, relu unless it is an output."""
    name = config.activation or ("identity" if place.is_output else "relu")
    if name == "gelu":
        source = add("identity")
        return place.add(Gelu(source.shape), source, part="gelu")
    return add(name)


def _then_activated(place: Place, config: LayerConfig, source: Source) -> Source:
    """Add the activation of a layer that cannot apply it itself."""
    name = config.activation
    if name in (None, "identity"):
        return source
    if name == "gelu":
        return place.add(Gelu(source.shape), source, part="gelu")
    return place.add(Activation(source.shape, name), source, part=name)


def _dense(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    steps = place.sequence(source, "time_distributed")[0] if config.time_distributed else None
    if config.units is None and not place.is_output:
        raise place.refusal("units: missing: only an output may leave it out")
    units = config.units or place.builder.units

    def add(name: str) -> Source:
        return place.add(Dense(source.shape, units, name, steps, config.max_norm), source)

    return _fused(place, config, add)


def _planes(place: Place, config: LayerConfig) -> tuple[Source, tuple[int, int, int]]:
    """Return the only input as planes [channels, height, width]; of 1-D layers the height is 1."""
    source = place.one()
    shape, line = source.shape, "1d" in config.type
    if len(shape) == 2:
        shape = (shape[0], 1, shape[1]) if line else (1, *shape)
    elif line:
        shape = ()
    if len(shape) != 3:
        own, hint = "", "put it before the dense layers"
        if source.vertex == DATA:
            own, hint = " (the data's own)", "set model.input_shape"
        wanted = "[channels, length]" if line else "[channels, height, width]"
        raise place.refusal(
            f"{config.type} takes {wanted}, but is given {list(source.shape)}{own}: {hint}"
        )
    return Source(source.vertex, shape), shape


def _without_height(config: LayerConfig, source: Source) -> Source:
    if "1d" not in config.type:
        return source
    return Source(source.vertex, (source.shape[0], source.shape[2]))


def _convolution(place: Place, config: LayerConfig) -> Source:
    source, shape = _planes(place, config)
    window, filters = config.window(shape[1:]), config.filters or 1

    def add(name: str) -> Source:
        return place.add(Conv2d(shape, filters, window, name), source)

    return _without_height(config, _fused(place, config, add))


def _pooling(place: Place, config: LayerConfig) -> Source:
    source, shape = _planes(place, config)
    kind: Pooling = "max" if "max" in config.type else "mean"
    return _without_height(config, place.add(Pool2d(kind, shape, config.window(shape[1:])), source))


def _batch_norm(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    if len(source.shape) == 2:
        raise place.refusal(
            "batch_norm takes features [units] or planes [channels, height, width], but is given "
            f"{list(source.shape)}: layer_norm is for sequences"
        )
    decay = config.decay if config.decay is not None else DECAY
    layer = BatchNorm(source.shape, decay, config.epsilon or EPSILON)
    return _then_activated(place, config, place.add(layer, source))


def _layer_norm(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    layer = LayerNorm(source.shape, config.epsilon or EPSILON)
    return _then_activated(place, config, place.add(layer, source))


def _dropout(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    return place.add(Dropout(source.shape, config.rate or 0.0), source)


def _embedding(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    vocabulary = config.vocabulary or place.builder.units
    return place.add(Embedding(source.shape, vocabulary, config.units or 1), source)


def _position_embedding(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    place.sequence(source, config.type)
    return place.add(PositionEmbedding(source.shape), source)


def _masked(place: Place, config: LayerConfig) -> tuple[tuple[int, int], tuple[Source, ...]]:
    """Return steps and features of the first input, and all inputs: the second is a mask."""
    first, *masks = place.inputs
    steps, features = place.sequence(first, config.type)
    if len(masks) > 1 or any(mask.size != steps for mask in masks):
        raise place.refusal(
            f"{config.type} takes a sequence, and a mask with one number for each of its {steps} "
            f"steps, but is given {_shapes(place.inputs)}"
        )
    return (steps, features), (first, *(Source(mask.vertex, (steps,)) for mask in masks))


def _lstm(place: Place, config: LayerConfig) -> Source:
    (steps, features), inputs = _masked(place, config)
    units = config.units or 1
    source = place.add(Lstm(steps, features, units), *inputs)
    if not config.last:
        return source
    last = place.add(Subset(source.shape, 0, steps - 1, steps), source, part="last")
    return Source(last.vertex, (units,))


def _self_attention(place: Place, config: LayerConfig) -> Source:
    (steps, units), (first, *masks) = _masked(place, config)
    heads = config.heads or 1
    if units % heads:
        raise place.refusal(f"heads: {heads} do not divide the {units} features of a step")
    projection = Dense(first.shape, 3 * units, "identity", steps)
    projected = place.add(projection, first, part="projection")
    layer = Attention(steps, units, heads, bool(config.causal))
    gathered = place.add(layer, projected, *masks)
    return place.add(Dense(gathered.shape, units, "identity", steps), gathered, part="output")


def _combined(place: Place, config: LayerConfig) -> Source:
    shapes = {source.shape for source in place.inputs}
    if len(shapes) != 1 or not 2 <= len(place.inputs) <= MAX_OPERANDS:
        raise place.refusal(
            f"{config.type} takes 2 to {MAX_OPERANDS} inputs of one shape, but is given {_shapes(place.inputs)}"
        )
    kinds: dict[str, Combination] = {
        "add": "add", "multiply": "multiply", "average": "average", "max": "max"
    }  # fmt: skip
    layer = Combined(kinds[config.type], place.inputs[0].shape)
    return _then_activated(place, config, place.add(layer, *place.inputs))


def _merge(place: Place, config: LayerConfig) -> Source:
    axis = config.axis or 0
    others = {(*s.shape[:axis], *s.shape[axis + 1 :]) for s in place.inputs}
    if len(others) != 1 or any(len(source.shape) <= axis for source in place.inputs):
        raise place.refusal(
            f"merge takes inputs that differ along axis {axis} alone, but is given "
            f"{_shapes(place.inputs)}"
        )
    return place.add(Merged(tuple(source.shape for source in place.inputs), axis), *place.inputs)


def _subset(place: Place, config: LayerConfig) -> Source:
    source, axis = place.one(), config.axis or 0
    start, stop = config.start or 0, config.stop or 0
    if len(source.shape) <= axis or not start < stop <= source.shape[axis]:
        raise place.refusal(
            f"subset takes [{start}, {stop}) of axis {axis}, but is given {list(source.shape)}"
        )
    return place.add(Subset(source.shape, axis, start, stop), source)


def _stack(place: Place, config: LayerConfig) -> Source:
    if len({source.shape for source in place.inputs}) != 1:
        raise place.refusal(
            f"stack takes inputs of one shape, but is given {_shapes(place.inputs)}"
        )
    raised = [Source(source.vertex, (1, *source.shape)) for source in place.inputs]
    return place.add(Merged(tuple(source.shape for source in raised), 0), *raised)


def _unstack(place: Place, config: LayerConfig) -> Source:
    source, index = place.one(), config.index or 0
    if len(source.shape) < 2 or index >= source.shape[0]:
        raise place.refusal(f"unstack takes part {index}, but is given {list(source.shape)}")
    part = place.add(Subset(source.shape, 0, index, index + 1), source)
    return Source(part.vertex, source.shape[1:])


def _affine(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    scale = config.factor if config.factor is not None else 1.0
    return place.add(Affine(source.shape, scale, config.offset or 0.0), source)


def _reshape(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    shape: Shape = config.shape or (source.size,)
    if math.prod(shape) != source.size:
        raise place.refusal(
            f"shape {list(shape)} has {math.prod(shape)} numbers, but is given {list(source.shape)}"
        )
    return Source(source.vertex, shape)


def _transpose(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    if len(source.shape) != 2:
        raise place.refusal(f"transpose takes two axes, but is given {list(source.shape)}")
    return place.add(Transposed(source.shape), source)


def _l2_norm(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    return place.add(UnitNorm(source.shape), source)


def _distance(place: Place, config: LayerConfig) -> Source:
    if len(place.inputs) != 2 or place.inputs[0].shape != place.inputs[1].shape:
        raise place.refusal(
            f"distance takes two inputs of one shape, but is given {_shapes(place.inputs)}"
        )
    return place.add(Distance(place.inputs[0].shape), *place.inputs)


def _activation(place: Place, config: LayerConfig) -> Source:
    return _then_activated(place, config, place.one())


def _block(place: Place, config: LayerConfig) -> Source:
    source = place.one()
    for turn in range(config.repeat or 1):
        made = place.builder.stack(
            config.layers or (),
            {INPUT: source},
            (),
            key=f"{place.key}.layers",
            prefix=f"{place.name}.{turn}." if config.repeat else f"{place.name}.",
            frozen=place.frozen,
        )
        source = list(made.values())[-1]
    return source


def _shapes(sources: tuple[Source, ...]) -> str:
    return ", ".join(str(list(source.shape)) for source in sources)


_BUILDERS: dict[LayerType, Callable[[Place, LayerConfig], Source]] = {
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
    "merge": _merge,
    "subset": _subset,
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
