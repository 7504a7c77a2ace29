"""Chooses each pretrained layer's type of visible units, which must suit the range of its inputs.

Units cannot reconstruct a value outside their own range. The error then never shrinks, so the weights
grow until the layer saturates or training diverges.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from math import inf

from nodes.builtin.models import Model
from nodes.builtin.models.graph import INPUT_VERTEX
from nodes.builtin.models.layers.elementwise import Affine, Dropout, Nonlinear, Softmax
from nodes.builtin.models.layers.interface import BaseLayer
from nodes.builtin.models.layers.merging import Concatenate, SliceLayer, Transpose
from nodes.builtin.models.layers.pooling import Pool2d
from nodes.builtin.models.layers.rearranging import Permute, Repeat, Reverse
from nodes.builtin.models.pretraining.config import Method, PretrainConfig, UnitType
from nodes.errors import ModelError

Range = tuple[float, float]
"""The least and the greatest possible value."""

UNIT_RANGES: dict[UnitType, Range] = {
    "binary": (0, 1),
    "softmax": (0, 1),
    "continuous": (0, 1),
    "rectified": (0, inf),
    "gaussian": (-inf, inf),
}
"""The values that each type of unit can reconstruct."""
ACTIVATION_RANGES: dict[str, Range] = {
    **dict.fromkeys(("sigmoid", "hard_sigmoid", "softmax"), (0, 1)),
    **dict.fromkeys(("tanh", "hardtanh", "softsign"), (-1, 1)),
    **dict.fromkeys(("relu", "softplus", "exponential"), (0, inf)),
}
"""The outputs of the activations. Those that are not listed count as unbounded."""
RANGE_PRESERVING = (Dropout, Pool2d, Concatenate, SliceLayer, Transpose, Permute, Repeat, Reverse)
"""The layers that only select or average their inputs. Pretraining runs them in inference mode."""


def visible_units(
    model: Model, pretrained: Sequence[int], pretrain: PretrainConfig, feature_range: Range
) -> tuple[UnitType, ...]:
    """Return the type of visible units for each vertex in `pretrained`.

    These are the types in `pretrain.visible`, or else the defaults for the layers' inputs.

    Raises:
        ModelError: A type in `pretrain.visible` cannot reconstruct its layer's inputs.
    """
    ranges = {INPUT_VERTEX: feature_range}
    for index, vertex in enumerate(model.vertices):
        ranges[index] = _output_range(vertex.layer, [ranges[one.vertex] for one in vertex.sources])
    sources = [model.vertices[index].sources[0].vertex for index in pretrained]
    defaults = [_default_units(ranges[source], pretrain.method) for source in sources]
    named = pretrain.visible or defaults
    chosen = tuple(named[index % len(named)] for index in range(len(pretrained)))
    suitable = [
        units if _suits(units, ranges[source]) else default
        for units, source, default in zip(chosen, sources, defaults, strict=True)
    ]
    for index, source, units in zip(pretrained, sources, chosen, strict=True):
        if not _suits(units, ranges[source]):
            rescale = ', or set data.standardize = "min_max"' if source == INPUT_VERTEX else ""
            raise ModelError(
                f'pretrain.visible: "{units}" units expect values in {_format(UNIT_RANGES[units])}, '
                f"but the inputs of layer {model.vertices[index].name} span "
                f"{_format(ranges[source])}: use {json.dumps(suitable)}{rescale}"
            )
    return chosen


def _output_range(layer: BaseLayer, inputs: Sequence[Range]) -> Range:
    """Return bounds on a layer's outputs, given those on its inputs."""
    if isinstance(layer, RANGE_PRESERVING):
        return min(low for low, _ in inputs), max(high for _, high in inputs)
    if isinstance(layer, Affine):
        ends = [end * layer.scale + layer.shift for end in inputs[0]]
        return min(ends), max(ends)
    activation = "softmax" if isinstance(layer, Softmax) else layer.activation
    if isinstance(layer, Nonlinear):
        activation = layer.function.name
        if activation == "relu":
            return -inf if layer.function.alpha else 0, layer.function.limit
    return ACTIVATION_RANGES.get(activation, (-inf, inf))


def _default_units(inputs: Range, method: Method | None) -> UnitType:
    """Return binary units for inputs in [0, 1], rectified ones after a rectifier, and else Gaussian."""
    if _suits("binary", inputs):
        return "binary"
    return "rectified" if method == "rbm" and inputs == UNIT_RANGES["rectified"] else "gaussian"


def _suits(units: UnitType, inputs: Range) -> bool:
    """Return True if `units` can reconstruct all values in the range `inputs`."""
    low, high = UNIT_RANGES[units]
    return not (inputs[0] < low or inputs[1] > high)


def _format(values: Range) -> str:
    """Return a range as it appears in a message."""
    return f"[{values[0]:.3g}, {values[1]:.3g}]"
