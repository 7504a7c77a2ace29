"""The configuration of one layer in a recipe's `model` section, and the keys of each layer type."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, Strict, model_serializer, model_validator

from paramserver.config.sections import Section, field_error
from paramserver_kernels.engine.window import Pair, Window

ActivationName = Literal[
    "identity", "relu", "leaky_relu", "elu", "softplus", "tanh", "hardtanh", "sigmoid", "gelu"
]
LayerType = Literal[
    "dense", "conv1d", "conv2d", "max_pool1d", "avg_pool1d", "max_pool2d", "avg_pool2d",
    "global_max_pool1d", "global_avg_pool1d", "global_max_pool2d", "global_avg_pool2d",
    "batch_norm", "layer_norm", "dropout", "embedding", "position_embedding", "lstm",
    "self_attention", "activation", "add", "multiply", "average", "max", "concatenate", "slice",
    "stack", "unstack", "scale", "shift", "flatten", "reshape", "transpose", "l2_norm", "distance",
    "block",
]  # fmt: skip

_WINDOW = {"kernel_size", "stride", "padding"}
_FILTERS = {"filters", *_WINDOW, "dilation", "activation"}
ALLOWED_KEYS: dict[LayerType, set[str]] = {
    "dense": {"units", "activation", "time_distributed", "max_norm"},
    "conv1d": _FILTERS,
    "conv2d": _FILTERS,
    "max_pool1d": _WINDOW,
    "avg_pool1d": _WINDOW,
    "max_pool2d": _WINDOW,
    "avg_pool2d": _WINDOW,
    "global_max_pool1d": set(),
    "global_avg_pool1d": set(),
    "global_max_pool2d": set(),
    "global_avg_pool2d": set(),
    "batch_norm": {"decay", "epsilon", "activation"},
    "layer_norm": {"epsilon", "activation"},
    "dropout": {"rate"},
    "embedding": {"vocab_size", "units"},
    "position_embedding": set(),
    "lstm": {"units", "return_sequences"},
    "self_attention": {"num_heads", "causal"},
    "activation": {"activation"},
    "add": {"activation"},
    "multiply": {"activation"},
    "average": {"activation"},
    "max": {"activation"},
    "concatenate": {"axis"},
    "slice": {"axis", "start", "stop"},
    "stack": set(),
    "unstack": {"index"},
    "scale": {"factor"},
    "shift": {"offset"},
    "flatten": set(),
    "reshape": {"shape"},
    "transpose": set(),
    "l2_norm": set(),
    "distance": set(),
    "block": {"layers", "repeat"},
}
"""The keys that each layer type accepts in addition to `COMMON_KEYS`."""
COMMON_KEYS = {"name", "inputs", "frozen"}
REQUIRED_KEYS: dict[LayerType, tuple[str, ...]] = {
    "conv1d": ("filters", "kernel_size"),
    "conv2d": ("filters", "kernel_size"),
    "max_pool1d": ("kernel_size",),
    "avg_pool1d": ("kernel_size",),
    "max_pool2d": ("kernel_size",),
    "avg_pool2d": ("kernel_size",),
    "dropout": ("rate",),
    "embedding": ("units",),
    "lstm": ("units",),
    "self_attention": ("num_heads",),
    "activation": ("activation",),
    "slice": ("start", "stop"),
    "unstack": ("index",),
    "scale": ("factor",),
    "shift": ("offset",),
    "reshape": ("shape",),
    "block": ("layers",),
}


def _pair(value: object) -> object:
    """Expand a single integer to a (height, width) pair."""
    if isinstance(value, int) and not isinstance(value, bool):
        return (value, value)
    if isinstance(value, list | tuple) and len(value) == 2:
        return tuple(value)
    raise ValueError(f"must be an integer or a pair [height, width], not {value!r}")


Dim = Annotated[int, Field(gt=0, le=1 << 20)]
_WindowSize = Annotated[int, Field(gt=0, le=1 << 12)]
_Padding = Annotated[int, Field(ge=0, le=1 << 12)]
SizePair = Annotated[tuple[_WindowSize, _WindowSize], BeforeValidator(_pair)]
PaddingPair = Annotated[tuple[_Padding, _Padding], BeforeValidator(_pair)]
_Width = Annotated[int, Field(gt=0, le=1 << 20)]
_Count = Annotated[int, Field(gt=0, le=1 << 10)]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]{1,64}$")]
ShapeConfig = Annotated[tuple[Dim, ...], Strict(False), Field(min_length=1, max_length=3)]


class LayerConfig(Section):
    """One entry of `model.layers`. A key that does not apply to the layer's `type` is an error.

    Shapes are per example, without the batch axis. The 2-D layers take `[channels, height, width]`,
    and the 1-D layers take `[channels, length]`. Required keys are in bold.

    | `type` | Keys | Operation |
    |---|---|---|
    | `dense` | **`units`**, `activation`, `time_distributed`, `max_norm` | Fully connected. |
    | `conv2d` | **`filters`**, **`kernel_size`**, `stride`, `padding`, `dilation`, `activation` | |
    | `max_pool2d`, `avg_pool2d` | **`kernel_size`**, `stride`, `padding` | Pooling. |
    | `global_max_pool2d`, `global_avg_pool2d` | | Pooling to one value per channel. |
    | `conv1d`, `max_pool1d`, `avg_pool1d` | As in 2-D. | |
    | `global_max_pool1d`, `global_avg_pool1d` | | Pooling to one value per channel. |
    | `batch_norm` | `decay`, `epsilon`, `activation` | Ioffe and Szegedy 2015. |
    | `layer_norm` | `epsilon`, `activation` | Ba et al. 2016, over the last axis. |
    | `dropout` | **`rate`** | Srivastava et al. 2014. |
    | `embedding` | **`units`**, `vocab_size` | Integer ids `[steps]` to `[steps, units]`. |
    | `position_embedding` | | Adds a learned vector to each time step. |
    | `lstm` | **`units`**, `return_sequences` | Hochreiter and Schmidhuber 1997. |
    | `self_attention` | **`num_heads`**, `causal` | Vaswani et al. 2017, with projections. |
    | `activation` | **`activation`** | A standalone activation. |
    | `add`, `multiply`, `average`, `max` | `activation` | Elementwise merge of equal shapes. |
    | `concatenate` | `axis` | Joins the inputs along an axis. |
    | `slice` | **`start`**, **`stop`**, `axis` | Selects a range along an axis. |
    | `stack` | | Joins the inputs along a new first axis. |
    | `unstack` | **`index`** | Selects one index of the first axis. |
    | `scale` | **`factor`** | Multiplies by a constant. |
    | `shift` | **`offset`** | Adds a constant. |
    | `flatten` | | Reshapes to one axis. |
    | `reshape` | **`shape`** | Changes the shape. |
    | `transpose` | | Swaps the axes of a 2-D input. |
    | `l2_norm` | | Scales each example to unit L2 norm. |
    | `distance` | | The Euclidean distance between two inputs. |
    | `block` | **`layers`**, `repeat` | A group of layers, optionally repeated. |

    Attributes:
        type: The layer type.
        name: The name used in later layers' `inputs` and in tensor names. Defaults to the layer's
            index.
        inputs: The names of the earlier layers to read; `"input"` is the input of the model or of
            the enclosing block. Defaults to the previous layer. For `lstm` and `self_attention`, a
            second input `[steps]` is a mask whose zeros mark time steps to skip.
        frozen: If true, the layer's weights are not trained.
        units: The number of output features. In a `dense` output layer it defaults to the number of
            classes or targets.
        filters: The number of output channels.
        kernel_size: The window size: an integer, or `[height, width]` in a 2-D layer.
        stride: The window's step, like `kernel_size`. Defaults to 1, and in pooling to `kernel_size`.
        padding: The padding on both sides, like `kernel_size`. Defaults to 0. In pooling it is at
            most half of `kernel_size`.
        dilation: The spacing between kernel elements, like `kernel_size`. Defaults to 1.
        activation: The activation function. Defaults to `"relu"` in hidden dense and convolution
            layers, and to `"identity"` elsewhere.
        time_distributed: If true, applies the dense layer to each time step of a sequence `[steps,
            features]` instead of flattening the input.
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
    """

    type: LayerType = "dense"
    name: Name | None = None
    inputs: (
        Annotated[tuple[Name, ...], Strict(False), Field(min_length=1, max_length=64)] | None
    ) = None
    frozen: bool | None = None
    units: _Width | None = None
    filters: Annotated[int, Field(gt=0, le=1 << 16)] | None = None
    kernel_size: SizePair | None = None
    stride: SizePair | None = None
    padding: PaddingPair | None = None
    dilation: SizePair | None = None
    activation: ActivationName | None = None
    time_distributed: bool | None = None
    max_norm: Annotated[float, Field(gt=0, le=1e6)] | None = None
    decay: Annotated[float, Field(ge=0, lt=1)] | None = None
    epsilon: Annotated[float, Field(gt=0, le=1)] | None = None
    rate: Annotated[float, Field(ge=0, lt=1)] | None = None
    vocab_size: _Width | None = None
    return_sequences: bool | None = None
    num_heads: _Count | None = None
    causal: bool | None = None
    axis: Annotated[int, Field(ge=0, le=2)] | None = None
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

    @model_validator(mode="after")
    def _check(self) -> LayerConfig:
        for key in type(self).model_fields:
            if key in COMMON_KEYS or key == "type" or key in ALLOWED_KEYS[self.type]:
                continue
            if getattr(self, key) is not None:
                allowed = ", ".join(sorted(ALLOWED_KEYS[self.type])) or "none"
                raise field_error(
                    key, f"not valid for layer type {self.type} (its keys: {allowed})"
                )
        for key in REQUIRED_KEYS.get(self.type, ()):
            if getattr(self, key) is None:
                raise field_error(key, f"missing: required by layer type {self.type}")
        for key in ("kernel_size", "stride", "padding", "dilation"):
            sizes = getattr(self, key)
            if "1d" in self.type and sizes is not None and sizes[0] != sizes[1]:
                raise field_error(key, f"must be one integer for {self.type}, not {list(sizes)}")
        if "pool" in self.type and self.kernel_size is not None:
            for size, padding in zip(self.kernel_size, self.padding or (0, 0), strict=True):
                if 2 * padding > size:
                    raise field_error(
                        "padding", f"must be at most half of kernel_size, not {padding}"
                    )
        return self

    @model_serializer
    def _dump(self) -> dict[str, object]:
        """Serialize the layer, omitting unset keys."""
        values = {key: getattr(self, key) for key in type(self).model_fields}
        return {key: value for key, value in values.items() if value is not None}

    def window(self, input_size: Pair) -> Window:
        """Return the convolution or pooling window for an input of (height, width).

        Raises:
            KernelError: The window is larger than the padded input.
        """
        if self.kernel_size is None:
            return Window(input_size, input_size)
        pooling, is_1d = "pool" in self.type, "1d" in self.type

        def pair(value: Pair | None, default: Pair, height_1d: int) -> Pair:
            first, last = value or default
            return (height_1d, last) if is_1d else (first, last)

        size = pair(self.kernel_size, (1, 1), 1)
        window = Window(
            size,
            pair(self.stride, size if pooling else (1, 1), 1),
            pair(self.padding, (0, 0), 0),
            pair(self.dilation, (1, 1), 1),
        )
        window.output_size(input_size)
        return window
