"""Chooses the main worker of a script, and finds its successor.

The oldest replica succeeds a lost main worker at once, unless it has skipped set-up code that only the
main worker runs. Then the role is *vacant* until a process starts the script as the main worker. That
is the next worker to join, or else a survivor that the scheduler asks to restart. Meanwhile the
replicas train on, but hold at the end of their loop, because the code there often saves the model.

If no successor is admitted, the run goes on without a main worker. Promoting a survivor would be
worse: it would fail on the first object that it lacks, and so would each survivor after it.
"""

from __future__ import annotations

from paramserver.base import PeerId
from paramserver.scheduler.dispatch.replicas import PATIENCE, Vacancy
from paramserver.scheduler.machine.script.run import ScriptRun

MAX_LOST_SUCCESSORS = 3
"""A run stops waiting for a new main worker once this many candidates in a row were lost before they
were confirmed.
"""


def choose_main(run: ScriptRun, members: list[PeerId], now: float) -> PeerId | None:
    """Return which of ``members`` is the main worker in the next plan, or None if none can be.

    A worker cannot take the role if it has skipped set-up code that only the main worker runs. The
    function also updates `Replicas.vacancy` when the main worker is lost or its successor is confirmed.
    """
    group = run.replicas
    assert group.plan is not None
    previous = group.plan.main
    if previous in members and not group.progress[previous].skipped_setup:
        if previous in group.confirmed:
            group.vacancy = None
        return previous
    if not group.progress[members[0]].skipped_setup:
        return members[0]
    if previous is not None:
        _record_loss(run, now)
    for peer in members:
        if peer not in group.starts and not group.progress[peer].skipped_setup:
            run.journal.record_worker("promoted", peer.name, now)
            return peer
    return None


def _record_loss(run: ScriptRun, now: float) -> None:
    """Begin a vacancy, or continue one whose successor was lost before it was confirmed."""
    vacancy = run.replicas.vacancy
    if vacancy is None:
        run.replicas.vacancy = Vacancy(since=now)
        if run.stop_reason is None:
            message = (
                "the run has no main worker: the script reads is_main in its set-up, so the "
                "successor must start from the top"
            )
            run.journal.record_hint(message, now)
        return
    vacancy.since = now
    vacancy.lost_successors += 1
    if vacancy.lost_successors >= MAX_LOST_SUCCESSORS:
        give_up(run, f"{vacancy.lost_successors} successors have failed", now)


def review_vacancy(run: ScriptRun, now: float) -> None:
    """Check the timeouts of a run that is waiting for a new main worker.

    Call this periodically. If no worker is starting up, one remaining worker is asked to restart its
    script as the main worker. If that has failed or is likely to, or the wait has lasted too long, the
    run goes on without a main worker.
    """
    group, spec = run.replicas, run.spec
    vacancy = group.vacancy
    if vacancy is None or vacancy.is_given_up or not group.lacks_main:
        return
    if now - vacancy.since > PATIENCE * spec.recovery_timeout:
        give_up(run, f"no successor was admitted within {now - vacancy.since:.0f} s", now)
        return
    if group.deferred or vacancy.survivor in group.starts:
        return
    if now - max(vacancy.since, run.workers.last_preparing) <= spec.recovery_timeout:
        return
    # A survivor gives up a healthy state, so it restarts only if it is likely to be admitted again.
    if vacancy.survivor is not None or vacancy.lost_successors or group.has_rejected:
        give_up(run, "no successor was admitted", now)
    elif group.starts:
        vacancy.survivor = list(group.starts)[-1]
        vacancy.since = now


def give_up(run: ScriptRun, reason: str, now: float) -> None:
    """Stop waiting for a new main worker, let the run continue without one, and warn the user.

    A worker that joins later can still become the main worker.
    """
    vacancy = run.replicas.vacancy
    if vacancy is None or vacancy.is_given_up:
        return
    vacancy.is_given_up = True
    message = (
        f"warning: the run goes on without a main worker, because {reason}. Checkpoints continue, "
        "but code under is_main is skipped until the loops have ended: to get a main worker sooner, "
        "add a worker, or stop the run and resume it"
    )
    run.journal.record_hint(message, now)
    run.revision += 1
