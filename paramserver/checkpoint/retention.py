"""Decides which checkpoints a log keeps. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from paramserver.checkpoint.manifest import Manifest

SECONDS_PER_DAY = 86400


class Retention(NamedTuple):
    """How much of its history a log keeps. A checkpoint stays if any of the limits covers it.

    Attributes:
        checkpoints: The number of newest checkpoints.
        versions: The number of newest versions.
        days: The number of earlier days (UTC) whose last version stays. As with restic's
            ``--keep-daily``, only days that have a version count, so an idle run loses nothing.
    """

    checkpoints: int
    versions: int = 0
    days: int = 0


class Summary(NamedTuple):
    """What garbage collection needs to know of a manifest.

    Attributes:
        folder: The checkpoint's own folder.
        sizes: The size of each file that it needs, by key, including those of its chain.
        day: For a version, the day of its commit, counted from 1970.
    """

    folder: str
    sizes: Mapping[str, int]
    day: int | None

    @classmethod
    def of(cls, manifest: Manifest) -> Summary:
        """Return the summary of a manifest."""
        day = int(manifest.version.time // SECONDS_PER_DAY) if manifest.version else None
        return cls(manifest.folder, manifest.sizes, day)


def independent(checkpoints: Sequence[Summary]) -> Summary | None:
    """Return the latest checkpoint that shares no file with the newest one, or None.

    That is the checkpoint to fall back to if a shared file is damaged. ``checkpoints`` must be sorted
    newest first.
    """
    for older in checkpoints[1:]:
        if older.sizes.keys().isdisjoint(checkpoints[0].sizes):
            return older
    return None


def retained(checkpoints: Sequence[Summary], keep: Retention) -> list[Summary]:
    """Return the checkpoints that garbage collection must keep; the list may have duplicates.

    ``checkpoints`` are the intact ones, newest first. If ``keep`` asks for more than one, the result
    also has the `independent` checkpoint, if any, so that one damaged file cannot ruin them all.
    """
    kept = [*checkpoints[: keep.checkpoints]]
    if keep.checkpoints > 1 and (spare := independent(checkpoints)) is not None:
        kept.append(spare)
    versions = [one for one in checkpoints if one.day is not None]
    last_of_day: dict[int | None, Summary] = {}
    for version in versions:
        last_of_day.setdefault(version.day, version)
    return kept + versions[: keep.versions] + [*last_of_day.values()][: 1 + keep.days]
