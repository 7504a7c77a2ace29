"""The lists of Keras layers and options that can be imported. All others are rejected."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from nodes.builtin.interop.keras.config import MODELS, KerasLayer
from nodes.errors import ModelError
from paramserver.base import join_first

_SAME_NAMES = (
    "relu", "relu6", "leaky_relu", "elu", "selu", "gelu", "silu", "mish", "tanh", "sigmoid",
    "hard_sigmoid", "hard_swish", "softplus", "softsign", "softmax", "exponential",
)  # fmt: skip
ACTIVATIONS: dict[str | None, str] = {name: name for name in _SAME_NAMES}
"""Our name for each activation of Keras."""
ACTIVATIONS.update({None: "identity", "linear": "identity"})
ACTIVATIONS.update({"swish": "silu", "hard_silu": "hard_swish"})
TRAINING_ONLY = (
    "GaussianNoise", "GaussianDropout", "AlphaDropout", "ActivityRegularization", "RandomFlip",
    "RandomRotation", "RandomZoom", "RandomTranslation", "RandomContrast", "RandomBrightness",
)  # fmt: skip
"""Layers that do nothing in inference, and are left out."""
ARITHMETIC = ("Add", "Subtract", "Multiply", "Divide")
"""The layers and operations that may have constants among their operands."""

Options = dict[str, tuple[object, ...] | None]
"""The supported values of each option; None allows any."""


def _any(names: str) -> Options:
    return dict.fromkeys(names.split())


_OFF = (False, None)
_COMMON = _any("name trainable batch_input_shape build_input_shape input_dtype seed autocast")
_DTYPES = ("float16", "float32", "float64", "mixed_float16", "mixed_bfloat16", "int32", "int64")
_FORMAT: Options = {"data_format": ("channels_last", "channels_first", None)}
_ACTIVATION: Options = {"activation": tuple(ACTIVATIONS)}
_UNQUANTIZED: Options = {"lora_rank": _OFF, "lora_alpha": None, "quantization_config": (None,)}
_CONV = _any("filters kernel_size strides dilation_rate use_bias") | _FORMAT | _ACTIVATION
_CONV |= {"padding": ("valid", "same", "causal"), "groups": None}
_POOL = _any("pool_size strides") | _FORMAT | {"padding": ("valid", "same")}
_RNN = _any("units use_bias return_sequences go_backwards unroll implementation use_cudnn")
_RNN |= _any("dropout recurrent_dropout zero_output_for_mask")
_RNN |= dict.fromkeys(("return_state", "stateful", "time_major"), _OFF)
_RNN |= {"activation": (None, "linear", "tanh", "relu", "sigmoid", "elu", "softplus")}
_GATED = _RNN | {"recurrent_activation": ("sigmoid", "hard_sigmoid")}
_DROPOUT = _any("rate noise_shape") | _FORMAT
_SPATIAL: dict[str, Options] = {
    "Conv{}D": _CONV,
    "DepthwiseConv{}D": _CONV | _any("depth_multiplier") | {"groups": (1,)},
    "SeparableConv{}D": _CONV | _any("depth_multiplier") | {"groups": (1,)},
    "Conv{}DTranspose": _CONV
    | {"groups": (1,), "output_padding": (None,), "dilation_rate": (1, [1], [1, 1])},
    "MaxPooling{}D": _POOL,
    "AveragePooling{}D": _POOL,
    "GlobalMaxPooling{}D": _FORMAT | _any("keepdims"),
    "GlobalAveragePooling{}D": _FORMAT | _any("keepdims"),
    "ZeroPadding{}D": _FORMAT | _any("padding"),
    "Cropping{}D": _FORMAT | _any("cropping"),
    "UpSampling{}D": _FORMAT | _any("size") | {"interpolation": ("nearest",)},
    "SpatialDropout{}D": _DROPOUT,
}
OPTIONS: dict[str, Options] = {
    **{kind.format(rank): options for kind, options in _SPATIAL.items() for rank in (1, 2)},
    **{kind: _any("input_layers output_layers") for kind in MODELS},
    **{kind: {} for kind in (*ARITHMETIC, "Negative", "Average", "Maximum", "Identity")},
    "InputLayer": {"sparse": _OFF, "ragged": _OFF, "optional": _OFF},
    "Dense": _any("units use_bias") | _ACTIVATION | _UNQUANTIZED,
    "Embedding": _any("input_dim output_dim mask_zero input_length dropout") | _UNQUANTIZED,
    "Activation": _ACTIVATION,
    "ReLU": _any("max_value negative_slope") | {"threshold": (0,)},
    "LeakyReLU": _any("alpha negative_slope"),
    "ELU": _any("alpha"),
    "PReLU": _any("shared_axes"),
    "Softmax": {"axis": (-1, [-1])},
    "Dropout": _DROPOUT,
    "Flatten": _FORMAT,
    "Reshape": _any("target_shape"),
    "Permute": _any("dims"),
    "RepeatVector": _any("n"),
    "Dot": _any("axes normalize"),
    "Concatenate": _any("axis"),
    "BatchNormalization": _any("axis momentum epsilon center scale synchronized fused")
    | _any("renorm_clipping renorm_momentum")
    | {"mode": (0,), "renorm": _OFF, "virtual_batch_size": (None,), "adjustment": (None,)},
    "LayerNormalization": _any("axis epsilon center scale") | {"rms_scaling": _OFF},
    "Normalization": _any("axis mean variance") | {"invert": _OFF},
    "Rescaling": _any("scale offset"),
    "Masking": _any("mask_value"),
    "SimpleRNN": _RNN,
    "LSTM": _GATED | _any("unit_forget_bias"),
    "GRU": _GATED | _any("reset_after"),
    "Bidirectional": {"merge_mode": ("concat", "sum", "mul", "ave")},
    "TimeDistributed": {},
}


def check_supported(model: KerasLayer) -> list[str]:
    """Check that all layers and options of a Keras model can be converted.

    Returns:
        A note for each Keras option that is not converted because it affects only training.

    Raises:
        ModelError: Something is not supported. The message lists everything that is unsupported.
    """
    problems: dict[str, list[str]] = {}
    dropped: dict[str, list[str]] = {}
    for layer in model.walk():
        for problem in _problems(layer):
            problems.setdefault(problem, []).append(layer.name)
        for feature in _training_features(layer):
            dropped.setdefault(feature, []).append(layer.name)
    if problems:
        raise ModelError(f"not supported: {_listed(problems)}")
    if not dropped:
        return []
    return [f"affects only training, and is not carried over: {_listed(dropped)}"]


def _listed(found: dict[str, list[str]]) -> str:
    parts = []
    for text, layers in found.items():
        names = list(dict.fromkeys(layers))
        parts.append(f"{text} (in {join_first(names, 3)})")
    return "; ".join(parts)


def _problems(layer: KerasLayer) -> Iterator[str]:
    if layer.kind in TRAINING_ONLY:
        return
    if layer.kind not in OPTIONS:
        yield layer.kind + (", whose code is never run" if layer.kind == "Lambda" else "")
        return
    if layer.is_operation and layer.kind == "Dot":  # a matrix product, unlike the layer
        yield "the operation Dot"
        return
    allowed = _COMMON | OPTIONS[layer.kind]
    for key, value in layer.options.items():
        if key == "dtype":
            value = value["config"]["name"] if isinstance(value, dict) else value
            supported = value in (None, *_DTYPES) or layer.kind == "InputLayer"
            if str(value).startswith("int") and any(call.constants for call in layer.calls):
                supported = False  # Keras would round the constants
        elif key in allowed:
            values = allowed[key]
            supported = values is None or value in values
        else:
            supported = key.endswith(("_initializer", "_regularizer", "_constraint"))
        if not supported:
            yield f"{layer.kind} with {key}={_brief(value)}"
    if len(layer.calls) > 1 and (layer.layers or any(key in layer.options for key in _WEIGHTED)):
        yield f"a shared {layer.kind}"
    for call in layer.calls:
        if call.constants and not (layer.kind in ARITHMETIC and call.inputs):
            yield f"{layer.kind} of a constant"
        elif layer.kind == "Divide" and 1 not in call.constants:
            yield "Divide by a tensor"
        for key, value in call.arguments.items():
            if (key, value) not in (("training", False), ("data_format", "NHWC")):
                yield f"{layer.kind} called with {key}={_brief(value)}"


_WEIGHTED = ("use_bias", "output_dim", "center", "shared_axes", "variance")
"""The options by which a Keras layer with weights is recognized: each has at least one of them."""


def _brief(value: Any) -> str:
    return json.dumps(value)[:40]


def _training_features(layer: KerasLayer) -> Iterator[str]:
    if layer.kind in TRAINING_ONLY:
        yield layer.kind
    for key, value in layer.options.items():
        if value and key.endswith(("_regularizer", "_constraint", "dropout")):
            yield key
