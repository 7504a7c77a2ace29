"""How far packed data may grow, so that a small file cannot fill a machine's memory."""

from __future__ import annotations

BEST_RATIO = 100
ALWAYS = 64 << 20
"""Bytes to which anything may grow: labels in order shrink to almost nothing."""


def most_unpacked(packed: int) -> int:
    """Return the most bytes that ``packed`` ones may grow to; large real data shrink less."""
    return max(packed * BEST_RATIO, ALWAYS)
