"""Decides whether rounding explains why two probes differ by more than their tolerance.

No fixed limit can decide that. An error in the last bit switches some ReLUs, so two correct gradients
of ResNet-18 in bfloat16 differ by 20 %, whereas 6 % is a bug in a smooth model. So a check that finds a
difference repeats its probes in the best precision that the device offers for the script's types. It
then measures the remaining noise with *perturbed* probes, which compute the same with other rounding
errors, as in Monte Carlo arithmetic (Parker 1997).

Rounding turns a gradient, but hardly changes its norm, the loss, or the gradient of the last layer.
Each of those is held to its own noise, so a wrong loss is found even beside a noisy gradient.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Generator
from typing import Any, NamedTuple

from nodes.frameworks.loop.checks.measurements import (
    FAILED,
    INCONCLUSIVE,
    MIN_NORM,
    PASSED,
    ROUNDING,
    ProbeSummary,
    difference,
    gradient_difference,
    loss_difference,
    tolerance,
)

Measure = Callable[..., Generator[Any, None, ProbeSummary]]
"""`Body.measure`, bound to some examples."""

PERTURBATIONS = range(1, 17)
"""The seeds of the perturbed probes. The largest of their differences counts as the noise."""
PASS_FACTOR = 1.5
"""A difference passes if it is at most this multiple of the noise."""
FAIL_FACTOR = 3.0
"""A difference fails above this multiple of the noise. Down to `PASS_FACTOR`, it is inconclusive."""
MIN_SAMPLES = 4
"""The minimum number of perturbed probes before a check may fail early."""
HOPELESS_FACTOR = 100.0
"""A check fails early if the last layer differs by more than this multiple of its noise."""
MIN_NOISE_SHARE = 0.1
"""The minimum noise of the norm and of the loss, as a fraction of the gradient's noise.

The measured noise of a single number may be small by chance.
"""
MAX_HEAD_NOISE = 0.1
"""If even the last layer is noisier than this, agreement proves too little to pass."""
FLOAT32_HEAD_NOISE = 1e-5
"""The most by which another order of addition changes a loss and its last layer in float32."""


class Distances(NamedTuple):
    """The relative differences between two measurements.

    Attributes:
        gradient: That of the whole gradients.
        norm: That of their norms.
        head: That of their `ProbeSummary.head`, or of the whole gradients if the head is zero.
        loss: That of the losses or of their weights, whichever is larger.
    """

    gradient: float = 0.0
    norm: float = 0.0
    head: float = 0.0
    loss: float = 0.0


def distances(first: ProbeSummary, second: ProbeSummary) -> Distances:
    """Compare two measurements. The distances are infinite if only one of them is finite."""
    gradient = gradient_difference(first, second)
    if not (first.is_finite and second.is_finite):
        return Distances(gradient, gradient, gradient, gradient)
    norm = abs(first.norm - second.norm) / max(first.norm, second.norm, MIN_NORM)
    head = gradient
    if first.head.any() or second.head.any():
        head = gradient_difference(
            first._replace(sketch=first.head), second._replace(sketch=second.head)
        )
    return Distances(gradient, norm, head, loss_difference(first, second))


def largest(*samples: Distances) -> Distances:
    """Return the largest distance of each quantity. Infinite ones, from an overflow, are left out."""
    finite = [one for one in samples if math.isfinite(one.gradient)]
    return Distances(*map(max, zip(*finite, strict=True)))


def perturb(measure: Measure, precise: ProbeSummary, seed: int) -> Generator[Any, None, Distances]:
    """Execute a perturbed probe, and return how far it is from the ``precise`` probe."""
    other = yield from measure(is_precise=True, perturbation=seed, rounding=precise.rounding)
    return distances(precise, other)


def is_settled(found: Distances, noise: Distances, allowed: float, samples: int) -> bool:
    """Return True if further perturbed probes are unlikely to change the outcome.

    One probe often explains a difference, but a refusal may take them all: in a small model, a single
    ReLU can cause the whole difference, and only some perturbations switch it.
    """
    outcome = judge(found, noise, allowed)
    if outcome == FAILED:
        return samples >= MIN_SAMPLES and found.head > max(allowed, HOPELESS_FACTOR * noise.head)
    return outcome == PASSED or noise.head > MAX_HEAD_NOISE


def judge(found: Distances, noise: Distances, allowed: float) -> int:
    """Return the outcome of a comparison. A distance up to ``allowed`` needs no explanation."""
    if max(found) <= allowed:
        return PASSED
    outcome = PASSED if noise.head <= MAX_HEAD_NOISE else INCONCLUSIVE
    least = Distances(norm=MIN_NOISE_SHARE * noise.gradient, loss=MIN_NOISE_SHARE * noise.head)
    for distance, expected in zip(found, largest(noise, least), strict=True):
        if distance > max(allowed, FAIL_FACTOR * expected):
            return FAILED
        if distance > max(allowed, PASS_FACTOR * expected):
            outcome = INCONCLUSIVE
    return outcome


def may_be_rounding(first: ProbeSummary, second: ProbeSummary, allowed: float) -> bool:
    """Return True if nondeterministic kernels may explain the difference between two repeats.

    Perturbed probes cannot tell, since a script's own randomness would count as their noise. But
    rounding errors grow only where they switch a unit in the forward pass. They then change the last
    layer too, though only a little. A counter in a gradient reversal layer leaves it exactly as it is,
    and dropout with an unregistered generator changes it as much as the rest.
    """
    if difference(first, second) <= allowed:
        return True
    found = distances(first, second)
    limit = allowed if allowed > ROUNDING["float32"] else FLOAT32_HEAD_NOISE
    return 0 < max(found.head, found.loss) <= limit


def judge_repeats(
    measure: Measure, first: ProbeSummary, second: ProbeSummary
) -> Generator[Any, None, int]:
    """Return the outcome for two repeats of a probe. If they differ, that takes further probes."""
    found = difference(first, second)
    if found <= tolerance(first, second):
        return PASSED
    precise = yield from measure(is_precise=True)
    allowed = tolerance(first, second, precise)  # a precise probe also sees the types of autocast
    if found <= allowed:
        return PASSED
    # The kernels are the cause if precise repeats agree, while ordinary ones keep giving new results.
    # Neither state that converges nor a coin that the script tosses does both.
    ordinary = [first, second]
    remaining = 0.0
    for _ in range(3):
        remaining = max(remaining, difference(precise, (yield from measure(is_precise=True))))
        ordinary.append((yield from measure()))
    closest = min(difference(*pair) for pair in itertools.combinations(ordinary, 2))
    if remaining < min(allowed, closest / 10):
        return PASSED
    return INCONCLUSIVE if may_be_rounding(first, second, allowed) else FAILED
