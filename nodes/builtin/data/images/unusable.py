"""Collects the images and videos that cannot be decoded, and reports them in one message."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from nodes.errors import DataError
from paramserver.base import echo, pluralize

MAX_LISTED_FILES = 100


def report_unusable(
    source: str, problems: Sequence[tuple[str, str]], count: int, total: int, *, skip: bool | None
) -> None:
    """Say which files were skipped, or raise an error that lists them.

    Args:
        source: The name of the directory or of the tabular data.
        problems: The first unusable files, each with what is wrong with it.
        count: The number of unusable files.
        total: The number of all files.
        skip: Whether `data.on_error` allows skipping the unusable files; None if that setting does not
            apply.

    Raises:
        DataError: Files may not be skipped, or none is usable.
    """
    by_problem = defaultdict(list)
    for file, problem in problems[:MAX_LISTED_FILES]:
        by_problem[problem].append(file)
    listed = "; ".join(f"{', '.join(files)}: {problem}" for problem, files in by_problem.items())
    if count > MAX_LISTED_FILES:
        listed += f"; and {count - MAX_LISTED_FILES:,} more"
    if count == total:
        raise DataError(f"{source}: no file is usable ({listed})")
    share = f"{count:,} of {pluralize(total, 'file')}"
    if not skip:
        advice = ', or train with data.on_error = "skip"' if skip is not None else ""
        raise DataError(f"{source}: {share} cannot be used ({listed}): repair or move them{advice}")
    echo(f"{source}: skipped {share} ({listed})")
