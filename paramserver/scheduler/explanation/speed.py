"""Says what each host adds to a run, what limits its steps, and which setting would help most."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import median_low

from paramserver.base import pluralize
from paramserver.scheduler.explanation.alternatives import Alternative
from paramserver.scheduler.messages import LinkSpeed
from paramserver.scheduler.run_document import AdviceDocument, HostGain, SpeedDocument, StepLimit
from paramserver.scheduler.spares.choice import best_subset
from paramserver.scheduler.spares.estimates import StepEstimates, TimedSubset
from paramserver.scheduler.spares.model import CLEAR_CHANGE, Names, StepModel
from paramserver.scheduler.spares.policy import Situation
from paramserver.scheduler.spares.reasons import format_duration

MIN_SPEEDUP = 1.25
"""A setting that promises less is not advised, because the estimates can be wrong by almost as much."""


def explain_speed(
    situation: Situation, timed: Sequence[TimedSubset], alternatives: Iterable[Alternative]
) -> SpeedDocument:
    """Return the explanation of a run's speed.

    Args:
        situation: The model of its steps, and its workers in use.
        timed: The measured step of those workers, followed by earlier measurements with others.
        alternatives: The other settings that the run accepts.
    """
    seconds = timed[0].seconds
    parts = _divide_step(situation, seconds)
    limit = max(parts, key=parts.__getitem__)
    percent = 100 * parts[limit] / sum(parts.values())
    cause = _describe_limit(limit, situation)
    return {
        "step_seconds": seconds,
        "limit": limit,
        "message": f"a step takes {format_duration(seconds)}, about {percent:.0f} % of it {cause}",
        "hosts": _host_gains(situation, StepEstimates(situation.model, timed)),
        "advice": _advise(situation, timed, alternatives),
    }


def _divide_step(situation: Situation, seconds: float) -> dict[StepLimit, float]:
    """Attribute the measured ``seconds`` of a step to computing, the network and other causes.

    The time of a transfer that overlaps with computing does not count.
    """
    cost = situation.model.predict(situation.in_use)
    rest = max(seconds - cost.compute - cost.fixed, 0.0)
    latency = min(cost.latency, rest)
    transfer = min(cost.transfer, rest - latency)
    return {
        "compute": cost.compute,
        "fixed": cost.fixed,
        "transfer": transfer,
        "latency": latency,
        "overhead": rest - latency - transfer,
    }


def _describe_limit(limit: StepLimit, situation: Situation) -> str:
    model = situation.model
    workers = {name: model.workers[name] for name in sorted(situation.in_use)}
    links = {name: model.links.get(cost.host, LinkSpeed()) for name, cost in workers.items()}
    match limit:
        case "compute":
            return "for computing gradients"
        case "fixed":
            times = {name: one.speed.fixed + one.speed.periodic for name, one in workers.items()}
            return f"for the optimizer, loading and validation on {_worst(times)}"
        case "transfer":
            times = {name: link.byte for name, link in links.items()}
            return f"for transfers at {8e-6 / max(times.values()):,.0f} Mbit/s to {_worst(times)}"
        case "latency":
            times = {name: link.round_trip for name, link in links.items()}
            return f"for round trips of {format_duration(max(times.values()))} to {_worst(times)}"
        case "overhead":
            return "for messages, updates and waiting"


def _worst(times: Mapping[str, float]) -> str:
    """Return the name of the worker with the longest time, or "the workers" if none stands out."""
    name = max(times, key=times.__getitem__)
    if len(times) == 1 or times[name] > CLEAR_CHANGE * median_low(times.values()):
        return name
    return "the workers"


def _host_gains(situation: Situation, estimates: StepEstimates) -> list[HostGain]:
    in_use = situation.in_use
    hosts: dict[str, list[str]] = {}
    for name in sorted(in_use):
        hosts.setdefault(situation.model.workers[name].host, []).append(name)
    if len(hosts) == 1:
        return []
    gains: list[HostGain] = []
    for names in hosts.values():
        without = _likely_step(situation.model, estimates, in_use.difference(names))
        speedup = without / estimates.longest(in_use)
        gains.append({"name": names[0], "speedup": round(speedup, 3)})
    return sorted(gains, key=lambda gain: -gain["speedup"])


def _likely_step(model: StepModel, estimates: StepEstimates, names: Names) -> float:
    """Return the most likely seconds per step with the workers ``names``.

    That is the mean of the optimistic and the pessimistic estimate. A single host gets the optimistic
    one, because most of the time that the model cannot explain is communication.
    """
    if len(model.hosts(names)) == 1:
        return estimates.shortest(names)
    return (estimates.shortest(names) + estimates.longest(names)) / 2


def _advise(
    situation: Situation, timed: Sequence[TimedSubset], alternatives: Iterable[Alternative]
) -> AdviceDocument | None:
    """Return the setting that would speed the run up most, or None if none would gain enough.

    If the run uses only one host, settings that would make other hosts useful take precedence.
    """
    model = situation.model
    in_use = situation.in_use
    is_alone = len(model.hosts(in_use)) == 1
    # No setting gets the credit for a switch that the run is about to make anyway.
    _, before = _estimate(Alternative("", model, 1.0), situation, timed)
    before = max(before, model.examples / timed[0].seconds)
    advice: AdviceDocument | None = None
    best_rank = (False, 0.0)
    for alternative in alternatives:
        names, after = _estimate(alternative, situation, timed)
        speedup = after / before
        rank = (is_alone and len(model.hosts(names)) > 1, speedup * alternative.preference)
        if speedup < MIN_SPEEDUP or rank <= best_rank:
            continue
        best_rank = rank
        message = (
            f"with {alternative.setting}, it would reach an estimated "
            f"{speedup:.1f} times the examples/s"
        )
        if len(names) != len(in_use):
            message += f", on {pluralize(len(names), 'worker')}"
        if alternative.caveat is not None:
            message += f"; {alternative.caveat}"
        advice = {
            "setting": alternative.setting,
            "speedup": round(speedup, 2),
            "changes_learning": alternative.caveat is not None,
            "message": message,
        }
    return advice


def _estimate(
    alternative: Alternative, situation: Situation, timed: Sequence[TimedSubset]
) -> tuple[Names, float]:
    """Return the workers that the run would use with an alternative, and its examples per second."""
    model = alternative.model
    estimates = StepEstimates(model, timed)
    everyone = frozenset(model.workers)
    if alternative.local_steps > 1:
        names = model.sharing(everyone) if alternative.is_auto else everyone
        cost = model.predict(names)
        own = cost.compute + cost.fixed
        exchange = max(estimates.longest(names) - own, cost.network)
        return names, model.examples / (own + exchange / alternative.local_steps)

    def seconds(names: Names) -> float:
        step = _likely_step(model, estimates, names)
        if alternative.codec_seconds:  # compressed transfers do not overlap with computing
            return max(step, model.predict(names).seconds) + alternative.codec_seconds
        return step

    limits = alternative.limits or situation.limits
    names = best_subset(model, everyone, situation.in_use, limits, seconds)
    return names, model.examples / seconds(names)
