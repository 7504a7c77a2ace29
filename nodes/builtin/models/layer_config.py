"""The configuration of one layer in a recipe's `model` section, and the keys of each layer type."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple, get_args

from pydantic import (
    BeforeValidator,
    Field,
    PlainValidator,
    Strict,
    TypeAdapter,
    ValidationError,
    model_serializer,
    model_validator,
)

from paramserver.config import RowsSpec, Section, SparseOptimizer, field_error, format_first_error
from paramserver_kernels.engine.activations import ACTIVATIONS
from paramserver_kernels.engine.window import Pair, SlidingWindow

ActivationName = Literal[
    "identity", "relu", "leaky_relu", "elu", "softplus", "tanh", "hardtanh", "sigmoid", "gelu",
    "gelu_tanh", "relu6", "selu", "silu", "mish", "softsign", "exponential", "hard_sigmoid",
    "hard_swish", "softmax",
]  # fmt: skip
LayerType = Literal[
    "dense", "conv1d", "conv2d", "max_pool1d", "avg_pool1d", "max_pool2d", "avg_pool2d",
    "global_max_pool1d", "global_avg_pool1d", "global_max_pool2d", "global_avg_pool2d",
    "batch_norm", "layer_norm", "dropout", "embedding", "position_embedding", "lstm",
    "self_attention", "activation", "add", "multiply", "average", "max", "concatenate", "slice",
    "stack", "unstack", "scale", "shift", "flatten", "reshape", "transpose", "l2_norm", "distance",
    "block", "gru", "rnn", "mask", "prelu", "pad", "upsample", "flip", "sparse_linear",
    "factorization_machine", "embedding_bag", "sparse_embedding",
]  # fmt: skip

SPARSE_TYPES: frozenset[LayerType] = frozenset(
    {"sparse_linear", "factorization_machine", "embedding_bag", "sparse_embedding"}
)
"""The layers that read an example's ids. Each has one sparse table."""
ROW_KEYS = {
    "optimizer",
    "gradient_reduction",
    "init_scale",
    "admit_after",
    "max_candidates",
    "expire_after",
}
"""The keys of a sparse layer that are passed on to the `RowsSpec` of its table."""

COMMON_KEYS = ("type", "name", "inputs", "frozen")
"""The keys that every layer type accepts."""


class _Keys(NamedTuple):
    required: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()


_CONVOLUTION = ("stride", "padding", "dilation", "groups", "activation", "bias")
_POOLING = _Keys(("kernel_size",), ("stride", "padding"))
_RECURRENT = ("return_sequences", "activation", "reverse", "bidirectional", "bias")
_GATED = (*_RECURRENT, "recurrent_activation", "alpha")
LAYER_KEYS: dict[LayerType, _Keys] = {
    **dict.fromkeys(get_args(LayerType), _Keys()),  # for the types that have no keys of their own
    "dense": _Keys(optional=("units", "activation", "time_distributed", "max_norm", "bias")),
    **dict.fromkeys(("conv1d", "conv2d"), _Keys(("filters", "kernel_size"), _CONVOLUTION)),
    **dict.fromkeys(("max_pool1d", "avg_pool1d", "max_pool2d", "avg_pool2d"), _POOLING),
    "batch_norm": _Keys(optional=("decay", "epsilon", "activation", "axis", "bias", "scale")),
    "layer_norm": _Keys(optional=("epsilon", "activation", "bias", "scale")),
    "dropout": _Keys(("rate",), ("shared_axes",)),
    "embedding": _Keys(("units",), ("vocab_size",)),
    "lstm": _Keys(("units",), _GATED),
    "gru": _Keys(("units",), (*_GATED, "reset_after")),
    "rnn": _Keys(("units",), _RECURRENT),
    "mask": _Keys(optional=("value",)),
    "self_attention": _Keys(("num_heads",), ("causal",)),
    "activation": _Keys(("activation",), ("alpha", "max_value")),
    "prelu": _Keys(optional=("shared_axes",)),
    **dict.fromkeys(("add", "multiply", "average", "max"), _Keys(optional=("activation",))),
    "concatenate": _Keys(optional=("axis",)),
    "slice": _Keys(("start", "stop"), ("axis",)),
    "unstack": _Keys(("index",)),
    "scale": _Keys(("factor",)),
    "shift": _Keys(("offset",)),
    "reshape": _Keys(("shape",)),
    "transpose": _Keys(optional=("axes",)),
    "flip": _Keys(optional=("axis",)),
    "pad": _Keys(("widths",)),
    "upsample": _Keys(("factors",)),
    "block": _Keys(("layers",), ("repeat", "time_distributed")),
    "sparse_linear": _Keys(optional=("units", *ROW_KEYS)),
    "factorization_machine": _Keys(optional=("units", "rank", *ROW_KEYS)),
    "embedding_bag": _Keys(("units",), ("pooling", "activation", *ROW_KEYS)),
    "sparse_embedding": _Keys(("units",), ("length", *ROW_KEYS)),
}
"""The required and the optional keys of each layer type, in addition to `COMMON_KEYS`."""


def _pair(value: object) -> object:
    """Expand a single integer to a (height, width) pair."""
    if isinstance(value, int) and not isinstance(value, bool):
        return (value, value)
    if isinstance(value, list | tuple) and len(value) == 2:
        return tuple(value)
    raise ValueError(f"must be an integer or a pair [height, width], not {value!r}")


def _padding(value: object) -> Pair | Literal["same"] | None:
    """Validate the value of the `padding` key, and return it as a pair, "same" or None.

    This replaces pydantic's validation of the union, which would report one error per alternative.
    """
    if value is None:
        return None
    if value == "same":
        return "same"
    try:
        return _PADDING.validate_python(value, strict=True)
    except ValidationError:
        raise ValueError(
            f'must be 0 to 4096, a pair [height, width] of those, or "same", not {value!r}'
        ) from None


Dim = Annotated[int, Field(gt=0, le=1 << 20)]
_WindowSize = Annotated[int, Field(gt=0, le=1 << 12)]
_Padding = Annotated[int, Field(ge=0, le=1 << 12)]
SizePair = Annotated[tuple[_WindowSize, _WindowSize], BeforeValidator(_pair)]
PaddingPair = Annotated[tuple[_Padding, _Padding], BeforeValidator(_pair)]
_Axis = Annotated[int, Field(ge=0, le=3)]
_PER_AXIS = Field(min_length=1, max_length=4)
_PADDING: TypeAdapter[Pair] = TypeAdapter(PaddingPair)
_Count = Annotated[int, Field(gt=0, le=1 << 10)]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]{1,64}$")]
ShapeConfig = Annotated[tuple[Dim, ...], Strict(False), _PER_AXIS]


class LayerConfig(Section):
    """One entry of `model.layers`. A key that does not apply to the layer's `type` is an error.

    Shapes are per example, without the batch axis. The 2-D layers take `[channels, height, width]`,
    and the 1-D layers take `[channels, length]`. Required keys are in bold.

    | `type` | Keys | Operation |
    |---|---|---|
    | `dense` | **`units`**, `activation`, `time_distributed`, `max_norm`, `bias` | Fully connected. |
    | `conv2d` | **`filters`**, **`kernel_size`**, `stride`, `padding`, `dilation`, `activation` | |
    | | `groups`, `bias` | With `groups`, grouped or depthwise. |
    | `max_pool2d`, `avg_pool2d` | **`kernel_size`**, `stride`, `padding` | Pooling. |
    | `global_max_pool2d`, `global_avg_pool2d` | | Pooling to one value per channel. |
    | `conv1d`, `max_pool1d`, `avg_pool1d` | As in 2-D. | |
    | `global_max_pool1d`, `global_avg_pool1d` | | Pooling to one value per channel. |
    | `batch_norm` | `decay`, `epsilon`, `activation`, `axis`, `bias`, `scale` | Ioffe et al. 2015. |
    | `layer_norm` | `epsilon`, `activation`, `bias`, `scale` | Ba et al. 2016, over the last axis. |
    | `dropout` | **`rate`**, `shared_axes` | Srivastava et al. 2014. |
    | `embedding` | **`units`**, `vocab_size` | Integer ids `[steps]` to `[steps, units]`. |
    | `position_embedding` | | Adds a learned vector to each time step. |
    | `rnn` | **`units`**, `return_sequences`, `activation`, `reverse`, `bidirectional`, `bias` | |
    | `lstm` | As `rnn`, and `recurrent_activation`, `alpha` | Hochreiter and Schmidhuber 1997. |
    | `gru` | As `lstm`, and `reset_after` | Cho et al. 2014. |
    | `mask` | `value` | `[steps, …]` to a mask `[steps]`: 0 where all features equal `value`. |
    | `self_attention` | **`num_heads`**, `causal` | Vaswani et al. 2017, with projections. |
    | `activation` | **`activation`**, `alpha`, `max_value` | A standalone activation. |
    | `prelu` | `shared_axes` | A ReLU with learned slopes: He et al. 2015. |
    | `add`, `multiply`, `average`, `max` | `activation` | Elementwise; axes of size 1 broadcast. |
    | `concatenate` | `axis` | Joins the inputs along an axis. |
    | `slice` | **`start`**, **`stop`**, `axis` | Selects a range along an axis. |
    | `stack` | | Joins the inputs along a new first axis. |
    | `unstack` | **`index`** | Selects one index of the first axis. |
    | `scale` | **`factor`** | Multiplies by a constant. |
    | `shift` | **`offset`** | Adds a constant. |
    | `flatten` | | Reshapes to one axis. |
    | `reshape` | **`shape`** | Changes the shape. |
    | `transpose` | `axes` | Permutes the axes. |
    | `flip` | `axis` | Reverses an axis. |
    | `pad` | **`widths`** | Pads with zeros. |
    | `upsample` | **`factors`** | Repeats each element (nearest neighbor). |
    | `l2_norm` | | Scales each example to unit L2 norm. |
    | `distance` | | The Euclidean distance between two inputs. |
    | `block` | **`layers`**, `repeat`, `time_distributed` | A group of layers, optionally repeated. |

    The sparse layers read all of an example's ids `i`, with their values `x`, instead of an earlier
    layer. Each keeps one row per id in a sparse table of its name, and accepts `optimizer`,
    `init_scale`, `admit_after`, `max_candidates` and `expire_after`. An id without a row counts as
    zeros.

    | `type` | Keys | Output |
    |---|---|---|
    | `sparse_linear` | `units` | `bias + Σ xᵢ wᵢ`, plus a linear function of any dense features. |
    | `factorization_machine` | `units`, `rank` | The same, plus `Σ xᵢ xⱼ ⟨vᵢ, vⱼ⟩` for `i < j`. |
    | `embedding_bag` | **`units`**, `pooling`, `activation` | `Σ xᵢ wᵢ`, or the mean. |
    | `sparse_embedding` | **`units`**, `length` | Each `xᵢ wᵢ`, as `[length, units]`. |

    The `inputs` of a `factorization_machine` (Rendle 2010) may name a layer with the output shape
    `[fields, factors]`, such as a `sparse_embedding`. The machine then uses that output as its factors
    `xᵢ vᵢ`, so other layers can share them, as in DeepFM (Guo et al. 2017).

    Attributes:
        type: The layer type.
        name: The name used in later layers' `inputs` and in tensor names. Defaults to the layer's
            index.
        inputs: The names of the earlier layers to read; `"input"` is the input of the model or of
            the enclosing block. Defaults to the previous layer. For recurrent layers and
            `self_attention`, a second input `[steps]` is a mask whose zeros mark steps to skip.
        frozen: If true, the layer's weights are not trained. A frozen `batch_norm` always uses its
            running statistics.
        units: The number of output features. In a `dense` output layer, in `sparse_linear` and in
            `factorization_machine`, it defaults to the number of classes or targets. With that default
            and two classes, the two sparse layers learn a single logit `z`, and output `[0, z]`.
        filters: The number of output channels.
        kernel_size: The window size: an integer, or `[height, width]` in a 2-D layer.
        stride: The window's step, like `kernel_size`. Defaults to 1, and in pooling to `kernel_size`.
        padding: The padding on both sides, like `kernel_size`. Defaults to 0. In pooling it is at
            most half of `kernel_size`. `"same"` gives an output of `ceil(input / stride)`, with an
            odd row or column at the end, as in TensorFlow.
        dilation: The spacing between kernel elements, like `kernel_size`. Defaults to 1.
        activation: The activation function. Defaults to `"relu"` in hidden dense and convolution
            layers, to `"tanh"` in recurrent ones, and to `"identity"` elsewhere. `"softmax"` is over
            the last axis.
        time_distributed: If true, applies the dense layer to each time step of a sequence `[steps,
            features]` instead of flattening the input; or applies the block to each index of the
            first axis, with shared weights.
        max_norm: The maximum L2 norm of each unit's weight vector.
        decay: The weight of the old value in the running mean and variance, as Keras's `momentum`.
            Defaults to 0.9.
        epsilon: Added to the variance for numerical stability. Defaults to 1e-5.
        rate: The probability of dropping an element.
        vocab_size: The number of distinct ids. Defaults to the number of classes.
        return_sequences: If true (the default, unlike in Keras), the output is `[steps, units]`; if
            false, it is the last time step's `[units]`.
        num_heads: The number of attention heads, which must divide the number of features.
        causal: If true, a time step attends only to itself and earlier ones.
        axis: The axis, not counting the batch axis. Defaults to 0.
        start: The first index of the slice.
        stop: The end of the slice, exclusive.
        index: The index to select.
        factor: The constant to multiply by.
        offset: The constant to add.
        shape: The new shape.
        layers: The block's layers.
        repeat: The number of times the block is stacked, each time with its own weights. Defaults
            to 1.
        groups: The number of independent groups of channels and filters. Setting it to the number of
            input channels gives a depthwise convolution. Following that with a 1 x 1 convolution gives
            a depthwise separable convolution.
        bias: If false, the layer has no bias.
        scale: If false, a normalization layer has no learned gain.
        alpha: The slope of `"relu"` (0) and `"leaky_relu"` (0.01) below zero, the slope of
            `"hard_sigmoid"` (1/6), or the saturation value of `"elu"` (1). The numbers in parentheses
            are the defaults.
        max_value: The maximum of `"relu"` or `"leaky_relu"`.
        recurrent_activation: The gates' activation. Defaults to `"sigmoid"`.
        reset_after: If true (the default, as in PyTorch), a GRU applies its reset gate after the
            recurrent weights.
        reverse: If true, reads the sequence from its end. The output keeps the input's order.
        bidirectional: If true, concatenates the outputs of a forward and a reverse layer.
        value: The value that marks a time step as padding. Defaults to 0.
        shared_axes: The axes along which the dropout mask or the slopes are shared. For spatial
            dropout of `[channels, height, width]`, they are `[1, 2]`.
        axes: The input axis that becomes each output axis. Defaults to `[1, 0]`.
        widths: The padding of each axis: one integer, or `[before, after]`.
        factors: The number of repetitions along each axis.
        rank: The number of factors per id and unit. Defaults to 8.
        pooling: `"sum"` (the default), or `"mean"`, which divides by the example's number of ids.
        length: The number of ids per example: longer lists are cut, and shorter ones padded with zeros.
            Defaults to the number of columns, if each column gives exactly one id per example.
        optimizer: The `SparseOptimizer` of the layer's rows, such as `{ name = "ftrl", l1 = 1e-4 }`.
            Defaults to AdaGrad with a learning rate of 0.1. The `train` section's optimizer, weight
            decay and clipping apply only to dense weights, including a sparse layer's bias.
        gradient_reduction: Whether that optimizer gets the `"mean"` (the default) or the `"sum"` of the
            gradients of a minibatch's examples. Use `"sum"` if the minibatches differ in size.
        init_scale: The weights of a new row are drawn uniformly from `[-init_scale, init_scale]`.
            Defaults to 0.01, or to 0 if the rows hold only linear weights.
        admit_after: An id gets a row once this many steps have contained it. Defaults to 1.
        max_candidates: The maximum number of ids that have no row yet and are being counted toward
            `admit_after`.
        expire_after: A row is removed after this many steps without its id. Defaults to never.
    """

    type: LayerType = "dense"
    name: Name | None = None
    inputs: (
        Annotated[tuple[Name, ...], Strict(False), Field(min_length=1, max_length=64)] | None
    ) = None
    frozen: bool | None = None
    units: Dim | None = None
    filters: Annotated[int, Field(gt=0, le=1 << 16)] | None = None
    kernel_size: SizePair | None = None
    stride: SizePair | None = None
    padding: Annotated[Pair | Literal["same"] | None, PlainValidator(_padding)] = None
    dilation: SizePair | None = None
    activation: ActivationName | None = None
    time_distributed: bool | None = None
    max_norm: Annotated[float, Field(gt=0, le=1e6)] | None = None
    decay: Annotated[float, Field(ge=0, lt=1)] | None = None
    epsilon: Annotated[float, Field(gt=0, le=1)] | None = None
    rate: Annotated[float, Field(ge=0, lt=1)] | None = None
    vocab_size: Dim | None = None
    return_sequences: bool | None = None
    num_heads: _Count | None = None
    causal: bool | None = None
    axis: _Axis | None = None
    start: Annotated[int, Field(ge=0)] | None = None
    stop: Annotated[int, Field(gt=0)] | None = None
    index: Annotated[int, Field(ge=0)] | None = None
    factor: float | None = None
    offset: float | None = None
    shape: ShapeConfig | None = None
    layers: (
        Annotated[tuple[LayerConfig, ...], Strict(False), Field(min_length=1, max_length=256)]
        | None
    ) = None
    repeat: _Count | None = None
    groups: Annotated[int, Field(gt=0, le=1 << 16)] | None = None
    bias: bool | None = None
    scale: bool | None = None
    alpha: Annotated[float, Field(ge=0, le=1e3)] | None = None
    max_value: Annotated[float, Field(gt=0)] | None = None
    recurrent_activation: Literal["sigmoid", "hard_sigmoid"] | None = None
    reset_after: bool | None = None
    reverse: bool | None = None
    bidirectional: bool | None = None
    value: float | None = None
    shared_axes: Annotated[tuple[_Axis, ...], Strict(False), _PER_AXIS] | None = None
    axes: Annotated[tuple[_Axis, ...], Strict(False), _PER_AXIS] | None = None
    widths: Annotated[tuple[PaddingPair, ...], Strict(False), _PER_AXIS] | None = None
    factors: Annotated[tuple[_WindowSize, ...], Strict(False), _PER_AXIS] | None = None
    rank: _Count | None = None
    pooling: Literal["sum", "mean"] | None = None
    length: Dim | None = None
    optimizer: SparseOptimizer | None = None
    gradient_reduction: Literal["mean", "sum"] | None = None
    init_scale: float | None = None
    admit_after: int | None = None
    max_candidates: int | None = None
    expire_after: int | None = None

    @model_validator(mode="after")
    def _check(self) -> LayerConfig:
        required, optional = LAYER_KEYS[self.type]
        for key, value in self:
            if value is not None and key not in (*COMMON_KEYS, *required, *optional):
                own = ", ".join(sorted((*required, *optional))) or "none"
                raise field_error(key, f"not valid for layer type {self.type} (its keys: {own})")
        for key in required:
            if getattr(self, key) is None:
                raise field_error(key, f"missing: required by layer type {self.type}")
        for key in ("kernel_size", "stride", "padding", "dilation"):
            sizes = getattr(self, key)
            if "1d" in self.type and isinstance(sizes, tuple) and sizes[0] != sizes[1]:
                raise field_error(key, f"must be one integer for {self.type}, not {list(sizes)}")
        if "pool" in self.type and self.kernel_size is not None and self.padding != "same":
            for size, padding in zip(self.kernel_size, self.padding or (0, 0), strict=True):
                if 2 * padding > size:
                    raise field_error(
                        "padding", f"must be at most half of kernel_size, not {padding}"
                    )
        self._check_parameters()
        self._check_sparse()
        return self

    def _check_sparse(self) -> None:
        """Validate the keys that concern sparse layers.

        This method rejects a sparse layer inside a block, keys that the layer would ignore, and invalid
        settings of its table.
        """
        for index, layer in enumerate(self.layers or ()):
            if layer.type in SPARSE_TYPES:
                raise field_error(f"layers.{index}.type", f"{layer.type} cannot be in a block")
        if self.type not in SPARSE_TYPES:
            return
        if self.inputs is not None and self.type != "factorization_machine":
            raise field_error("inputs", f"not valid for {self.type}, which reads the example's ids")
        if self.inputs is not None and self.rank is not None:
            raise field_error("rank", "cannot be combined with inputs, which hold the factors")
        try:
            self.rows_spec(1, 0.0)
        except ValidationError as error:
            key, _, text = format_first_error(error, RowsSpec).partition(": ")
            raise field_error(key, text) from None

    def rows_spec(self, dim: int, init_scale: float) -> RowsSpec:
        """Return the specification of this sparse layer's table, whose rows have `dim` weights.

        The argument `init_scale` applies only if the layer does not set that key itself.
        """
        given = {key: value for key in ROW_KEYS if (value := getattr(self, key)) is not None}
        return RowsSpec.model_validate({"dim": dim, "init_scale": init_scale} | given)

    def _check_parameters(self) -> None:
        """Reject the keys that the chosen activation or direction would ignore."""
        function = self.activation if self.type == "activation" else self.recurrent_activation
        if self.alpha is not None and function not in ("relu", "leaky_relu", "elu", "hard_sigmoid"):
            raise field_error("alpha", "applies only to relu, leaky_relu, elu and hard_sigmoid")
        if self.alpha == 0 and function == "hard_sigmoid":
            raise field_error("alpha", "must be positive for hard_sigmoid")
        if self.max_value is not None and function not in ("relu", "leaky_relu"):
            raise field_error("max_value", "applies only to relu and leaky_relu")
        if self.reverse and self.bidirectional:
            raise field_error("reverse", "cannot be combined with bidirectional")
        if self.type in ("lstm", "gru", "rnn") and self.activation not in (None, *ACTIVATIONS):
            raise field_error("activation", f"in {self.type}, must be {', '.join(ACTIVATIONS)}")

    @model_serializer
    def _dump(self) -> dict[str, object]:
        """Serialize the layer, omitting unset keys."""
        return {key: value for key, value in self if value is not None}

    def window(self, input_size: Pair) -> tuple[SlidingWindow, Pair]:
        """Return the convolution or pooling window for an input of (height, width).

        The second result is the extra padding that `padding = "same"` adds only at the bottom and on
        the right.

        Raises:
            KernelError: The window is larger than the padded input.
        """
        if self.kernel_size is None:
            return SlidingWindow(input_size, input_size), (0, 0)
        pooling = "pool" in self.type
        is_1d = "1d" in self.type

        def pair(value: Pair | None, default: Pair, height_1d: int) -> Pair:
            first, last = value or default
            return (height_1d, last) if is_1d else (first, last)

        size = pair(self.kernel_size, (1, 1), 1)
        window = SlidingWindow(
            size,
            pair(self.stride, size if pooling else (1, 1), 1),
            pair(self.padding if self.padding != "same" else None, (0, 0), 0),
            pair(self.dilation, (1, 1), 1),
        )
        if self.padding == "same":
            return window.same(input_size)
        window.output_size(input_size)
        return window, (0, 0)
