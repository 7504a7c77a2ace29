"""The builder functions, which add the vertices of each configured layer type to a model's graph."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sized
from typing import Literal, cast, get_args

from nodes.builtin.models import sparse_builders
from nodes.builtin.models.graph import INPUT_NAME, INPUT_VERTEX, LayerScope, VertexRef
from nodes.builtin.models.layer_config import SPARSE_TYPES, LayerConfig, LayerType
from nodes.builtin.models.layers.convolution import Conv2d, GroupedConv2d
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.elementwise import (
    Activation,
    Affine,
    Dropout,
    Gelu,
    Nonlinear,
    Prelu,
    Softmax,
)
from nodes.builtin.models.layers.interface import BaseLayer, Shape
from nodes.builtin.models.layers.merging import (
    Concatenate,
    Distance,
    ElementwiseMerge,
    SliceLayer,
    Transpose,
    UnitNorm,
)
from nodes.builtin.models.layers.normalization import BatchNorm, LayerNorm
from nodes.builtin.models.layers.pooling import Pool2d
from nodes.builtin.models.layers.rearranging import Pad, Permute, Repeat, Reverse
from nodes.builtin.models.layers.sequences import (
    Attention,
    DenseEmbedding,
    Lstm,
    Mask,
    PositionEmbedding,
    Recurrent,
)
from nodes.builtin.models.layers.wrappers import TimeDistributed, WithoutWeights
from paramserver_kernels.engine.activations import ACTIVATIONS, LEAKY_RELU_SLOPE
from paramserver_kernels.engine.cell import CellActivations
from paramserver_kernels.ops.merge import MAX_OPERANDS, Combination
from paramserver_kernels.ops.nonlinearities import NAMES, Nonlinearity
from paramserver_kernels.ops.pooling import Pooling
from paramserver_kernels.ops.recurrent import Cell

DEFAULT_EPSILON = 1e-5
DEFAULT_DECAY = 0.9
DEFAULT_ALPHAS = {"leaky_relu": LEAKY_RELU_SLOPE, "elu": 1.0, "hard_sigmoid": 1 / 6}


def build(scope: LayerScope, config: LayerConfig) -> VertexRef:
    """Add the vertices of one layer and return its output.

    Raises:
        ModelError: The layer does not accept its inputs.
        KernelError: A convolution or pooling window does not fit the input.
    """
    needs_inputs = config.type != "concatenate" and config.type not in SPARSE_TYPES
    if needs_inputs and not all(source.size for source in scope.inputs):
        raise scope.error(
            f"the data has only ids, which {config.type} cannot read: put a sparse layer, such as "
            "embedding_bag, before it"
        )
    return _BUILDERS[config.type](scope, config)


def _add_fused(
    scope: LayerScope, config: LayerConfig, add: Callable[[str], VertexRef]
) -> VertexRef:
    """Add a layer and its activation to the graph, fusing the two if the kernels support that.

    `add` adds the layer with the fused activation that it is given by name. An activation that cannot
    be fused becomes a separate vertex.
    """
    name = _hidden_activation(scope, config)
    if name in ACTIVATIONS:
        return add(name)
    return _add_activation(scope, config, add("identity"), name)


def _hidden_activation(scope: LayerScope, config: LayerConfig) -> str:
    """Return the name of a dense or convolution layer's activation.

    The default is "identity" in an output layer, and "relu" in any other layer.
    """
    return config.activation or ("identity" if scope.is_output else "relu")


def _add_activation(
    scope: LayerScope, config: LayerConfig, source: VertexRef, name: str | None = None
) -> VertexRef:
    """Add an activation as a separate vertex after `source`, and return the result.

    `name` defaults to the layer's configured activation. The identity adds no vertex.
    """
    name = name or config.activation or "identity"
    if name == "identity":
        return source
    return scope.add(_activation_layer(name, config, source.shape), source, suffix=name)


def _activation_layer(name: str, config: LayerConfig, shape: Shape) -> BaseLayer:
    if name in ACTIVATIONS and config.alpha is None and config.max_value is None:
        return Activation(shape, name)
    if name in ("gelu", "softmax"):
        return Gelu(shape) if name == "gelu" else Softmax(shape)
    alpha = config.alpha if config.alpha is not None else DEFAULT_ALPHAS.get(name, 0.0)
    limit = 6.0 if name == "relu6" else config.max_value or math.inf
    function = name if name in NAMES else "relu"  # leaky_relu and relu6 are variants of relu
    return Nonlinear(shape, Nonlinearity(function, alpha, limit))


def _with_options(config: LayerConfig, layer: BaseLayer) -> BaseLayer:
    """Apply the keys `bias = false` and `scale = false` to a layer, by removing those weights."""
    names = {weight.name for weight in layer.weights}
    omitted = {name for name in names if name.endswith("bias") and config.bias is False}
    omitted |= {"weight"} if config.scale is False else set()
    return WithoutWeights(layer, frozenset(omitted)) if omitted else layer


def _check_axes(scope: LayerScope, key: str, axes: Iterable[int], source: VertexRef) -> None:
    if max(axes, default=0) >= len(source.shape):
        raise scope.error(f"{key}: the input {list(source.shape)} has no such axis")


def _check_per_axis(scope: LayerScope, key: str, values: Sized, source: VertexRef) -> None:
    if len(values) != len(source.shape):
        raise scope.error(f"{key}: expected one entry for each axis of {list(source.shape)}")


def _shared_shape(scope: LayerScope, config: LayerConfig, source: VertexRef) -> Shape:
    """Return the shape of `source`, with each axis in `config.shared_axes` reduced to size 1."""
    shared = config.shared_axes or ()
    _check_axes(scope, "shared_axes", shared, source)
    return tuple(1 if axis in shared else size for axis, size in enumerate(source.shape))


def _dense(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    steps = scope.sequence_shape(source, "time_distributed")[0] if config.time_distributed else None
    if config.units is None and not scope.is_output:
        raise scope.error("units: missing: only an output layer may omit it")
    units = config.units or scope.builder.output_units

    def add(name: str) -> VertexRef:
        layer = Dense(source.shape, units, name, steps, config.max_norm)
        return scope.add(_with_options(config, layer), source)

    return _add_fused(scope, config, add)


def _image_input(scope: LayerScope, config: LayerConfig) -> tuple[VertexRef, tuple[int, int, int]]:
    """Return the layer's input, viewed as [channels, height, width], and that shape.

    The input of a 1-D layer gets a height of 1.
    """
    source = scope.single_input()
    shape = source.shape
    is_1d = "1d" in config.type
    if len(shape) == 2:
        shape = (shape[0], 1, shape[1]) if is_1d else (1, *shape)
    elif is_1d:
        shape = ()
    if len(shape) != 3:
        note = ""
        hint = "put it before the dense layers"
        if source.vertex == INPUT_VERTEX:
            note = " (the data's shape)"
            hint = "set model.input_shape"
        expected = "[channels, length]" if is_1d else "[channels, height, width]"
        raise scope.error(
            f"{config.type} expects {expected}, got {list(source.shape)}{note}: {hint}"
        )
    return VertexRef(source.vertex, shape), shape


def _squeeze_height(config: LayerConfig, source: VertexRef) -> VertexRef:
    if "1d" not in config.type:
        return source
    return VertexRef(source.vertex, (source.shape[0], source.shape[2]))


def _convolution(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source, shape = _image_input(scope, config)
    window, extra = config.window(shape[1:])
    filters = config.filters or 1
    if any(extra):
        pad = Pad(shape, ((0, 0), (0, extra[0]), (0, extra[1])))
        source = scope.add(pad, source, suffix="pad")
    groups = config.groups or 1
    if groups > 1:
        if shape[0] % groups or filters % groups:
            raise scope.error(
                f"groups: {groups} does not divide the {shape[0]} channels and {filters} filters"
            )
        layer = _with_options(config, GroupedConv2d(source.shape, filters, window, groups))
        source = _squeeze_height(config, scope.add(layer, source))
        return _add_activation(scope, config, source, _hidden_activation(scope, config))

    def add(name: str) -> VertexRef:
        layer = _with_options(config, Conv2d(source.shape, filters, window, name))
        return _squeeze_height(config, scope.add(layer, source))

    return _add_fused(scope, config, add)


def _pooling(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source, shape = _image_input(scope, config)
    kind: Pooling = "max" if "max" in config.type else "mean"
    layer = Pool2d(kind, shape, *config.window(shape[1:]))
    return _squeeze_height(config, scope.add(layer, source))


def _batch_norm(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    if len(source.shape) == 2 and config.axis is None:
        raise scope.error(
            "batch_norm expects [features] or [channels, height, width], got "
            f"{list(source.shape)}: use layer_norm for sequences, or set axis to the channels' axis"
        )
    axis = config.axis or 0
    _check_axes(scope, "axis", [axis], source)
    steps = math.prod(source.shape[:axis])
    shape = source.shape[axis:]
    if len(shape) not in (1, 3):
        shape = (shape[0], 1, math.prod(shape[1:]))
    decay = config.decay if config.decay is not None else DEFAULT_DECAY
    layer = _with_options(config, BatchNorm(shape, decay, config.epsilon or DEFAULT_EPSILON))
    if axis:
        layer = TimeDistributed(layer, steps)
        shape = (steps, *shape)
    output = scope.add(layer, VertexRef(source.vertex, shape))
    return _add_activation(scope, config, VertexRef(output.vertex, source.shape))


def _layer_norm(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    layer = _with_options(config, LayerNorm(source.shape, config.epsilon or DEFAULT_EPSILON))
    return _add_activation(scope, config, scope.add(layer, source))


def _dropout(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    noise = _shared_shape(scope, config, source) if config.shared_axes else None
    return scope.add(Dropout(source.shape, config.rate or 0.0, noise), source)


def _prelu(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    return scope.add(Prelu(source.shape, _shared_shape(scope, config, source)), source)


def _mask(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    return scope.add(Mask(source.shape, config.value or 0.0), source)


def _embedding(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    vocab_size = config.vocab_size or scope.builder.output_units
    return scope.add(DenseEmbedding(source.shape, vocab_size, config.units or 1), source)


def _embedding_bag(scope: LayerScope, config: LayerConfig) -> VertexRef:
    return _add_activation(scope, config, sparse_builders.embedding_bag(scope, config))


def _position_embedding(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    scope.sequence_shape(source, config.type)
    return scope.add(PositionEmbedding(source.shape), source)


def _masked_sequence(
    scope: LayerScope, config: LayerConfig
) -> tuple[tuple[int, int], tuple[VertexRef, ...]]:
    """Return the shape (steps, features) of a layer's input sequence, and the layer's inputs.

    The first input is the sequence. An optional second input is a mask with one element per step.
    """
    first, *masks = scope.inputs
    steps, features = scope.sequence_shape(first, config.type)
    if len(masks) > 1 or any(mask.size != steps for mask in masks):
        raise scope.error(
            f"{config.type} expects a sequence and an optional mask of {steps} "
            f"elements, got {_shapes(scope)}"
        )
    return (steps, features), (first, *(VertexRef(mask.vertex, (steps,)) for mask in masks))


def _recurrent(scope: LayerScope, config: LayerConfig) -> VertexRef:
    (steps, features), inputs = _masked_sequence(scope, config)
    units = config.units or 1
    is_hard = config.recurrent_activation == "hard_sigmoid"
    slope = (config.alpha or DEFAULT_ALPHAS["hard_sigmoid"]) if is_hard else 0.0
    activations = CellActivations(config.activation or "tanh", slope)
    layer: BaseLayer = Lstm(steps, features, units, activations)
    if config.type != "lstm":
        kind: Literal["gru", "rnn"] = "gru" if config.type == "gru" else "rnn"
        cell = Cell(kind, activations, config.reset_after is not False)
        layer = Recurrent(steps, features, units, cell)

    def direction(name: str, *, reverse: bool) -> VertexRef:
        def add(layer: BaseLayer, *sources: VertexRef, part: str = "") -> VertexRef:
            return scope.add(layer, *sources, suffix=".".join(filter(None, (name, part))))

        sources = [
            add(Reverse(one.shape, 0), one, part=part) if reverse else one
            for one, part in zip(inputs, ("flip_input", "flip_mask"), strict=False)
        ]
        source = add(_with_options(config, layer), *sources)
        if config.return_sequences is False:
            last = add(SliceLayer(source.shape, 0, steps - 1, steps), source, part="last")
            return VertexRef(last.vertex, (units,))
        return add(Reverse(source.shape, 0), source, part="flip_output") if reverse else source

    if not config.bidirectional:
        return direction("", reverse=bool(config.reverse))
    both = direction("forward", reverse=False), direction("backward", reverse=True)
    shape = both[0].shape
    return scope.add(Concatenate((shape, shape), len(shape) - 1), *both)


def _self_attention(scope: LayerScope, config: LayerConfig) -> VertexRef:
    (steps, units), (first, *masks) = _masked_sequence(scope, config)
    heads = config.num_heads or 1
    if units % heads:
        raise scope.error(f"num_heads: {heads} does not divide the {units} input features")
    projection = Dense(first.shape, 3 * units, "identity", steps)
    projected = scope.add(projection, first, suffix="projection")
    layer = Attention(steps, units, heads, bool(config.causal))
    attended = scope.add(layer, projected, *masks)
    return scope.add(Dense(attended.shape, units, "identity", steps), attended, suffix="output")


def _elementwise_merge(scope: LayerScope, config: LayerConfig) -> VertexRef:
    shapes = [source.shape for source in scope.inputs]
    shape = tuple(map(max, zip(*shapes, strict=False)))
    fits = all(len(one) == len(shape) for one in shapes) and all(
        size in (1, full) for one in shapes for size, full in zip(one, shape, strict=True)
    )
    if not fits or not 2 <= len(shapes) <= MAX_OPERANDS:
        raise scope.error(
            f"{config.type} expects 2 to {MAX_OPERANDS} inputs of equal shape, got {_shapes(scope)}"
        )
    inputs = list(scope.inputs)
    for index, source in enumerate(scope.inputs):
        if source.shape != shape:
            factors = tuple(full // size for size, full in zip(source.shape, shape, strict=True))
            repeat = Repeat(source.shape, factors)
            inputs[index] = scope.add(repeat, source, suffix=f"broadcast{index}")
    layer = ElementwiseMerge(shape, cast(Combination, config.type))
    return _add_activation(scope, config, scope.add(layer, *inputs))


def _concatenate(scope: LayerScope, config: LayerConfig) -> VertexRef:
    axis = config.axis or 0
    inputs = [source for source in scope.inputs if source.size]  # data with ids may lack features
    others = {(*s.shape[:axis], *s.shape[axis + 1 :]) for s in inputs}
    if len(others) != 1 or any(len(source.shape) <= axis for source in inputs):
        raise scope.error(
            f"concatenate expects shapes that differ only along axis {axis}, got {_shapes(scope)}"
        )
    if len(inputs) == 1 < len(scope.inputs):
        return inputs[0]
    return scope.add(Concatenate(tuple(source.shape for source in inputs), axis), *inputs)


def _slice(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    axis = config.axis or 0
    start = config.start or 0
    stop = config.stop or 0
    if len(source.shape) <= axis or not start < stop <= source.shape[axis]:
        raise scope.error(
            f"slice [{start}, {stop}) of axis {axis} is invalid for shape {list(source.shape)}"
        )
    return scope.add(SliceLayer(source.shape, axis, start, stop), source)


def _stack(scope: LayerScope, config: LayerConfig) -> VertexRef:
    if len({source.shape for source in scope.inputs}) != 1:
        raise scope.error(f"stack expects inputs of equal shape, got {_shapes(scope)}")
    expanded = [VertexRef(source.vertex, (1, *source.shape)) for source in scope.inputs]
    return scope.add(Concatenate(tuple(source.shape for source in expanded), 0), *expanded)


def _unstack(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    index = config.index or 0
    if len(source.shape) < 2 or index >= source.shape[0]:
        raise scope.error(f"unstack index {index} is invalid for shape {list(source.shape)}")
    selected = scope.add(SliceLayer(source.shape, 0, index, index + 1), source)
    return VertexRef(selected.vertex, source.shape[1:])


def _affine(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    scale = config.factor if config.factor is not None else 1.0
    return scope.add(Affine(source.shape, scale, config.offset or 0.0), source)


def _reshape(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    shape: Shape = config.shape or (source.size,)
    if math.prod(shape) != source.size:
        raise scope.error(f"cannot reshape {list(source.shape)} to {list(shape)}")
    return VertexRef(source.vertex, shape)


def _transpose(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    shape = source.shape
    axes = config.axes or (1, 0)
    if config.axes is None and len(shape) != 2:
        raise scope.error(f"transpose expects two axes, got {list(shape)}: set axes")
    if sorted(axes) != list(range(len(shape))):
        raise scope.error(f"axes: {list(axes)} is not an order of the axes of {list(shape)}")
    layer = Permute(shape, axes)
    split = axes[0]
    if axes != (*range(split, len(shape)), *range(split)):
        return scope.add(layer, source)
    # A rotation of the axes, as from channels last to first, is a faster matrix transposition.
    matrix = VertexRef(source.vertex, (math.prod(shape[:split]), math.prod(shape[split:])))
    return VertexRef(scope.add(Transpose(matrix.shape), matrix).vertex, layer.outputs)


def _flip(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    axis = config.axis or 0
    _check_axes(scope, "axis", [axis], source)
    return scope.add(Reverse(source.shape, axis), source)


def _pad(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    widths = config.widths or ()
    _check_per_axis(scope, "widths", widths, source)
    return scope.add(Pad(source.shape, widths), source)


def _upsample(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    factors = config.factors or ()
    _check_per_axis(scope, "factors", factors, source)
    return scope.add(Repeat(source.shape, factors), source)


def _l2_norm(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    return scope.add(UnitNorm(source.shape), source)


def _distance(scope: LayerScope, config: LayerConfig) -> VertexRef:
    if len(scope.inputs) != 2 or scope.inputs[0].shape != scope.inputs[1].shape:
        raise scope.error(f"distance expects two inputs of equal shape, got {_shapes(scope)}")
    return scope.add(Distance(scope.inputs[0].shape), *scope.inputs)


def _activation(scope: LayerScope, config: LayerConfig) -> VertexRef:
    return _add_activation(scope, config, scope.single_input())


def _block(scope: LayerScope, config: LayerConfig) -> VertexRef:
    source = scope.single_input()
    builder = scope.builder
    if not config.time_distributed:
        return _repeat_block(scope, config, source)
    if len(source.shape) < 2:
        raise scope.error(f"time_distributed expects [steps, …], got {list(source.shape)}")
    outer = builder.steps
    steps = source.shape[0]
    builder.steps = (outer or 1) * steps
    output = _repeat_block(scope, config, VertexRef(source.vertex, source.shape[1:]))
    builder.steps = outer
    return VertexRef(output.vertex, (steps, *output.shape))


def _repeat_block(scope: LayerScope, config: LayerConfig, source: VertexRef) -> VertexRef:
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


_BUILDERS: dict[LayerType, Callable[[LayerScope, LayerConfig], VertexRef]] = {
    "dense": _dense,
    **dict.fromkeys(("conv1d", "conv2d"), _convolution),
    **{name: _pooling for name in get_args(LayerType) if "pool" in name},
    "batch_norm": _batch_norm,
    "layer_norm": _layer_norm,
    "dropout": _dropout,
    "embedding": _embedding,
    "position_embedding": _position_embedding,
    **dict.fromkeys(("lstm", "gru", "rnn"), _recurrent),
    "mask": _mask,
    "prelu": _prelu,
    "flip": _flip,
    "pad": _pad,
    "upsample": _upsample,
    "self_attention": _self_attention,
    "activation": _activation,
    **dict.fromkeys(get_args(Combination), _elementwise_merge),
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
    "sparse_linear": sparse_builders.linear_model,
    "factorization_machine": sparse_builders.linear_model,
    "embedding_bag": _embedding_bag,
    "sparse_embedding": sparse_builders.sparse_embedding,
}
