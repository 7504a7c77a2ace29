"""Compares the workers' answers to the known-answer test, and quarantines faulty devices.

A worker can tell by itself that its device has changed; see `paramserver.worker.watch`. Only
the others can show that it was wrong from the start. So a worker gets no task until another one's
answer agrees with its own, or no further worker is expected. If the answers differ, the largest group
is right. If there is no largest group, the run fails rather than guess.

The answer of a worker that has left still counts, unless it was outvoted.
"""

from __future__ import annotations

from paramserver.errors import FaultyDevice
from paramserver.scheduler.dispatch.outliers import outvoted, results_agree
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import MAX_NORM, KnownAnswer
from paramserver.scheduler.state.records import Worker

TEST = "in a test that all workers compute"


def record_answer(run: TableRun, worker: Worker, answer: KnownAnswer, now: float) -> None:
    """Record the answer of a worker that has just joined, and compare it with the others."""
    worker.is_unconfirmed = True
    earlier = run.workers.answers.setdefault(worker.id.name, answer)
    if not results_agree(answer, earlier):
        quarantine(run, worker, f"{TEST}, it got {answer}, but earlier {earlier}", now)
    compare_answers(run, now)


def compare_answers(run: TableRun, now: float) -> None:
    """Confirm or quarantine the workers that wait for that, unless further answers are needed."""
    workers = run.workers
    waiting = [worker for worker in workers.active.values() if worker.is_unconfirmed]
    if not waiting or run.finished:
        return
    answers = workers.answers
    since = waiting[0].joined_at
    own = answers[waiting[0].id.name]
    if all(results_agree(own, other) for other in answers.values()):
        if len(answers) == 1 and _expects_more(run, run.spec.min_workers, since, now):
            return
    elif not _vote(run, since, now):
        return
    for worker in waiting:
        worker.is_unconfirmed = False
    run.reschedule()


def _vote(run: TableRun, since: float, now: float) -> bool:
    """Quarantine the workers whose answers are outvoted; return False if there is no verdict."""
    workers = run.workers
    answers = workers.answers
    # Any finite answer proves those wrong that are not, however many they are.
    finite = {name: one for name, one in answers.items() if max(one) < MAX_NORM} or answers
    losers = outvoted(finite)
    winners = [] if losers is None else [name for name in finite if name not in losers]
    starting = workers.live_preparations(now).keys() | workers.hosts.keys()
    expected = max(run.spec.min_workers, run.spec.workers, len(starting))
    if 2 * len(winners) <= expected and _expects_more(run, expected, since, now):
        return False
    if not winners:
        sides = "; ".join(f"{name} got {answer}" for name, answer in answers.items())
        advice = "check the hardware of these workers, or add a worker that decides"
        run.fail(FaultyDevice(f"the devices disagree {TEST} ({sides}): {advice}"), now)
        return False
    for name in sorted(answers.keys() - winners):
        reason = f"{TEST}, it got {answers.pop(name)}, but the others {answers[winners[0]]}"
        if name in workers.by_name:
            quarantine(run, workers.active[workers.by_name[name]], reason, now)
    return True


def _expects_more(run: TableRun, expected: int, since: float, now: float) -> bool:
    """Return True if too few workers have joined, and a wait that began at ``since`` may go on."""
    patience = run.spec.recovery_timeout if run.workers.live_preparations(now) else run.spec.timeout
    return len(run.workers.hosts) < expected and now - since < patience


def quarantine(run: TableRun, worker: Worker, reason: str, now: float) -> None:
    """Ban a worker whose device has computed something wrong, and fail the run if it was the last."""
    text = f"{reason}: check its hardware ({worker.device})"
    run.evict(worker.id, f"quarantined: {text}", now, ban=True)
    if not run.workers.active and not run.workers.live_preparations(now):
        run.fail(FaultyDevice(f"the last worker, {worker.id.name}, is faulty: {text}"), now)
