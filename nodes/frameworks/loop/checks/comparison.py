"""Compares the losses and gradients of two probes, within fixed tolerances. It does no I/O.

An error in the last bit switches some ReLUs, so two correct gradients of a deep network may differ by
20 % in bfloat16. But rounding hardly changes the loss, the gradient's norm, or the gradient of the
last layer. Each of those has a tolerance of its own, so a wrong loss is found beside a noisy gradient.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from nodes.frameworks.state.sketch import Sketch

MIN_NORM = 1e-3
"""Differences are relative to at least this norm. A gradient near zero consists of rounding errors."""


class Precision(enum.IntEnum):
    """The precision of a computation, from the finest. TF32 has as many digits as float16."""

    FLOAT32 = 0
    FLOAT16 = 1
    BFLOAT16 = 2

    @staticmethod
    def of(dtype: object) -> Precision:
        """Return the precision of a framework's type. Any type other than those two counts as exact."""
        if str(dtype).endswith("bfloat16"):
            return Precision.BFLOAT16
        return Precision.FLOAT16 if str(dtype).endswith("float16") else Precision.FLOAT32


class Differences(NamedTuple):
    """The relative differences between two probes, or the largest that count as rounding."""

    loss: float
    norm: float
    last_layer: float
    gradient: float


_NAMES = ("the loss", "the gradient's norm", "the last layer's gradient", "the gradient")

SAME_DEVICE = {
    Precision.FLOAT32: Differences(loss=0.001, norm=0.002, last_layer=0.002, gradient=0.01),
    Precision.FLOAT16: Differences(loss=0.005, norm=0.02, last_layer=0.02, gradient=0.15),
    Precision.BFLOAT16: Differences(loss=0.02, norm=0.12, last_layer=0.08, gradient=0.4),
}
"""The tolerances of the split check and the repeat check."""
OTHER_DEVICE = {
    Precision.FLOAT32: Differences(loss=0.001, norm=0.005, last_layer=0.005, gradient=0.05),
    Precision.FLOAT16: Differences(loss=0.01, norm=0.03, last_layer=0.05, gradient=0.3),
    Precision.BFLOAT16: Differences(loss=0.03, norm=0.15, last_layer=0.15, gradient=0.6),
}
"""The tolerances of the admission check. Unrelated gradients differ by about 1.4."""


class ProbeSummary(NamedTuple):
    """A summary of a probe's loss and gradient, which is small enough to send to other workers.

    Attributes:
        loss: The loss. A sum is divided by the number of examples, and so is its gradient.
        weight: The weight of the loss, or 0 if the body had none.
        gradient: The sketch of the gradient.
        last_layer: The sketch of its first `FrameworkBackend.last_layer_arrays`.
        precision: The coarsest `Precision` that the body is known to use.
        assumption: What the run takes the loss to be, such as "a mean over the examples".
        draws: A hash of the states of the script's own generators whose numbers were made constant.
        error: Why the backward pass has failed, or "".
    """

    loss: float
    weight: float
    gradient: Sketch
    last_layer: Sketch
    precision: int
    assumption: str
    draws: int
    error: str

    @property
    def norm(self) -> float:
        """An estimate of the gradient's L2 norm."""
        return math.hypot(*self.gradient)

    @property
    def is_finite(self) -> bool:
        """False if the loss or the gradient has NaN or infinity."""
        return math.isfinite(self.loss) and bool(np.isfinite(self.gradient).all())


def measure(whole: ProbeSummary, parts: Sequence[ProbeSummary]) -> Differences:
    """Compare a finite probe with the weighted mean of ``parts``, which have the same examples.

    A gradient's difference is relative to at least the smallest part's norm, because parts that cancel
    each other still have rounding errors.
    """
    total_weight = sum(part.weight for part in parts) or 1.0
    shares = np.array([part.weight / total_weight for part in parts])

    def compare(own: Sketch, others: Sequence[Sketch]) -> tuple[float, float]:
        """Return the relative differences between two gradients' norms, and between the gradients."""
        mean = shares @ np.array(others)
        norm = math.hypot(*own)
        mean_norm = math.hypot(*mean)
        scale = max(norm, mean_norm, min(math.hypot(*one) for one in others), MIN_NORM)
        return abs(norm - mean_norm) / scale, math.dist(own, mean) / scale

    norm, gradient = compare(whole.gradient, [part.gradient for part in parts])
    _, last_layer = compare(whole.last_layer, [part.last_layer for part in parts])
    mean_loss = float(shares @ [part.loss for part in parts])
    # The terms of a loss may cancel, so a small loss is compared absolutely.
    loss = abs(whole.loss - mean_loss) / max(abs(whole.loss), abs(mean_loss), 1.0)
    return Differences(loss, norm, last_layer, gradient)


def find_difference(
    whole: ProbeSummary, parts: Sequence[ProbeSummary], tolerances: Mapping[Precision, Differences]
) -> str:
    """Return a clause that says how a probe differs from its ``parts``, or "" if they agree.

    ``parts`` may also be a single probe of the same examples. Probes of which none is finite agree.
    """
    probes = [whole, *parts]
    finite = [probe.is_finite for probe in probes]
    if not all(finite):
        return "only some of the results are finite" if any(finite) else ""
    allowed = tolerances[Precision(max(probe.precision for probe in probes))]
    for name, found, limit in zip(_NAMES, measure(whole, parts), allowed, strict=True):
        if found > limit:
            return f"{name} differs by {found:.1%}, and rounding explains {limit:.1%}"
    return ""
