"""Chooses the main worker of a script, and replaces a lost one.

The oldest member takes the role at once, unless it has skipped set-up code that only the main worker
runs. Then the role is vacant until a process starts the script as the main worker. That is the next
worker to join, or else a member that the scheduler asks to restart. Meanwhile the members wait at their
next boundary. With ``wait_for_main=false``, they wait only at the end of their loop, because the code
there often saves the model.

If no new main worker is admitted, the run stops with a checkpoint. Promoting a member would be worse:
it would fail on the first object that it lacks, and so would each member after it.
"""

from __future__ import annotations

from paramserver.base import PATIENCE, PeerId
from paramserver.scheduler.dispatch.worker_group import Vacancy
from paramserver.scheduler.gaps import Gap, merge_gaps
from paramserver.scheduler.machine.script.run import ScriptRun

RESTARTING = "it starts its script again to become the main worker"
MAX_LOST_REPLACEMENTS = 3
"""A run stops waiting for a new main worker once this many candidates in a row were lost before they
were confirmed.
"""


def choose_main(run: ScriptRun, members: list[PeerId], now: float) -> PeerId | None:
    """Return which of ``members`` is the main worker in the next plan, or None if none can be.

    A worker cannot take the role if it has skipped set-up code that only the main worker runs. The
    function also sets `WorkerGroup.vacancy` when the main worker is lost, and clears it when a new
    one is confirmed.
    """
    group = run.group
    assert group.plan is not None
    if group.handover is not None:
        return next((peer for peer in members if peer.name == group.handover.new_main), None)
    previous = group.appointed or group.plan.main
    group.appointed = None
    if previous in members and not group.progress[previous].skipped_setup:
        if previous in group.confirmed:
            group.vacancy = None
        return previous
    if not group.progress[members[0]].skipped_setup:
        return members[0]
    if previous is None and group.vacancy is None:  # the old main worker was lost in a handover
        _record_loss(run, now)
    elif previous is not None:
        _record_loss(run, now, is_failure=not run.workers.has_left_for(previous, "out_of_memory"))
    for peer in members:
        if peer not in group.starts and not group.progress[peer].skipped_setup:
            run.journal.record_worker("promoted", peer.name, now)
            return peer
    return None


def _record_loss(run: ScriptRun, now: float, *, is_failure: bool = True) -> None:
    """Record the loss of the main worker, or of a worker that was about to replace it."""
    vacancy = run.group.vacancy
    if vacancy is None:
        run.group.vacancy = Vacancy(since=now)
        if run.stop_reason is None:
            effect = "training pauses" if run.spec.waits_for_main else "its code is skipped"
            message = (
                f"the run has no main worker: {effect} until a new one has started the script, "
                "which reads is_main before its first step"
            )
            run.journal.record_hint(message, now)
        return
    vacancy.since = now
    vacancy.restarting = None
    if is_failure:
        vacancy.lost_replacements += 1
    if vacancy.lost_replacements >= MAX_LOST_REPLACEMENTS:
        give_up(run, f"{vacancy.lost_replacements} replacements have failed", now)


def review_vacancy(run: ScriptRun, now: float) -> None:
    """Check the timeouts of a run that is waiting for a new main worker.

    Call this periodically. If no worker is starting up, one remaining worker is asked to restart its
    script as the main worker. If that has failed or is likely to, or the wait has lasted too long, the
    run stops.
    """
    group = run.group
    spec = run.spec
    vacancy = group.vacancy
    if vacancy is None or vacancy.is_given_up or not group.lacks_main:
        return
    if run.stop_reason is not None:
        vacancy.is_given_up = True
        return
    if _has_deferred_new_main(run) and not spec.waits_for_main:
        vacancy.since = now  # the members train on to the start of the next epoch
        return
    if now - vacancy.since > PATIENCE * spec.recovery_timeout:
        give_up(run, f"no replacement was admitted within {now - vacancy.since:.0f} s", now)
        return
    if vacancy.restarting in group.starts:
        return
    # A replacement announces itself within seconds, long before its script has started. If none has,
    # its host is probably gone. Only the decision to stop the run deserves a longer wait.
    silence = now - max(vacancy.since, run.workers.last_preparing)
    stateless = list(group.previews.assigned) or [
        peer
        for peer in group.outside
        if peer.name in run.workers.spares and group.progress[peer].skipped_setup
    ]
    if vacancy.restarting is not None:
        if silence > spec.recovery_timeout:
            _record_loss(run, now)
    elif stateless:  # unlike a member, such a worker has nothing to give up
        if silence > min(spec.timeout, spec.recovery_timeout):
            run.evict(stateless[-1], RESTARTING, now, cause="restarting")
            vacancy.since = now
    elif _may_restart_member(run, vacancy):
        if silence > min(spec.timeout, spec.recovery_timeout):
            vacancy.restarting = group.confirmed[-1]
            vacancy.since = now
    elif _has_deferred_new_main(run) and (group.is_holding("step") or group.is_holding("loop_end")):
        reason = (
            "the new one can join only at the start of an epoch. A resume from within this epoch "
            "may lack the same state, and then trains differently. Register that state, or let such "
            "a run finish the epoch without a main worker: --set wait_for_main=false"
        )
        give_up(run, reason, now)
    elif silence > spec.recovery_timeout:
        give_up(run, "no replacement was admitted", now)


def _has_deferred_new_main(run: ScriptRun) -> bool:
    """Return True if a worker that could take the role waits for the start of an epoch."""
    group = run.group
    return any(not group.progress[peer].skipped_setup for peer in group.deferred)


def _may_restart_member(run: ScriptRun, vacancy: Vacancy) -> bool:
    """Return True if a member should discard its state and restart as the main worker.

    If the last newcomer was not admitted, the restarted member might not be either. It then restarts
    only if no other replacement has failed, and if another member remains to check it.
    """
    group = run.group
    if group.has_rejected:
        return len(group.confirmed) > 1 and not vacancy.lost_replacements
    return bool(group.confirmed)


def give_up(run: ScriptRun, reason: str, now: float) -> None:
    """Stop the run with a checkpoint, because it cannot get a new main worker."""
    vacancy = run.group.vacancy
    if vacancy is not None:
        vacancy.is_given_up = True
        run.stop(f"it has no main worker, because {reason}", now)


def record_gaps(run: ScriptRun, gaps: list[Gap]) -> None:
    """Add the gaps that a member has found in the main worker's work to those of the run."""
    merged = merge_gaps(run.main_gaps + gaps)
    if merged != run.main_gaps:
        run.main_gaps = merged
        run.revision += 1
