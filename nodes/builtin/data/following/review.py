"""Records the guard's verdicts in the file log, and the user's reviews and rollbacks. All calls block.

The invariant is that a verdict is recorded before its file is learned or skipped, and then stands. For
example, a run holds day 7, learns day 8, and falls back to the version of day 6. It skips day 7 again,
even if `follow.guard` has changed meanwhile, and so it arrives at the same model.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Container, Iterable, Sequence

import numpy as np

from nodes.builtin.data.following.file_log import (
    FileLog,
    FileRecord,
    ReviewRecord,
    RollbackRecord,
    VerdictRecord,
)
from nodes.builtin.data.following.folder import Folder
from nodes.builtin.data.following.guard import Anomaly, FileSummary, RecentFile, find_anomaly
from nodes.builtin.data.following.partitions import partition_of
from nodes.builtin.data.tabular.labels import are_absurd
from paramserver.base import Doubles, did_you_mean, join_first, pluralize
from paramserver.errors import UserError

MAX_RECENT_FILES = 1000
MIN_BAD_SCORES = 2
"""The number of files in a row that must score badly before the model is suspected."""


def judge_file(
    log: FileLog, position: int, summary: FileSummary, first_range: Doubles | None, *, holds: bool
) -> VerdictRecord:
    """Return the verdict on the file at a position, and record one if there is none yet.

    ``first_range`` is the `label_range` of the first file, if that can vouch for a regression's labels.
    """
    while position not in log.verdicts:
        anomaly = None
        if position not in log.accepted:
            recent = _recent_files(log, position)
            anomaly = find_anomaly(summary, recent)
            if anomaly is None and first_range is not None:
                anomaly = _find_absurd_mean(summary, recent, first_range)
        if anomaly is None:
            log.append(VerdictRecord(position, summary, None, is_held=False))
        else:
            log.append(
                VerdictRecord(position, summary, anomaly.reason, holds, anomaly.scores_badly)
            )
    return log.verdicts[position]


def _find_absurd_mean(
    file: FileSummary, recent: Sequence[RecentFile], first_range: Doubles
) -> Anomaly | None:
    """Return an anomaly if a file has so many absurd labels that even their mean is absurd.

    They are too many to skip as bad rows, and would ruin the model. So this also applies to a file
    that is too small for `find_anomaly`, or comes too early.
    """
    known = [*first_range.mean(axis=1), *(one.summary.mean for one in recent if not one.is_held)]
    usual = np.array([min(known), max(known)])
    if not are_absurd(np.array(file.mean), usual):
        return None
    reason = f"the mean label is {file.mean:.3g}, against {usual[0]:.3g} to {usual[1]:.3g} so far"
    return Anomaly(reason, scores_badly=False)


def _recent_files(log: FileLog, position: int) -> list[RecentFile]:
    """Return the learned and held files before a position in its partition, the newest first."""
    recent = []
    learned = 0  # no number of held files may push the good ones out
    for at in reversed(log.partitions[partition_of(log.files[position].name)]):
        verdict = log.verdicts.get(at)
        if at < position and verdict is not None and (verdict.is_held or log.is_learnable(at)):
            folder = posixpath.dirname(log.files[at].name)
            recent.append(RecentFile(verdict.summary, folder, verdict.is_held, at in log.accepted))
            learned += not verdict.is_held
        if learned == MAX_RECENT_FILES:
            break
    return recent


def describe_anomalies(log: FileLog, present: Container[str]) -> str | None:
    """Return the health warning for the ``present`` files that await a review, if there are any."""
    verdicts = {
        name: verdict
        for name, verdict in log.unreviewed.items()
        if log.current_name(name) in present
    }
    if not verdicts:
        return None
    held = sum(one.is_held for one in verdicts.values())
    name = next(reversed(verdicts))
    return (
        f"{pluralize(len(verdicts), 'unusual file')} ({held:,} held back), most recently {name}: "
        f"{verdicts[name].anomaly}: see `paramserver runs review`"
    )


def find_suspect(log: FileLog) -> int | None:
    """Return the position of the last learned file, if the files after it all score badly.

    Such a file looked ordinary, but may have spoiled the model. Later files whose labels are unusual
    say nothing about that, and neither do those that the user has reviewed.
    """
    bad_scores = 0
    for position, verdict in reversed(log.verdicts.items()):
        if verdict.scores_badly and log.unreviewed.get(log.files[position].name) is verdict:
            bad_scores += 1
        elif log.is_learnable(position):
            return position if bad_scores >= MIN_BAD_SCORES else None
    return None


def review_files(
    log: FileLog,
    accept: Sequence[str],
    exclude: Sequence[str],
    is_intact: Callable[[FileRecord], bool],
) -> tuple[list[str], list[str]]:
    """Accept and exclude unusual files, by name or by folder, and return the names of both kinds.

    A running driver may append to the log meanwhile. A decision is recorded only if no other record
    has come between it and the check that its file still awaits one, so no file is accepted twice.

    Raises:
        UserError: A path has no such file, or a file cannot be treated so. Nothing was recorded.
    """
    accepted = _select(log, accept, log.unreviewed, "--accept", "unusual file")
    held = {name for name, verdict in log.unreviewed.items() if verdict.is_held}
    excluded = _select(log, exclude, held, "--exclude", "held file")
    if both := sorted({*accepted} & {*excluded}):
        raise UserError(f"cannot both accept and exclude {join_first(both)}")
    needed = [log.files[log.positions[name]] for name in accepted if name in held]
    if lost := [file.name for file in needed if not is_intact(file)]:
        raise UserError(
            f"cannot accept files that have changed or are gone: {join_first(lost)}: "
            "put them back, or exclude them first"
        )
    decisions = dict.fromkeys(accepted, True) | dict.fromkeys(excluded, False)
    for name, verdict in list(log.unreviewed.items()):
        while name in decisions and log.unreviewed.get(name) is verdict:
            log.append(ReviewRecord(verdict.position, is_accepted=decisions[name]))
    return accepted, excluded


def record_rollback(
    log: FileLog,
    folder: Folder,
    position: int,
    exclude: Sequence[str],
    is_intact: Callable[[FileRecord], bool],
) -> None:
    """Check a rollback to a position, and record which files it excludes, and which it retries.

    Raises:
        UserError: An excluded file or folder is unknown or was learned by ``position``, or a file that
            would be learned again has changed or is gone. Nothing was recorded.
    """
    # A folder includes the files that the run has yet to read, since it may be within a bad day.
    excluded = _select(log, exclude, {*log.positions, *folder.list()}, "--exclude", "file")
    for name in excluded:
        at = log.positions.get(name, log.length)
        if at <= position and log.is_learnable(at):
            advice = "choose an earlier one" if at else "start a new run"
            raise UserError(f"--exclude {name}: that version is already past this file: {advice}")
    skipped = log.excluded.union(excluded)
    lost = []
    retried = []
    # A verdict stands unless its model had learned a file that is now excluded.
    undone = filter(log.is_learnable, (log.positions.get(name, -1) for name in excluded))
    first_undone = min(undone, default=log.length)
    for at, file in log.files.items():
        if at <= position or file.name in skipped or file.problem is not None:
            continue
        has_failed = at in log.problems and not log.is_held(at)
        is_retried = (has_failed or at > first_undone) and log.positions[file.name] == at
        if at not in log.problems and not is_intact(file):
            lost.append(file.name)
        elif is_retried and (at not in log.problems or is_intact(file)):
            retried.append(at)
    if lost:
        raise UserError(
            f"the rollback must learn files of {folder.location} again that have changed or are gone: "
            f"{join_first(lost)}: put them back, or name each with --exclude"
        )
    while not log.append(RollbackRecord(tuple(excluded), tuple(retried))):
        continue  # each failure has read a record of another process


def _select(
    log: FileLog, paths: Iterable[str], names: Collection[str], option: str, kind: str
) -> list[str]:
    """Return those of the files ``names`` that a user has given in ``paths``, by name or by folder.

    The name of a duplicate also selects the vanished file for which it stands in.

    Raises:
        UserError: A path matches no file. The message names the command's ``option``, and the ``kind``
            of file that it takes.
    """
    files_at = {".": list(names)}
    for name in names:
        files_at.setdefault(log.current_name(name), []).append(name)
        path = name
        while path:
            files_at.setdefault(path, []).append(name)
            path = path.rpartition("/")[0]
    selected: set[str] = set()
    for path in map(posixpath.normpath, paths):
        if path not in files_at:
            hint = did_you_mean(path, files_at)
            raise UserError(f"{option} {path}: the run has no such {kind} or folder{hint}")
        selected.update(files_at[path])
    return sorted(selected)
