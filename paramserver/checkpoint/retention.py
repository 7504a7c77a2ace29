"""Decides which checkpoints a log keeps. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from paramserver.checkpoint.manifest import Manifest


class Summary(NamedTuple):
    """What garbage collection needs to know of a manifest.

    Attributes:
        folder: The checkpoint's own folder.
        sizes: The size of each file that it needs, by key, including those of its chain.
    """

    folder: str
    sizes: Mapping[str, int]

    @classmethod
    def of(cls, manifest: Manifest) -> Summary:
        """Return the summary of a manifest."""
        return cls(manifest.folder, manifest.sizes)


def independent(checkpoints: Sequence[Summary]) -> Summary | None:
    """Return the latest checkpoint that shares no file with the newest one, or None.

    That is the checkpoint to fall back to if a shared file is damaged. ``checkpoints`` must be sorted
    newest first.
    """
    for older in checkpoints[1:]:
        if older.sizes.keys().isdisjoint(checkpoints[0].sizes):
            return older
    return None


def retained(checkpoints: Sequence[Summary], keep: int) -> list[Summary]:
    """Return the checkpoints that garbage collection must keep; the list may have duplicates.

    ``checkpoints`` are the intact ones, newest first. If ``keep`` is more than one, the result
    also has the `independent` checkpoint, if any, so that one damaged file cannot ruin them all.
    """
    kept = [*checkpoints[:keep]]
    if keep > 1:
        fallback = independent(checkpoints)
        if fallback is not None:
            kept.append(fallback)
    return kept
