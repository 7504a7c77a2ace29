"""Decides which checkpoints a log keeps. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from paramserver.checkpoint.manifest import Manifest, Version

SECONDS_PER_DAY = 86400
PAUSES = tuple(2.0**exponent for exponent in range(-1, 12))
"""The thresholds, in seconds, from which a pause between two versions starts a new burst of files."""
FOLDER_DEPTHS = range(1, 5)
"""The folder depths at which a file in another folder starts a new burst.

Four levels cover folders by year, month, day and hour.
"""
KEPT_BURSTS = 3
"""The number of recent bursts that a rollback can undo, for each of `PAUSES` and `FOLDER_DEPTHS`."""


class Retention(NamedTuple):
    """How much of its history a log keeps. A checkpoint stays if any of the limits covers it.

    Attributes:
        checkpoints: The number of newest checkpoints.
        versions: The number of newest versions.
        days: The number of earlier days (UTC) whose last version stays. As with restic's
            ``--keep-daily``, only days that have a version count, so an idle run loses nothing.
            Unless this is 0, the versions before the latest bursts of that time stay too.
    """

    checkpoints: int
    versions: int = 0
    days: int = 0


class Summary(NamedTuple):
    """What garbage collection needs to know of a manifest.

    Attributes:
        folder: The checkpoint's own folder.
        sizes: The size of each file that it needs, by key, including those of its chain.
        version: Its record, if the checkpoint is a version.
    """

    folder: str
    sizes: Mapping[str, int]
    version: Version | None

    @classmethod
    def of(cls, manifest: Manifest) -> Summary:
        """Return the summary of a manifest."""
        return cls(manifest.folder, manifest.sizes, manifest.version)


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
    if keep.checkpoints > 1:
        fallback = independent(checkpoints)
        if fallback is not None:
            kept.append(fallback)
    versions = [one.version for one in checkpoints if one.version is not None]
    numbers = {one.number for one in versions[: keep.versions] + _by_age(versions, keep.days)}
    return kept + [one for one in checkpoints if one.version and one.version.number in numbers]


def _by_age(versions: list[Version], days: int) -> list[Version]:
    """Return the versions to keep so that a rollback can go back ``days`` days.

    These are the last version of each day, and those from `_before_bursts`. ``versions`` must list the
    newest first.
    """
    if not days:
        return versions[:1]
    last_of_day: dict[float, Version] = {}
    for version in versions:
        last_of_day.setdefault(version.time // SECONDS_PER_DAY, version)
    recent = [*last_of_day][: 1 + days]
    kept = [last_of_day[day] for day in recent]
    if len(recent) <= days:  # the first day has no earlier one to return to
        kept += versions[-1:]
    pairs = [(new, old) for new, old in pairwise(versions) if new.time // SECONDS_PER_DAY in recent]
    return kept + _before_bursts(pairs)


def _before_bursts(pairs: Sequence[tuple[Version, Version]]) -> list[Version]:
    """Return the versions that a rollback needs in order to undo the latest bursts of files.

    ``pairs`` has each version with its predecessor, the newest first. A burst begins after a pause. It
    also begins with another folder, because a run that is catching up never pauses. Bursts are counted
    separately for each threshold in `PAUSES`, so that many short pauses cannot displace a long one.

    The version after a pause is kept too, as the only record of the pause's length. For example, if
    versions 8 to 500 were deleted, the time from 7 to 501 would look like a pause, and displace a real
    one.
    """
    kept: list[Version] = []
    consecutive = [(new, old) for new, old in pairs if new.number == old.number + 1]
    for seconds in PAUSES:
        pauses = [(new, old) for new, old in consecutive if new.time - old.time >= seconds]
        for pair in pauses[:KEPT_BURSTS]:
            kept += pair
    for depth in FOLDER_DEPTHS:
        ends = [old for new, old in pairs if _folders(new)[:depth] != _folders(old)[:depth]]
        kept += ends[:KEPT_BURSTS]
    return kept


def _folders(version: Version) -> list[str]:
    return (version.file or "").split("/")[:-1]
