"""Global-norm clipping of a BSP step (Pascanu et al. 2013), as shards and clients compute it."""

from __future__ import annotations

import math
from collections.abc import Iterable

EPSILON = 1e-6
"""Added to the norm before dividing by it, as in ``torch.nn.utils.clip_grad_norm_``."""


def global_norm(squares: Iterable[float | None]) -> float | None:
    """Return the norm of a gradient from each slice's sum of squares; None if one is unknown.

    The sum is exact, so the result does not depend on who adds the squares, or in which order.
    """
    values = list(squares)
    known = [square for square in values if square is not None]
    return math.sqrt(math.fsum(known)) if len(known) == len(values) else None


def clip_factor(norm: float, limit: float) -> float:
    """Return the factor, at most 1, that scales a gradient of this norm down to ``limit``."""
    return min(limit / (norm + EPSILON), 1.0)
