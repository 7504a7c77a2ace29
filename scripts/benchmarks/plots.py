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
ONE_HOST_COLOR = "#222222"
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


class Race(NamedTuple):
    """One panel of `loss_over_time`.

    Attributes:
        title: What is trained, and on which link.
        quality: The loss to reach.
        against_one_host: The result that has our curve and that of one host.
        against_ddp: The result that has DDP's curve.
    """

    title: str
    quality: float
    against_one_host: Record
    against_ddp: Record


def loss_over_time(races: Sequence[Race]) -> str:
    """Plot each side's final loss over the duration of its runs, with one panel for each race."""
    with matplotlib.style.context(STYLE, after_reset=True):
        figure = Figure(figsize=(3.2 * len(races), 3.2), layout="constrained")
        for number, race in enumerate(races, 1):
            axes = figure.add_subplot(1, len(races), number)
            sides = [
                ("one host", race.against_one_host.other_curve, "^-.", ONE_HOST_COLOR),
                ("DDP at its best, four hosts", race.against_ddp.other_curve, "s--", DDP_COLOR),
                ("paramserver, four hosts", race.against_one_host.ours_curve, "o-", OURS_COLOR),
            ]
            for name, curve, style, color in sides:
                seconds, losses = zip(*curve, strict=True)
                axes.plot(seconds, losses, style, color=color, label=name, markersize=4)
            axes.axhline(race.quality, color=GUIDE_COLOR, linestyle=":", label="the loss to reach")
            axes.set_title(race.title)
            axes.set_xlabel("Seconds of training")
            axes.set_xlim(left=0)
        figure.suptitle("Emulated hosts: two CPU cores stand in for the GPUs and their Ethernet")
        figure.axes[0].set_ylabel("Held-out loss")
        handles, labels = figure.axes[0].get_legend_handles_labels()
        figure.legend(handles, labels, loc="outside lower center", ncols=len(labels))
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
