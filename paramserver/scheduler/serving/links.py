"""Tells a host what it needs to know to measure its link; see `paramserver.monitor.links`. No I/O."""

from __future__ import annotations

from statistics import median_low

from paramserver.config import ScriptRunSpec, TableRunSpec
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.messages import ReportLinkReply

SLOW_FACTOR = 2.0
"""A host is slow if the rate of another one is this multiple of its own."""


def reply_to_link_report(run: BaseRun, host: str) -> ReportLinkReply:
    """Return the reply to a report of ``host``."""
    workers = run.workers
    steps = [worker.speed.step for worker in workers.in_use if worker.speed and worker.speed.step]
    own = [worker for worker in workers.enabled if worker.host == host]
    limit = SLOW_FACTOR * min((link.byte for link in workers.links.values()), default=0.0)
    others = [link for name, link in workers.links.items() if name != host and link.byte]
    spec = run.spec
    saves_traffic = isinstance(spec, ScriptRunSpec) and spec.takes_local_steps
    saves_traffic |= isinstance(spec, TableRunSpec) and spec.has_async_deltas
    return ReportLinkReply(
        step=median_low(steps or [0.0]),
        is_spare=bool(own) and all(map(workers.is_spare, own)),
        saves_traffic=saves_traffic,
        fastest=min(others, default=None),
        slow_hosts=sorted(name for name, link in workers.links.items() if link.byte > limit),
    )
