"""Formats the explanation of a run's speed, for its summary and for ``paramserver status``."""

from __future__ import annotations

from paramserver.base import format_age, join_first
from paramserver.monitor.events.progress import format_shares
from paramserver.scheduler import HostGain, SpareDocument, SpeedDocument
from paramserver.training import Result

MIN_SECONDS = 60.0
"""The summary of a shorter run does not explain its speed, because warming up distorts its timings."""
MAX_HOSTS = 5
"""The most hosts that a summary names."""
MAX_SPARES = 2
"""The most spares that a summary names."""


def count_contributors(result: Result) -> int:
    """Count the workers that have computed gradients in a run's last attempt, except its spares."""
    if result.time_breakdown is None:
        return 0
    times = result.time_breakdown["workers"]
    return sum(times[name]["compute"] > 0 for name in times if name not in result.spares)


def summarize_speed(result: Result) -> list[str]:
    """Return at most four lines about a run's speed, and none for a short run or a single worker."""
    if result.seconds < MIN_SECONDS or result.status == "failed":
        return []
    lines = []
    if result.spares:
        spares = [f"{name} ({reason})" for name, reason in result.spares.items()]
        lines.append(f"set aside: {join_first(spares, MAX_SPARES)}")
    if result.speed is not None:
        lines += format_speed(result.speed)
    elif result.time_breakdown is not None and count_contributors(result) > 1:
        shares = format_shares(result.time_breakdown["total"])
        lines.append(f"the workers' time: {', '.join(shares)}")
    return lines


def format_speed(speed: SpeedDocument) -> list[str]:
    """Return a line each for what the hosts add, what limits a step, and what would help."""
    lines = []
    hosts = [_format_gain(host) for host in speed["hosts"]]
    if len(hosts) > MAX_HOSTS:
        hosts[1:-2] = [f"{len(hosts) - 3} more in between"]
    if hosts:
        lines.append(f"estimated speed that each host adds: {', '.join(hosts)}")
    lines.append(speed["message"])
    if speed["advice"] is not None:
        lines.append(speed["advice"]["message"])
    return lines


def format_spare(name: str, spare: SpareDocument) -> str:
    """Say why a worker is a spare, and when it is reconsidered."""
    line = f"spare {name}: {spare['reason']}"
    if spare["retry_seconds"] is None:
        return line
    return f"{line}; reconsidered in about {format_age(spare['retry_seconds'])}"


def _format_gain(host: HostGain) -> str:
    return f"{host['name']} {round(100 * (host['speedup'] - 1)):+,} %"
