"""Handles the requests with which the driver of a follow run feeds it. Each can be sent again.

After its first fit, a follow run rests in `Phase.WAIT`, where no step is assigned, and returns there
after each pass over a file. The first pass, in `Phase.EVALUATE`, scores the file as a test set. Unless
the driver then holds the file back, it asks for one epoch in `Phase.TRAIN`, and commits a version.
"""

from __future__ import annotations

from paramserver.base import pluralize
from paramserver.config import Phase
from paramserver.errors import NotReady
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import FeedStatus, HeldFile, StartFilePass, VersionDone
from paramserver.scheduler.run_document import FileScore
from paramserver.scheduler.state.follow import MAX_SCORES, FollowState


def start_file_pass(run: TableRun, request: StartFilePass, now: float) -> None:
    """Make a follow run score or train on the file that its driver has named.

    A retried request is ignored, even if its pass has ended in the meantime.
    """
    follow = _state(run, request.attempt)
    if run.phase is Phase.WAIT and request.passes == follow.passes:
        follow.passes += 1
        run.start_file(request.file, now, trains=request.trains)


def record_status(run: TableRun, status: FeedStatus, now: float) -> None:
    """Update a follow run's status with its driver's report of versions, quarantines and errors.

    A new version or held file is also added to the run's journal and to its list of scores.
    """
    follow = _state(run, status.attempt)
    version = status.version
    follow.quarantined = status.quarantined
    follow.last_quarantined = status.last_quarantined
    follow.error = status.error
    follow.warnings = status.warnings
    follow.skipped_rows = status.skipped_rows
    run.revision += 1
    if version is not None and version.number > (follow.version or 0):
        _record_version(run, follow, version, now)
    if status.held is not None:
        _record_held(run, follow, status.held, now)
    del follow.scores[:-MAX_SCORES]


def _record_held(run: TableRun, follow: FollowState, file: HeldFile, now: float) -> None:
    score = FileScore(
        version=follow.version or 0,
        file=file.name,
        examples=file.examples,
        metrics=file.score,
        held=True,
    )
    if score not in follow.scores:
        follow.scores.append(score)
        message = f"held back {file.name}: {file.reason}"
        run.journal.notices.append(
            {**run.journal.stamp(now), "kind": "held", "message": message, "file": file.name}
        )


def _record_version(run: TableRun, follow: FollowState, version: VersionDone, now: float) -> None:
    follow.version = version.number
    run.checkpoints.record(run.checkpoints.number + 1, version.directory, None)
    if version.file is not None:
        follow.scores.append(
            {
                "version": version.number,
                "file": version.file,
                "examples": follow.examples,
                "metrics": version.score,
                "held": False,
            }
        )
    run.journal.checkpoints.append(
        {
            **run.journal.stamp(now),
            "kind": "version",
            "message": f"version {version.number}  {_describe(version, follow.examples)}",
            "version": version.number,
            "file": version.file,
            "file_examples": follow.examples,
            "metrics": version.score,
        }
    )


def _state(run: TableRun, attempt: int) -> FollowState:
    if run.follow is None or attempt != run.spec.attempt:
        raise NotReady(f"attempt {attempt} of run {run.spec.name} is not following files")
    return run.follow


def _describe(version: VersionDone, examples: int) -> str:
    if version.restored_from is not None:
        return f"rolled back to version {version.restored_from}"
    source = [version.file, pluralize(examples, "example")] if version.file else ["first fit"]
    return "  ".join([*source, *(f"{name} {value:.4f}" for name, value in version.score.items())])
