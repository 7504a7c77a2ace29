"""The keys of one layer in a recipe's ``model`` section, and which of them each type takes."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, Strict, model_serializer, model_validator

from paramserver.config.sections import Section, field_error
from paramserver_kernels.engine.window import Pair, Window

ActivationName = Literal[
    "identity", "relu", "leaky_relu", "elu", "softplus", "tanh", "hardtanh", "sigmoid", "gelu"
]
LayerType = Literal[
    "dense",
    "conv1d",
    "conv2d",
    "max_pool1d",
    "avg_pool1d",
    "max_pool2d",
    "avg_pool2d",
    "global_max_pool1d",
    "global_avg_pool1d",
    "global_max_pool2d",
    "global_avg_pool2d",
    "batch_norm",
    "layer_norm",
    "dropout",
    "embedding",
    "position_embedding",
    "lstm",
    "self_attention",
    "activation",
    "add",
    "multiply",
    "average",
    "max",
    "concatenate",
    "slice",
    "stack",
    "unstack",
    "scale",
    "shift",
    "flatten",
    "reshape",
    "transpose",
    "l2_norm",
    "distance",
    "block",
]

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
"""The keys that each type of layer takes, besides those that all take."""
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
    """Take one number for both directions."""
    if isinstance(value, int) and not isinstance(value, bool):
        return (value, value)
    if isinstance(value, list | tuple) and len(value) == 2:
        return tuple(value)
    raise ValueError(f"must be a whole number, or two (vertical, horizontal), not {value!r}")


Side = Annotated[int, Field(gt=0, le=1 << 20)]
_Side = Annotated[int, Field(gt=0, le=1 << 12)]
_Padding = Annotated[int, Field(ge=0, le=1 << 12)]
SizePair = Annotated[tuple[_Side, _Side], BeforeValidator(_pair)]
PaddingPair = Annotated[tuple[_Padding, _Padding], BeforeValidator(_pair)]
_Width = Annotated[int, Field(gt=0, le=1 << 20)]
_Count = Annotated[int, Field(gt=0, le=1 << 10)]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]{1,64}$")]
ShapeConfig = Annotated[tuple[Side, ...], Strict(False), Field(min_length=1, max_length=3)]


class LayerConfig(Section):
    """One layer; ``type`` says which of the keys it takes. `docs/models.md` lists them all.

    Every layer may have a ``name``, by which later ones name it in their ``inputs``; without
    ``inputs`` it takes the layer before it. A ``frozen`` layer keeps its weights. Sizes are one number,
    or two (vertical, horizontal). ``activation`` is relu unless given in dense layers and
    convolutions, and identity in others and in an output.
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
                takes = ", ".join(sorted(ALLOWED_KEYS[self.type])) or "no key of its own"
                raise field_error(
                    key, f"is not for a layer of type {self.type}, which takes {takes}"
                )
        for key in REQUIRED_KEYS.get(self.type, ()):
            if getattr(self, key) is None:
                raise field_error(key, f"missing: a layer of type {self.type} needs it")
        for key in ("kernel_size", "stride", "padding", "dilation"):
            sides = getattr(self, key)
            if "1d" in self.type and sides is not None and sides[0] != sides[1]:
                raise field_error(
                    key, f"is one number in a layer of type {self.type}, not {list(sides)}"
                )
        if "pool" in self.type and self.kernel_size is not None:
            for size, padding in zip(self.kernel_size, self.padding or (0, 0), strict=True):
                if 2 * padding > size:
                    raise field_error(
                        "padding", f"must be at most half of kernel_size, not {padding}"
                    )
        return self

    @model_serializer
    def _dump(self) -> dict[str, object]:
        """Leave out what is not given."""
        values = {key: getattr(self, key) for key in type(self).model_fields}
        return {key: value for key, value in values.items() if value is not None}

    def window(self, plane: Pair) -> Window:
        """Return the window that slides over planes [H,W].

        Raises:
            KernelError: it does not fit.
        """
        if self.kernel_size is None:
            return Window(plane, plane)
        pooling, line = "pool" in self.type, "1d" in self.type

        def pair(given: Pair | None, usual: Pair, along: int) -> Pair:
            first, last = given or usual
            return (along, last) if line else (first, last)

        size = pair(self.kernel_size, (1, 1), 1)
        window = Window(
            size,
            pair(self.stride, size if pooling else (1, 1), 1),
            pair(self.padding, (0, 0), 0),
            pair(self.dilation, (1, 1), 1),
        )
        window.output_size(plane)
        return window
