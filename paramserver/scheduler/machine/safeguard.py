"""Lets a run train on one of its hosts only while a second machine has its checkpoints.

A spare has no current state. If the workers on all other hosts are spares, the *lone host* therefore
has the only one. Only the driver knows where the checkpoints are, so the scheduler asks it before the
switch, through `Directive.lone_host`, and the driver answers with `SetSafeguard`.

A loss can also leave a lone host, and the scheduler then asks afterward. If the driver names an
obstacle, at first or later, that host drops out of `lone_hosts`, and the policy recalls a spare.
"""

from __future__ import annotations

from paramserver.config import TableRunSpec
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.messages import LoneHost, SetSafeguard

OBSTACLE_SECONDS = 300.0
"""Seconds before the driver is asked again about a host that it has refused as the lone host."""
LINGER_SECONDS = 60.0
"""Seconds for which the driver goes on protecting checkpoints after the run has left a lone host.

The protection then need not be set up again after a failed experiment of the spares.
"""
LINGER_STEPS = 20
"""The number of steps that must pass, as well as `LINGER_SECONDS`, before the protection ends."""


def lone_hosts(run: BaseRun) -> frozenset[str]:
    """Return the hosts on which the run may train alone: those not recently refused by the driver."""
    obstacles = run.safeguard.obstacles
    refused = {host for host, (_, until) in obstacles.items() if run.time < until}
    seen = {host for host, _ in run.spare_review.seen.values()}  # a successor may be restarting
    return frozenset((_hosts(run) | seen) - refused)


def may_train_alone(run: BaseRun, host: str, now: float) -> bool:
    """Return True if the run's checkpoints would survive the loss of ``host``.

    If that is not known yet, the driver is asked to keep the checkpoints elsewhere.
    """
    if host not in lone_hosts(run):
        return False
    safeguard = run.safeguard
    if safeguard.lone is None or safeguard.lone.host != host:
        run.revision += 1
        safeguard.begin(LoneHost(run.revision, host))
    safeguard.needed_at = now
    safeguard.needed_step = run.statistics.steps
    return safeguard.place is not None


def review_safeguard(run: BaseRun, now: float) -> None:
    """Have the driver keep checkpoints elsewhere for as long as the run trains on a single host.

    The function also tells the user what a crash would cost.
    """
    safeguard = run.safeguard
    host = _current_lone_host(run)
    if host is not None:
        may_train_alone(run, host, now)
    elif safeguard.lone is not None and (
        now > safeguard.needed_at + LINGER_SECONDS
        and run.statistics.steps > safeguard.needed_step + LINGER_STEPS
    ):
        safeguard.begin(None)
    risk = describe_risk(run)
    if risk is None or risk == safeguard.announced:
        return
    if host is None:  # a lone worker, whose crash any checkpoint survives
        run.checkpoints.request()
    elif safeguard.place is None:
        return
    safeguard.announced = risk
    run.journal.record_hint(risk, now)
    run.revision += 1


def record_safeguard(run: BaseRun, answer: SetSafeguard, now: float) -> None:
    """Record where the driver keeps checkpoints safe from the loss of a lone host, or why it cannot.

    An answer to an earlier request is ignored.
    """
    safeguard = run.safeguard
    if safeguard.lone is None or safeguard.lone.number != answer.number:
        return
    host = safeguard.lone.host
    safeguard.place = answer.place
    run.review_due = now
    run.revision += 1
    if answer.obstacle is not None and len(_hosts(run)) < 2:  # no spare is left to recall
        run.journal.record_hint(f"only {_name(run, host)} is left, and {answer.obstacle}", now)
        safeguard.begin(None)
    elif answer.obstacle is not None:
        if host not in safeguard.obstacles:
            text = f"the run does not train on {_name(run, host)} alone: {answer.obstacle}"
            run.journal.record_hint(text, now)
        safeguard.obstacles[host] = (answer.obstacle, now + OBSTACLE_SECONDS)
        safeguard.begin(None)


def describe_risk(run: BaseRun) -> str | None:
    """Return what a single crash would cost because the run has spares, or None if nothing."""
    safeguard = run.safeguard
    workers = run.workers
    if run.finished or not workers.spares:
        return None
    has_lone_worker = len(workers.in_use) == 1 < workers.enabled_count and len(_hosts(run)) == 1
    if has_lone_worker and not isinstance(run.spec, TableRunSpec):  # no shard has a script's state
        return (
            f"only {workers.in_use[0].id.name} trains, so its crash would now repeat the steps since "
            "the last checkpoint; --set cluster.min_in_use=2 keeps a second worker in use"
        )
    if safeguard.lone is None or safeguard.lone.host != _current_lone_host(run):
        return None
    return (
        f"only {_name(run, safeguard.lone.host)} trains, so a crash there would now repeat the steps "
        f"since the last checkpoint ({safeguard.place or 'a new one is on its way'}); "
        "--set cluster.min_in_use=2 keeps a second host in use"
    )


def _hosts(run: BaseRun) -> set[str]:
    """Return the hosts of the enabled workers, and of the spares that are starting again."""
    seen = run.spare_review.seen
    spares = {host for name, (host, _) in seen.items() if name in run.workers.spares}
    return spares | {worker.host for worker in run.workers.enabled}


def _current_lone_host(run: BaseRun) -> str | None:
    hosts = {worker.host for worker in run.workers.in_use}
    return min(hosts) if len(hosts) == 1 and len(_hosts(run)) > 1 else None


def _name(run: BaseRun, host: str) -> str:
    """Name a host by one of its workers, whose name tells the user more than an address does."""
    names = [worker.id.name for worker in run.workers.enabled if worker.host == host]
    return f"the host of {min(names)}" if names else host
