"""The plot of traffic against quality."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

COLORS = (
    *("black", "tab:gray", "tab:blue", "tab:cyan", "tab:green", "tab:olive"),
    *("tab:red", "tab:orange", "tab:purple", "tab:pink", "tab:brown"),
)
TWO_REPLICAS_SUFFIX = "-r2"


class Outcome(NamedTuple):
    """One setting's traffic and its error or loss, for each seed."""

    megabytes: Sequence[float]
    costs: Sequence[float]
    replicas: int


class Panel(NamedTuple):
    """One recipe's outcomes by setting, and the worst ``quality`` that is acceptable."""

    title: str
    quality: str
    outcomes: Mapping[str, Outcome]
    limit: float


def save_plot(panels: Sequence[Panel], stem: Path) -> list[Path]:
    """Draw the medians with bars from minimum to maximum; return the files, named after ``stem``."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(2 + 4.5 * len(panels), 4.2), layout="constrained")
    colors: dict[str, str] = {}
    legend = {}
    for axes, panel in zip(figure.subplots(1, len(panels), squeeze=False)[0], panels, strict=True):
        for name, outcome in panel.outcomes.items():
            setting = name.removesuffix(TWO_REPLICAS_SUFFIX)
            color = colors.setdefault(setting, COLORS[len(colors) % len(COLORS)])
            x, y = statistics.median(outcome.megabytes), statistics.median(outcome.costs)
            legend[name.replace(TWO_REPLICAS_SUFFIX, ", two replicas")] = axes.errorbar(
                x,
                y,
                xerr=[[x - min(outcome.megabytes)], [max(outcome.megabytes) - x]],
                yerr=[[y - min(outcome.costs)], [max(outcome.costs) - y]],
                fmt="o" if outcome.replicas == 1 else "s",
                color=color,
                markerfacecolor=color if outcome.replicas == 1 else "white",
                capsize=3,
            )
        legend["tolerance"] = axes.axhline(panel.limit, color="gray", linestyle="--", linewidth=1)
        axes.set(title=panel.title, xscale="log", ylabel=panel.quality)
        axes.set_xlabel("traffic of the whole run (MB)")
        axes.grid(alpha=0.3)
    figure.legend(legend.values(), legend.keys(), loc="outside right center", frameon=False)
    stem.parent.mkdir(parents=True, exist_ok=True)
    paths = [stem.with_name(f"{stem.stem}-traffic.{suffix}") for suffix in ("svg", "png")]
    for path in paths:
        figure.savefig(path, dpi=130)
    return paths
