"""Draws recorded results as SVG. One version of Matplotlib always gives the same text for them."""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import matplotlib.style
from matplotlib.figure import Figure

from scripts.benchmarks.harness.records import Record

OURS_COLOR = "#0072b2"
DDP_COLOR = "#d55e00"
LOW_RATE_COLOR = "#009e73"
GUIDE_COLOR = "#666666"
STYLE = {
    "figure.figsize": (7.2, 3.6),
    "figure.facecolor": "white",  # an opaque background keeps the text legible on a dark page
    "figure.subplot.left": 0.11,
    "figure.subplot.right": 0.97,
    "figure.subplot.bottom": 0.14,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": "medium",
    "legend.frameon": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "paramserver",  # otherwise the elements get random IDs
}


class Gains(NamedTuple):
    """One line of `gain_by_hosts`.

    Attributes:
        label: Who trains, and how.
        style: Its marker and dashes, in Matplotlib's notation.
        color: Its color.
        by_hosts: How many times as soon as one host each number of hosts reaches the loss.
    """

    label: str
    style: str
    color: str
    by_hosts: Mapping[int, float]


def gain_by_hosts(panels: Mapping[str, Sequence[Gains]], hosts: Sequence[int]) -> str:
    """Plot the gains over one host at these numbers of ``hosts``, with a panel for each title."""
    with matplotlib.style.context(STYLE, after_reset=True):
        figure = Figure(figsize=(4.4 * len(panels), 3.6), layout="constrained")
        for number, (title, lines) in enumerate(panels.items(), 1):
            axes = figure.add_subplot(1, len(panels), number)
            axes.loglog(hosts, hosts, ":", color=GUIDE_COLOR, label="linear")
            for label, style, color, by_hosts in lines:
                axes.plot([1, *by_hosts], [1, *by_hosts.values()], style, color=color, label=label)
            axes.set_title(title)
            axes.set_xlabel("Hosts")
            axes.minorticks_off()
            for axis in axes.xaxis, axes.yaxis:
                axis.set_ticks(hosts, map(str, hosts))
            axes.legend(loc="upper left")
        figure.suptitle(
            "Emulated hosts at r = 1: two CPU cores stand in for the GPUs and their Ethernet"
        )
        figure.axes[0].set_ylabel("Times as soon as one host")
        return _to_svg(figure)


def speed_by_hosts(records: Mapping[int, Record]) -> str:
    """Plot both sides' speed, given the result for each number of hosts from 1 upwards."""
    hosts = list(records)
    ours = [record.ours for record in records.values()]
    ddp = [record.other for record in records.values()]
    linear = [count * records[1].other for count in hosts]
    with matplotlib.style.context(STYLE, after_reset=True):
        figure = Figure()
        axes = figure.add_subplot()
        axes.plot(hosts, ours, "o-", color=OURS_COLOR, label="paramserver")
        axes.plot(hosts, ddp, "s--", color=DDP_COLOR, label="DDP")
        axes.plot(hosts, linear, ":", color=GUIDE_COLOR, label="linear speedup")
        axes.set_title("A PyTorch script with a fixed batch, on links of 1 Gbit/s")
        axes.set_xlabel(f"Emulated hosts, which share {records[1].cores} CPU cores")
        axes.set_ylabel("Examples per second")
        axes.set_xticks(hosts)
        axes.set_ylim(bottom=0)
        axes.legend(loc="upper left")
        return _to_svg(figure)


def progress_through_failures(record: Record) -> str:
    """Plot the examples that both sides have trained over time, with one line for each round."""
    sides = [
        ("paramserver", record.ours_timelines, OURS_COLOR, "-"),
        ("DDP under torchrun", record.other_timelines, DDP_COLOR, "--"),
    ]
    with matplotlib.style.context(STYLE, after_reset=True):
        figure = Figure()
        axes = figure.add_subplot()
        legend = {}
        kills: set[int] = set()
        for name, timelines, color, dashes in sides:
            for timeline in timelines:
                seconds, examples = zip(*timeline.progress, strict=True)
                (line,) = axes.step(seconds, examples, dashes, where="post", color=color)
                legend[name] = line
                kills.update(round(moment) for moment in timeline.kills)
        for moment in sorted(kills):
            legend["a worker is killed"] = axes.axvline(moment, color=GUIDE_COLOR, linestyle=":")
        axes.set_title("A PyTorch CNN on two local workers; each line is one run")
        axes.set_xlabel("Seconds since the first kill")
        axes.set_ylabel("Examples trained")
        axes.legend(legend.values(), legend.keys(), loc="upper left", bbox_to_anchor=(0.06, 1))
        return _to_svg(figure)


def _to_svg(figure: Figure) -> str:
    text = io.StringIO()
    figure.savefig(text, format="svg", metadata={"Date": None})
    return text.getvalue()
