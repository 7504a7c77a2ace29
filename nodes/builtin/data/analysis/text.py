"""Formats an `Analysis` for a terminal of a given width."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence

import numpy as np
from rich.cells import cell_len, set_cell_size

from nodes.builtin.data.analysis.report import Analysis, ColumnSummary
from paramserver.base import escape_controls, join_first, pluralize

BLOCKS = " ▁▂▃▄▅▆▇█"
ASCII_BLOCKS = " .:-=+*%#"
WIDE = 110
"""The terminal width from which there is room for distinct counts and quartiles."""
MAX_COLUMNS = 200
MAX_CLASSES = 12
BAR_WIDTH = 30
LENGTH_UNITS = {"text": "characters", "tokens": "items", "list": "items", "sparse": "entries"}


def format_analysis(analysis: Analysis, width: int, blocks: str = BLOCKS) -> str:
    """Return the report as lines of up to ``width`` cells, with bars drawn in ``blocks``."""
    head = f"{analysis.data}: {pluralize(analysis.rows, 'row')}"
    if analysis.label is None:
        head += f" of shape {'x'.join(map(str, analysis.shape or ()))}, {analysis.task}"
    else:
        head += f", {pluralize(len(analysis.columns), 'column')}, {analysis.task} of "
        head += repr(analysis.label)
    if analysis.sampled_rows < analysis.rows:
        head += f"; distributions are from a sample of {analysis.sampled_rows:,} rows"
    sections = [
        _wrap(head, width),
        _columns(analysis.columns, width, blocks),
        _classes(analysis.classes, width, blocks) if analysis.classes else [],
        _training(analysis, width) if analysis.label is not None else [],
        [line for warning in analysis.warnings for line in _wrap(f"warning: {warning}", width)],
    ]
    return "\n\n".join("\n".join(lines) for lines in sections if lines)


def _columns(columns: Sequence[ColumnSummary], width: int, blocks: str) -> list[str]:
    wide = width >= WIDE
    points = ("min", "25%", "50%", "75%", "max") if wide else ("min", "50%", "max")
    rows = [["column", "type", "missing", "distinct", "histogram", " / ".join(points)]]
    rows += [
        [
            _clip(column.name, width // 4),
            column.type,
            f"{column.missing:,}" if column.missing else "",
            f"{column.distinct:,}" if column.distinct is not None else "",
            _histogram(column.histogram, blocks),
            _values(column, points),
        ]
        for column in columns[:MAX_COLUMNS]
    ]
    if not wide:
        rows = [[*row[:3], *row[4:]] for row in rows]
    lines = _align(rows, "<<>><<" if wide else "<<><<", width)
    if len(columns) > MAX_COLUMNS:
        lines.append(f"and {len(columns) - MAX_COLUMNS:,} more columns: --json lists all")
    return lines


def _values(column: ColumnSummary, points: Sequence[str]) -> str:
    """Return a short text that shows a column's quantiles or its most frequent values."""
    if column.top is not None:
        if column.use == "identifier":
            return ", ".join(column.top)
        return ", ".join(f"{name} {_percent(share)}" for name, share in column.top.items())
    if column.quantiles is None:
        return ""
    if column.type == "date":
        ends = [column.quantiles[point] for point in ("min", "max")]
        days = ends[1] - ends[0] > 2 * 86400
        dates = np.array(ends).astype("datetime64[s]").astype(f"datetime64[{'D' if days else 'm'}]")
        return " to ".join(map(str, dates))
    numbers = " / ".join(_number(column.quantiles[point]) for point in points)
    return f"{numbers} {LENGTH_UNITS.get(column.type, '')}"


def _number(value: float) -> str:
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e7 else f"{value:.4g}"


def _percent(share: float) -> str:
    return f"{share:.0%}" if 0.01 <= share <= 0.99 or share == 1 else f"{share:.2%}"


def _histogram(counts: Sequence[int], blocks: str) -> str:
    """Return one bar character per count. A count above 0 always gets a visible bar."""
    return "".join(blocks[-(-count * (len(blocks) - 1) // max(counts))] for count in counts)


def _classes(classes: Mapping[str, int], width: int, blocks: str) -> list[str]:
    total = sum(classes.values())
    largest = max(classes.values())
    rows = [
        [
            _clip(name, width // 2 - 5),
            f"{count:,}",
            _percent(count / total),
            blocks[-1] * -(-count * min(BAR_WIDTH, width // 4) // largest),
        ]
        for name, count in classes.items()
    ]
    if len(rows) > MAX_CLASSES:
        half = MAX_CLASSES // 2
        rows[half : 1 - half] = [[f"({len(rows) - MAX_CLASSES + 1:,} more)", "", "", ""]]
    return _align([["class", "rows", "share", ""], *rows], "<>><", width)


def _training(analysis: Analysis, width: int) -> list[str]:
    """Return the report's lines that list the columns, grouped by how training preprocesses them."""
    groups: dict[str, list[str]] = {}
    for column in sorted(analysis.columns, key=lambda column: column.use != "feature"):
        if column.use != "label":
            steps = ", ".join(column.steps) if column.use == "feature" else ""
            groups.setdefault(steps or f"left out ({column.use})", []).append(column.name)
    made = pluralize(analysis.shape[0], "feature") if analysis.shape else "no features"
    if analysis.sparse:
        made = f"ids for a sparse model, and {made}"
    lines = [f"training would make {made}:"]
    for steps, names in groups.items():
        lines += _wrap(f"  {steps}: {join_first(names, 20)}", width)
    return lines


def _align(rows: Sequence[Sequence[str]], align: str, width: int) -> list[str]:
    rows = [[_clip(cell, width) for cell in row] for row in rows]
    widths = [max(map(cell_len, cells)) for cells in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        gaps = [" " * (size - cell_len(cell)) for cell, size in zip(row, widths, strict=True)]
        cells = zip(row, gaps, align, strict=True)
        line = "  ".join(cell + gap if side == "<" else gap + cell for cell, gap, side in cells)
        lines.append(_clip(line.rstrip(), width))
    return lines


def _clip(text: str, width: int) -> str:
    """Return untrusted text as one line of up to ``width`` cells."""
    text = escape_controls(text).replace("\n", " ").replace("\t", " ")
    return text if cell_len(text) <= width else f"{set_cell_size(text, width - 3)}..."


def _wrap(text: str, width: int) -> list[str]:
    text = escape_controls(text)
    return textwrap.wrap(
        text, width, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False
    )
