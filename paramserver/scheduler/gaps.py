"""The gaps in a main worker's work: the steps whose code under ``is_main`` may not have completed."""

from __future__ import annotations

from collections.abc import Iterable

Gap = tuple[int, int]
"""The first and the last of some consecutive steps, which are counted from 0 over all loops."""
MAX_GAPS = 64


def merge_gaps(gaps: Iterable[Gap]) -> list[Gap]:
    """Return at most `MAX_GAPS` sorted, separate gaps that contain every step of ``gaps``.

    If there would be more, the closest ones are joined, so that no step goes unnamed.
    """
    merged: list[Gap] = []
    for first, last in sorted(gaps):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(merged[-1][1], last))
        else:
            merged.append((first, last))
    while len(merged) > MAX_GAPS:
        index = min(range(1, len(merged)), key=lambda i: merged[i][0] - merged[i - 1][1])
        _, last = merged.pop(index)
        merged[index - 1] = (merged[index - 1][0], last)
    return merged


def describe_gaps(gaps: list[Gap]) -> str:
    """Return the warning that names the steps of ``gaps``, which must not be empty."""
    ranges = [str(first) if first == last else f"{first} to {last}" for first, last in gaps]
    noun = "step" if gaps[0][0] == gaps[-1][1] else "steps"
    return (
        f"warning: the main worker was lost, so code under is_main may not have completed in {noun} "
        f"{', '.join(ranges)}: check what the script saves or logs there"
    )
