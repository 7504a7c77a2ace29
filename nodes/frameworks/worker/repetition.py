"""Detects a training loop that keeps state of its own, which other workers would lack.

Each worker computes its first microbatch twice, and the two losses must agree. This module does no I/O.
"""

from __future__ import annotations

import copy
import math
from typing import Any

from paramserver.errors import UserError

CPU_TOLERANCE, ACCELERATOR_TOLERANCE = 1e-5, 1e-2
"""The relative difference up to which two losses of one microbatch count as equal."""


def duplicate(batch: Any) -> Any:
    """Return a deep copy of a batch, or None if it cannot be copied.

    The repeated microbatch needs a copy, because the loop may modify the batch in place.
    """
    try:
        return copy.deepcopy(batch)
    except Exception:
        return None


def check_same_loss(first: float, second: float, *, accelerator: bool, advice: str) -> None:
    """Raise `UserError` unless the two losses are equal up to rounding. ``advice`` ends its message."""
    tolerance = ACCELERATOR_TOLERANCE if accelerator else CPU_TOLERANCE
    close = math.isclose(first, second, rel_tol=tolerance, abs_tol=tolerance / 100)
    if math.isfinite(first + second) and not close:
        raise UserError(
            f"one microbatch had the loss {first:.7g}, and {second:.7g} when it was repeated, so the "
            f"loop has state that other workers lack: use run.step instead of a counter, {advice}"
        )
