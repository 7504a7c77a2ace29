"""The plot of a search: the trials' validation curves, and their scores against each key."""

from __future__ import annotations

import io
import textwrap
from collections.abc import Sequence
from typing import Any

from nodes.builtin.search.records import Trial
from nodes.builtin.search.space import Dimension, Range, Space, format_value
from paramserver.base import import_optional

PANEL_INCHES = (4.6, 3.4)
MAX_COLUMNS = 3
LOG_SCALE_RATIO = 5.0
"""Scores that differ by more than this factor get a logarithmic axis."""
STYLES: dict[str, dict[str, Any]] = {
    "pruned": {"color": "#999999", "zorder": 2},
    "done": {"color": "#1f77b4", "zorder": 3},
    "best": {"color": "#e6770b", "zorder": 4},
}
Groups = dict[str, Sequence[Trial]]
"""The trials that have a score, by the name of their style in `STYLES`."""


def draw_plot(trials: Sequence[Trial], space: Space, metric: str, curve_metric: str) -> bytes:
    """Plot the results of a search's trials, and return the plot as a PNG image.

    Args:
        trials: The trials from best to worst. The first must have the status "done".
        space: The searched keys.
        metric: The name of the trials' scores.
        curve_metric: The name of the metric in their curves.

    Raises:
        NotReady: Matplotlib is not installed.
    """
    # Without pyplot, which would select a backend and keep the figure in a notebook.
    figures = import_optional("matplotlib.figure", "a search", "search")
    panels = len(space) + 1
    columns = 2 if panels == 4 else min(panels, MAX_COLUMNS)
    rows = -(-panels // columns)
    size = PANEL_INCHES[0] * columns, PANEL_INCHES[1] * rows
    figure = figures.Figure(figsize=size, layout="constrained")
    axes = [figure.add_subplot(rows, columns, index + 1) for index in range(panels)]
    groups = {
        "best": trials[:1],
        "done": [trial for trial in trials[1:] if trial.status == "done"],
        "pruned": [trial for trial in trials if trial.status == "pruned"],
    }
    failed = [trial for trial in trials if trial.status == "failed"]
    _draw_curves(axes[0], groups, curve_metric)
    groups["pruned"] = [trial for trial in groups["pruned"] if trial.score is not None]
    for panel, key in zip(axes[1:], space, strict=True):
        _draw_scores(panel, groups, failed, key, space[key], metric)
    handles, labels = axes[1].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside upper center", ncols=4, frameon=False)
    image = io.BytesIO()
    figure.savefig(image, format="png", dpi=120)
    return image.getvalue()


def _draw_curves(panel: Any, groups: Groups, metric: str) -> None:
    for name, trials in groups.items():
        for trial in trials:
            marker = "o" if len(trial.curve) == 1 else ""
            width = 2.2 if name == "best" else 1.0
            points = list(trial.curve), list(trial.curve.values())
            panel.plot(*points, marker=marker, linewidth=width, **STYLES[name])
    panel.xaxis.get_major_locator().set_params(integer=True)
    scores = [score for group in groups.values() for one in group for score in one.curve.values()]
    _label(panel, "epoch", metric, scores)


def _draw_scores(
    panel: Any, groups: Groups, failed: Sequence[Trial], key: str, dimension: Dimension, metric: str
) -> None:
    def positions(trials: Sequence[Trial]) -> list[float]:
        values = [trial.params[key] for trial in trials]
        return values if isinstance(dimension, Range) else list(map(dimension.index, values))

    for name, trials in groups.items():
        if trials:
            label = f"best (trial {trials[0].number})" if name == "best" else name
            marker, area = ("*", 170) if name == "best" else ("o", 28)
            scores = [trial.score for trial in trials]
            panel.scatter(
                positions(trials), scores, area, marker=marker, label=label, **STYLES[name]
            )
    if failed:  # they have no score, so they sit on the upper edge
        edge = {"transform": panel.get_xaxis_transform(), "clip_on": False}
        panel.plot(
            positions(failed), [1] * len(failed), "x", color="#d62728", label="failed", **edge
        )
    if not isinstance(dimension, Range):
        width = max(48 // len(dimension), 8)
        labels = [textwrap.fill(format_value(value)[:80], width) for value in dimension]
        panel.set_xticks(range(len(labels)), labels, parse_math=False, fontsize="small")
        panel.set_xlim(-0.5, len(labels) - 0.5)
    else:
        if dimension.log:
            panel.set_xscale("log")
            _plain_log_labels(panel.xaxis, dimension.high / dimension.low)
        panel.update_datalim([(dimension.low, 1), (dimension.high, 1)], updatey=False)
        panel.autoscale_view()
    _label(panel, key, metric, [one.score or 0.0 for group in groups.values() for one in group])


def _label(panel: Any, x: str, metric: str, scores: Sequence[float]) -> None:
    panel.set_xlabel(x, parse_math=False)
    panel.set_ylabel(f"validation {metric}")
    panel.grid(alpha=0.25)
    if metric == "loss" and scores and 0 < LOG_SCALE_RATIO * min(scores) < max(scores):
        panel.set_yscale("log")
        _plain_log_labels(panel.yaxis, max(scores) / min(scores))


def _plain_log_labels(axis: Any, ratio: float) -> None:
    """Label a logarithmic axis with plain numbers; within two decades, also at 2 and 5."""
    axis.set_major_formatter("{x:g}")
    axis.set_minor_formatter(
        lambda value, _: f"{value:g}" if ratio < 100 and f"{value:e}"[0] in "25" else ""
    )
