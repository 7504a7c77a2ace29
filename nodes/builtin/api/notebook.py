"""Jupyter output: progress lines on stdout, and a result as an HTML table with loss curves."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Iterator, Sequence
from html import escape

from nodes.builtin.inference.metrics_text import describe_baseline, main_metrics, summary_metrics
from paramserver.base import only_warnings, pluralize, redirect_echo
from paramserver.errors import NotReady
from paramserver.training import Result
from paramserver_kernels.errors import KernelError

WIDTH = 480
HEIGHT = 140
CURVE_COLORS = {"loss": "#1f77b4", "val_loss": "#e6770b"}
MAX_POINTS = 500


@contextlib.contextmanager
def reporting(*, progress: bool) -> Iterator[None]:
    """Show the messages of a function of the Python API, or only warnings; translate device errors.

    In a Jupyter kernel the messages go to stdout. Notebooks show stderr in red, which would make
    every line look like an error.

    Raises:
        NotReady: The code inside the context raised a `KernelError`.
    """
    in_notebook = "ipykernel" in sys.modules
    with (
        redirect_echo(print) if in_notebook else contextlib.nullcontext(),
        only_warnings(not progress),
    ):
        try:
            yield
        except KernelError as error:
            raise NotReady(str(error)) from error


def result_as_html(result: Result) -> str:
    """Return `result` as an HTML table and an SVG loss chart, with all text escaped."""
    rows = "".join(
        f'<tr><th style="text-align:left">{escape(name)}</th>'
        f'<td style="text-align:left">{escape(text)}</td></tr>'
        for name, text in _table_rows(result)
    )
    return f"<table>{rows}</table>{_loss_chart(result)}"


def _table_rows(result: Result) -> Iterator[tuple[str, str]]:
    yield "run", result.run
    reason = result.error or result.stopped_because
    yield "status", f"{result.status}: {reason}" if reason else result.status
    yield "trained", f"{pluralize(result.epochs, 'epoch')} in {result.seconds:,.1f} s"
    for name, value in (
        ("training loss", result.loss),
        *((f"test {name}", value) for name, value in main_metrics(result).items()),
        *(summary_metrics(result.metrics).items() if "macro" in result.metrics else ()),
    ):
        if value is not None:
            yield name, f"{value:.4f}"
    if "macro" in result.metrics or "targets" in result.metrics:
        yield describe_baseline(result.metrics)
        yield from (("warning", line) for line in result.metrics.get("warnings", ()))
    if result.validation is not None and result.validation["best"] is not None:
        best = result.validation["best"]
        yield "best validation loss", f"{best['metrics']['loss']:.4f}, after epoch {best['epoch']}"
    if result.restored_epoch is not None:
        yield "weights", f"restored from epoch {result.restored_epoch}"
    if result.rows:
        yield "rows", f"{sum(result.rows.values()):,}"
    if result.device is not None:
        yield "device", result.device
    if result.output is not None:
        yield "directory", result.output


def _loss_chart(result: Result) -> str:
    """Return an SVG chart of the losses by epoch; empty for fewer than two epochs."""
    epochs = result.history.get("epoch", [])
    lines = {name: result.history[name] for name in CURVE_COLORS if name in result.history}
    values = [value for line in lines.values() for value in line if _is_finite(value)]
    if len(epochs) < 2 or not values:
        return ""
    top = max(values)
    bottom = min(values)
    polylines = "".join(
        f'<polyline fill="none" stroke="{CURVE_COLORS[name]}" stroke-width="1.5" '
        f'points="{_polyline_points(epochs, line, top, bottom)}"/>'
        for name, line in lines.items()
    )
    names = ", ".join(f'<span style="color:{CURVE_COLORS[name]}">{name}</span>' for name in lines)
    return (
        f'<svg width="{WIDTH}" height="{HEIGHT}" viewBox="-4 -4 {WIDTH + 8} {HEIGHT + 8}">'
        f"{polylines}</svg><div>{names} from {top:.4f} to {bottom:.4f}, "
        f"epochs {epochs[0]} to {epochs[-1]}</div>"
    )


def _polyline_points(
    epochs: Sequence[int], line: Sequence[float | None], top: float, bottom: float
) -> str:
    step = -(-len(line) // MAX_POINTS)
    x_range = epochs[-1] - epochs[0]
    y_range = (top - bottom) or 1.0
    return " ".join(
        f"{(epoch - epochs[0]) / x_range * WIDTH:.1f},{(top - value) / y_range * HEIGHT:.1f}"
        for epoch, value in list(zip(epochs, line, strict=True))[::step]
        if value is not None and _is_finite(value)
    )


def _is_finite(value: float | None) -> bool:
    return value is not None and math.isfinite(value)
