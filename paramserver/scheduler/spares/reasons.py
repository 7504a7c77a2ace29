"""Tells the user why a run changes the workers that it uses, or why it should."""

from __future__ import annotations

from collections.abc import Collection

from paramserver.base import format_rate, join_first
from paramserver.scheduler.spares.model import CLEAR_CHANGE, ROUND_TRIPS, Names, StepModel
from paramserver.scheduler.spares.policy import Switch

MAX_NAMED = 4


def spare_reason(model: StepModel, name: str, in_use: Names) -> str:
    """Explain to the user why the worker ``name`` is a spare, by comparison with those ``in_use``."""
    compute, fixed, network = model.costs_of(name)
    kept = [model.costs_of(other) for other in in_use]
    most_compute, most_fixed, most_network = map(max, zip(*kept, strict=True))
    if network > CLEAR_CHANGE * most_network and network - most_network > fixed - most_fixed:
        link = model.links[model.workers[name].host]
        if ROUND_TRIPS * link.round_trip > network / 2:
            return f"a round trip to it takes {format_duration(link.round_trip)}"
        return f"its link carries {format_rate(8e-6 / link.byte)} Mbit/s"
    if compute > CLEAR_CHANGE * most_compute:
        return f"it takes {compute / most_compute:.1f} times as long to compute"
    if fixed > CLEAR_CHANGE * most_fixed and fixed > network:
        return f"it needs {format_duration(fixed)} per step even without examples"
    if len(in_use) >= max(model.microbatches, model.max_equal_shares):
        return "a step has no microbatch for it"
    return "communicating with it takes longer than its work saves"


def describe_change(old: dict[str, str], new: dict[str, str]) -> str:
    """Say how the spares ``new`` differ from ``old``. Both have each spare's reason, by its name."""
    added = [f"{name} ({reason})" for name, reason in new.items() if name not in old]
    returned = old.keys() - new.keys()
    parts = []
    if added:
        parts.append(f"setting aside {_listed(added)}")
    if returned:
        parts.append(f"using {_listed(returned)} again")
    return ", and ".join(parts)


def describe_switch(switch: Switch) -> str:
    """Explain a switch to the user, with the current and the expected duration of a step."""
    before = format_duration(switch.before)
    after = format_duration(switch.after)
    if switch.motive == "undo":
        return f"the last change did not pay, as a step takes {before}, and took {after} before it"
    if switch.motive == "retry":
        return f"a step takes {before}, and this experiment shows whether it could now take {after}"
    return f"a step takes {before}, and should then take about {after}"


def describe_advice(model: StepModel, in_use: Names, better: Switch) -> str:
    """Return what a run would gain by a switch that it may not make."""
    names = frozenset(better.names)
    choice = f"without {_listed(in_use - names)}"
    if len(names) == 1 or len(model.hosts(names)) == 1 < len(model.hosts(in_use)):
        choice = f"on {_listed(names)} alone"
    return (
        f"this run would finish sooner {choice}: about {format_rate(model.examples / better.after)} "
        f"examples/s, against {format_rate(model.examples / better.before)} now"
    )


def _listed(names: Collection[str]) -> str:
    return join_first(sorted(names), MAX_NAMED)


def format_duration(seconds: float) -> str:
    """Return a short time, such as "0.64 s" or "2.5 ms"."""
    return f"{seconds:.2f} s" if seconds >= 0.1 else f"{1000 * seconds:.3g} ms"
