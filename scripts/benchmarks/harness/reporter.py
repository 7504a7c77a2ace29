"""Prints benchmark results as a table or as JSON Lines."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any, TextIO

from rich.console import Console
from rich.table import Table
from rich.text import Text

from paramserver.base.wording import echo
from scripts.benchmarks.harness.records import Recorder
from scripts.benchmarks.harness.results import Case, Measurements, Row, build_row, geomean

WIDTH = 100
"""Table width in characters when the output is not a terminal."""


class Reporter:
    """Collects the rows of a suite and prints them.

    Args:
        stream: Receives the results.
        as_json: Print JSON Lines instead of tables.
        patterns: Shell-style patterns of the case names to report; all cases if empty.
    """

    def __init__(self, stream: TextIO, *, as_json: bool, patterns: Sequence[str] = ()) -> None:
        self._patterns = patterns
        self._stream = stream
        self._as_json = as_json
        self._rows: list[Row] = []
        self._suite = ""
        self._recorder: Recorder | None = None
        terminal = stream.isatty()
        self._console = Console(
            file=stream, width=None if terminal else WIDTH, highlight=False, markup=False
        )

    @contextlib.contextmanager
    def open(self, name: str, summary: str, recorder: Recorder | None = None) -> Iterator[None]:
        """Collect a suite's rows inside this context, and print their geometric mean on exit.

        After an error or a signal, the rows collected so far are printed without the mean.
        ``recorder`` gets each row except the mean.
        """
        self._rows = []
        self._suite = name
        self._recorder = recorder
        self._print(f"{name}: {summary}", style="bold")
        finished = False
        try:
            yield
            if self._patterns and not self._rows:
                self.note(f"no case matches {' or '.join(self._patterns)}")
            finished = True
        finally:
            self._clear()
            mean = geomean(self._rows) if finished and self._rows else None
            if self._as_json and mean is not None:
                self._print_json(mean)
            elif self._rows and not self._as_json:
                self._print_table(mean)

    def selects(self, case: Case) -> bool:
        """Return True if a case is to be measured and reported."""
        return not self._patterns or any(fnmatchcase(case.name, p) for p in self._patterns)

    def note(self, text: str) -> None:
        """Print an informational line, such as the device in use."""
        self._print(f"  {text}")

    def show_progress(self, case: str, number: int, count: int) -> None:
        """Show the current case if stderr is a terminal.

        There is no spinner, because animating it would disturb the timings.
        """
        if sys.stderr.isatty():
            sys.stderr.write(f"\r\x1b[K{number} of {count}: {case}")
            sys.stderr.flush()

    def add(self, row: Row) -> None:
        """Add the result row of one case."""
        self._rows.append(row)
        if self._as_json:
            self._clear()
            self._print_json(row)
        if self._recorder is not None:
            self._recorder.add(row)

    def add_costs(
        self,
        case: Case,
        ours: Sequence[float],
        other: Sequence[float],
        against: str = "budget",
        **metadata: Any,
    ) -> None:
        """Add a selected case's row from one cost per round, such as seconds or megabytes."""
        if self.selects(case):
            mine, theirs = (Measurements([{"seconds": x} for x in c]) for c in (ours, other))
            row = build_row(self._suite, case, mine, {against: theirs})
            self.add(replace(row, metadata=metadata))

    def _print(self, text: str, style: str = "") -> None:
        self._clear()
        if self._as_json:
            echo(f"bench: {text.strip()}")  # stdout is for rows
        else:
            self._console.print(Text(text, style=style))

    def _clear(self) -> None:
        if sys.stderr.isatty():
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()

    def _print_json(self, row: Row) -> None:
        print(json.dumps(row.dump(), ensure_ascii=False), file=self._stream, flush=True)

    def _print_table(self, mean: Row | None) -> None:
        first = self._rows[0]
        extra = list(first.extra)
        multiple_baselines = first.against in extra  # one column each
        show_against = multiple_baselines or len({row.against for row in self._rows}) > 1
        table = Table(box=None, pad_edge=False, header_style="dim")
        table.add_column("case")
        titles = [name.replace("_", " ") for name in extra]
        other = "other" if show_against else first.against
        for title in ("ours", *titles) if multiple_baselines else ("ours", other, *titles):
            table.add_column(title, justify="right")
        table.add_column("unit")
        show_target = any(row.target is not None for row in self._rows)
        for title in ("ratio", "spread", *(["target"] if show_target else [])):
            table.add_column(title, justify="right")
        if show_against:
            table.add_column("against")
        for row in self._rows:
            others = [row.extra.get(name) for name in extra]
            values = (row.ours, *others) if multiple_baselines else (row.ours, row.other, *others)
            table.add_row(
                row.case,
                *(_format_number(value) for value in values),
                row.unit,
                f"{row.ratio:.2f}",
                f"{row.spread:.0%}",
                *([_format_target(row)] if show_target else []),
                *([row.against] if show_against else []),
            )
        if mean is not None:
            blank = [""] * (2 + len(extra) - multiple_baselines)
            table.add_section()
            kinds = mean.extra["kinds"]
            for kind, ratio in kinds.items() if 1 < len(kinds) < len(self._rows) else ():
                table.add_row(f"geomean of {kind}", *blank, "", f"{ratio:.2f}", "")
            spread = f"{mean.spread:.0%}"
            table.add_row("geomean", *blank, "", f"{mean.ratio:.2f}", spread, style="bold")
            if len(self._rows) > 1:
                worst = f"worst: {mean.extra['worst_case']}"
                table.add_row(worst, *blank, "", f"{mean.extra['worst']:.2f}")
        self._console.print(table)
        if mean is None:
            self._console.print("(not finished)")
        self._console.print()


def _format_target(row: Row) -> str:
    """Format a row's target, and say if the row misses it."""
    if row.target is None:
        return ""
    return f"{'missed ' if row.ratio < row.target else ''}{row.target:.2f}"


def _format_number(value: float | None) -> str:
    """Format a number with four significant digits, or with thousands separators."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 1000 else f"{value:.4g}"
