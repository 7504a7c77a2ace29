"""Takes a script's spares out of its plan, and moves the main role off them; see `PlanSwitch`.

The plan announces a switch, and the members wait for it at one boundary. The scheduler acts only once
all of them have reported from there. So no spare gives up its state unless a confirmed worker in use
has the same one, and the scheduler can call a switch off at any time before that.

If the main worker becomes a spare, another member takes the role. If that member has skipped the main
worker's set-up, it must start its script again. During that `Handover`, the old main worker stays a
member without the role. It gives the new one its state, checks its first step, and leaves in a further
switch. If the new main worker fails, the old one gets the role back.
"""

from __future__ import annotations

import math

from paramserver.base import PATIENCE, PeerId
from paramserver.scheduler.dispatch.worker_group import Handover
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.script.succession import RESTARTING
from paramserver.scheduler.messages import PlanSwitch

SET_ASIDE = "it is a spare"
MIN_STEPS_LEFT = 4
"""No handover begins with fewer steps to go, because it would take longer than they do."""
OBSTACLE_SECONDS = 600.0
"""The time for which a worker stays in use after an obstacle that may pass, such as an open file."""


def follow_spares(run: ScriptRun, now: float) -> None:
    """Announce, carry out or cancel the removal of spares from the plan.

    Call this after every event, before the plan is revised.
    """
    group = run.group
    assert group.plan is not None
    if group.handover is not None:
        _review_handover(run, group.handover, now)
    for peer in group.previews.assigned:
        if peer.name in run.workers.spares and peer not in group.plan.members:
            run.evict(peer, SET_ASIDE, now, cause="switching")  # or it would keep drawing batches
    switch = _choose_switch(run, now)
    group.switch = switch
    if switch is not None and all(
        group.progress[peer].switch == switch.number and not run.workers.active[peer].is_doubtful
        for peer in group.plan.members
    ):
        group.switch = None
        _make_switch(run, switch, now)


def _choose_switch(run: ScriptRun, now: float) -> PlanSwitch | None:
    """Return the switch that the members should make, or None if none is needed or safe now."""
    group = run.group
    workers = run.workers
    plan = group.plan
    assert plan is not None
    leaving = [peer for peer in plan.members if peer.name in workers.spares]
    if not leaving or plan.main is None or group.handover or run.stop_reason is not None:
        return None
    if (
        group.awaiting_state
        or group.newcomers
        or any(one not in workers.active for one in plan.members)
    ):
        return None
    staying = [worker for worker in workers.in_use if worker.id in group.starts]
    if not staying:
        return None
    new_main = None
    if plan.main in leaving:
        able = [worker for worker in staying if group.progress[worker.id].delivers_files]
        if not able:
            reason = "it is the main worker, and the others would return no files"
            keep_in_use(run, plan.main, reason, now)
            return None
        new_main = min(able, key=lambda w: (w.is_tunneled, group.progress[w.id].skipped_setup)).id
    current = group.switch
    if current is not None and current.leaving == leaving and current.new_main == new_main:
        return current
    return PlanSwitch(plan.generation + 1, leaving, new_main)


def _make_switch(run: ScriptRun, switch: PlanSwitch, now: float) -> None:
    """Remove the spares or begin a handover, now that all members wait at the same boundary."""
    group = run.group
    assert group.plan is not None
    main = group.plan.main
    assert main is not None
    leaving = []
    for peer in switch.leaving:
        obstacle = group.progress[peer].switch_obstacle
        if obstacle is None:
            leaving.append(peer)
        else:
            keep_in_use(run, peer, obstacle, now)
    if switch.new_main is not None and main in leaving:
        if group.progress[switch.new_main].skipped_setup:
            # The other spares stay too, because a script that starts now might claim the role.
            _restart_new_main(run, main, switch.new_main, now)
            return
        group.appointed = switch.new_main
        run.journal.record_worker("promoted", switch.new_main.name, now)
    for peer in leaving:
        run.evict(peer, SET_ASIDE, now, cause="switching")


def _restart_new_main(run: ScriptRun, main: PeerId, new_main: PeerId, now: float) -> None:
    """Restart a member as the new main worker, unless it might not get back into the run."""
    group = run.group
    obstacle = group.progress[new_main].switch_obstacle
    if group.has_rejected:
        obstacle = "the last newcomer was not admitted"
    planned = run.statistics.planned_steps
    if planned and planned - group.progress[main].step < MIN_STEPS_LEFT:
        obstacle = "the loop is about to end"
    if obstacle is not None:
        reason = f"{new_main.name} cannot restart as the main worker ({obstacle})"
        keep_in_use(run, main, reason, now)
        return
    group.handover = Handover(main, new_main.name, now, heard_at=now)
    run.journal.record_worker("promoted", new_main.name, now)
    run.evict(new_main, RESTARTING, now, cause="switching")


def _review_handover(run: ScriptRun, handover: Handover, now: float) -> None:
    """End a handover that has succeeded, or return the role to the old main worker if it failed."""
    group = run.group
    workers = run.workers
    assert group.plan is not None
    main = group.plan.main
    if main in group.confirmed or handover.old_main not in workers.active:
        group.handover = None
        return
    if main in workers.active:  # the limits for any newcomer apply
        return
    if handover.new_main in workers.preparing:
        heard_at = workers.preparing[handover.new_main].last_seen
        handover.heard_at = max(handover.heard_at, heard_at)
    peer = workers.by_name.get(handover.new_main)
    has_failed = (
        main is not None
        or (peer is not None and group.progress[peer].skipped_setup)
        or now - handover.heard_at > run.spec.recovery_timeout
        or now - handover.since > PATIENCE * run.spec.recovery_timeout
    )
    if has_failed:
        reason = f"{handover.new_main} has failed to start as the main worker"
        keep_in_use(run, handover.old_main, reason, now, seconds=math.inf)
    if has_failed or run.stop_reason is not None:
        group.appointed = handover.old_main
        group.handover = None


def keep_in_use(
    run: ScriptRun, peer: PeerId, reason: str, now: float, seconds: float = OBSTACLE_SECONDS
) -> None:
    """Tell the user and the policy that a worker cannot be set aside for ``seconds``."""
    run.group.required_until[peer] = now + seconds
    harm = (
        "gets no examples, and delays the others"
        if run.spec.takes_local_steps
        else "slows the run down"
    )
    run.journal.record_hint(f"{peer.name} {harm}, but stays in use: {reason}", now)
    spares = {name: why for name, why in run.workers.spares.items() if name != peer.name}
    run.set_spares(spares, now)
