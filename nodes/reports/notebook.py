"""What a notebook shows of a run: its lines on stdout, and its result as a table and curves."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Iterator, Sequence
from html import escape

from nodes.reports.metrics_text import summary
from paramserver.base.wording import pluralize, redirect_echo
from paramserver.training.result import Result

WIDTH, HEIGHT = 480, 140
CURVES = {"loss": "#1f77b4", "val_loss": "#e6770b"}
MAX_POINTS = 500


def echo_for_notebooks() -> contextlib.AbstractContextManager[None]:
    """Return a context in which the lines of `say` go to stdout if this process is a notebook's.

    A notebook shows stderr in red, as if each line were an error.
    """
    return redirect_echo(print) if "ipykernel" in sys.modules else contextlib.nullcontext()


def result_as_html(result: Result) -> str:
    """Return a result as HTML; every text of the run is escaped."""
    rows = "".join(
        f'<tr><th style="text-align:left">{escape(name)}</th>'
        f'<td style="text-align:left">{escape(text)}</td></tr>'
        for name, text in _figures(result)
    )
    return f"<table>{rows}</table>{_curves(result)}"


def _figures(result: Result) -> Iterator[tuple[str, str]]:
    yield "run", result.run
    why = result.error or result.stopped_because
    yield "status", f"{result.status}: {why}" if why else result.status
    yield "trained", f"{pluralize(result.epochs, 'epoch')} in {result.seconds:,.1f} s"
    for name, value in (
        ("training loss", result.loss),
        ("test loss", result.test_loss),
        ("test accuracy", result.accuracy),
        *(summary(result.metrics).items() if "macro" in result.metrics else ()),
        ("R²", result.metrics.get("r2")),
        ("mean absolute error", result.metrics.get("mae")),
    ):
        if value is not None:
            yield name, f"{value:.4f}"
    if result.validation is not None and result.validation["best"] is not None:
        best = result.validation["best"]
        yield (
            "best validation loss",
            f"{best['metrics']['loss']:.4f}, after epoch {best['epoch']}",
        )
    if result.device is not None:
        yield "device", result.device
    if result.output is not None:
        yield "folder", result.output


def _curves(result: Result) -> str:
    """Return the losses by epoch as a drawing, nothing if there are fewer than two epochs."""
    epochs = result.history.get("epoch", [])
    lines = {name: result.history[name] for name in CURVES if name in result.history}
    values = [value for line in lines.values() for value in line if _drawable(value)]
    if len(epochs) < 2 or not values:
        return ""
    top, bottom = max(values), min(values)
    drawn = "".join(
        f'<polyline fill="none" stroke="{CURVES[name]}" stroke-width="1.5" '
        f'points="{_points(epochs, line, top, bottom)}"/>'
        for name, line in lines.items()
    )
    names = ", ".join(f'<span style="color:{CURVES[name]}">{name}</span>' for name in lines)
    return (
        f'<svg width="{WIDTH}" height="{HEIGHT}" viewBox="-4 -4 {WIDTH + 8} {HEIGHT + 8}">'
        f"{drawn}</svg><div>{names} from {top:.4f} to {bottom:.4f}, "
        f"epochs {epochs[0]} to {epochs[-1]}</div>"
    )


def _points(epochs: Sequence[int], line: Sequence[float | None], top: float, bottom: float) -> str:
    step = -(-len(line) // MAX_POINTS)
    wide, high = epochs[-1] - epochs[0], (top - bottom) or 1.0
    return " ".join(
        f"{(epoch - epochs[0]) / wide * WIDTH:.1f},{(top - value) / high * HEIGHT:.1f}"
        for epoch, value in list(zip(epochs, line, strict=True))[::step]
        if value is not None and _drawable(value)
    )


def _drawable(value: float | None) -> bool:
    return value is not None and math.isfinite(value)
