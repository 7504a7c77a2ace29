"""A progress bar at the bottom of the terminal; epoch lines and messages scroll above it."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterator

from rich.console import Console, ConsoleOptions, ConsoleRenderable, RenderResult
from rich.control import Control
from rich.file_proxy import FileProxy
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.segment import ControlType, Segment
from rich.table import Table
from rich.text import Text

from paramserver.base import Clock, echo, escape_controls, format_rate, redirect_echo
from paramserver.monitor.events.progress import (
    EventLines,
    ProgressDisplay,
    format_activity,
    format_epoch,
    format_metric,
    format_metrics,
    format_workers,
    in_foreground,
    is_epoch_end,
    is_training,
)
from paramserver.scheduler import RunDocument
from paramserver.training import Event, Result

REFRESH_RATE = 5
"""Redraws per second."""

EPOCH_LINE_INTERVAL = 5.0
"""Minimum seconds between two epoch lines. The bar shows the current epoch and its metrics, and more
lines would only scroll the run's events out of sight."""

INDENT = "  "
RIGHT_MARGIN = 3
"""Columns left free on the right, for the ^C that a terminal echoes."""

ERASE_ROW = (
    ControlType.CARRIAGE_RETURN,
    (ControlType.ERASE_IN_LINE, 2),
    (ControlType.CURSOR_UP, 1),
)

COLORS = {"done": "green", "stopped": "yellow", "failed": "red"}


def can_draw() -> bool:
    """Return True if stderr is an interactive terminal that no other live display is using."""
    console = _Terminal()
    return console.is_terminal and console.is_interactive and not isinstance(sys.stderr, FileProxy)


class TerminalProgress(ProgressDisplay):
    """Draws a run's progress bar, metrics, throughput, staleness and workers on stderr.

    The last message of the training, such as a peer's failure, is drawn below the bar once the epoch
    lines after it fill half of the screen. It is thus still in sight the next morning.
    """

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self._console = _Terminal()
        self._content = _Content()
        self._display = _Display(self._content, self._console)
        self._lines = EventLines(echo, EPOCH_LINE_INTERVAL, clock)
        self._redirect = redirect_echo(self._print)

    def __enter__(self) -> TerminalProgress:
        with contextlib.suppress(OSError):
            self._display.start(refresh=True)
        self._redirect.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._redirect.__exit__(None, None, None)
        self.close()

    def close(self) -> None:
        """Leave the final frame on the screen, with the cursor on a new line."""
        with contextlib.suppress(OSError):
            self._display.stop()

    def __call__(self, event: Event) -> None:
        """Print the lines for `event`, and store the status for the next redraw."""
        self._lines(event)
        if event["kind"] == "progress":
            self._content.run = event["run"]
            if self._content.first is None and is_training(event["run"]):
                self._content.first = event["run"]
        elif event["kind"] == "end":
            self._content.result = event["result"]

    def show_script_status(self, status: str) -> None:
        """Draw ``status`` above the run's own bar."""
        self._content.script_status = escape_controls(status)

    def show_page(self, url: str) -> None:
        """Draw ``url`` below the run's metrics, where the epoch lines cannot scroll it away."""
        self._content.page_url = url

    def _print(self, text: str) -> None:
        """Print text above the bar, and remember it if it is a message of the training."""
        content = self._content
        if is_epoch_end(text):
            content.epoch_lines += 1
        elif content.run is not None and content.first is not None:
            first_line, *_ = text.split("\n")
            content.last_message = f"last message, in {format_epoch(content.run)}: {first_line}"
            content.epoch_lines = 0
        self._display.print(text)


class _Terminal(Console):
    """A stderr console that never hides the cursor, so a killed process leaves it visible."""

    def __init__(self) -> None:
        super().__init__(stderr=True, force_jupyter=False, highlight=False)

    def show_cursor(self, show: bool = True) -> bool:
        return False


class _Display(Live):
    """A live display that tolerates the terminal being narrowed or closed."""

    def __init__(self, content: _Content, console: Console) -> None:
        super().__init__(
            content,
            console=console,
            refresh_per_second=REFRESH_RATE,
            redirect_stdout=sys.stdout is not None and sys.stdout.isatty(),
            vertical_overflow="crop",
        )
        self._content = content

    def print(self, text: str) -> None:
        """Print a line above the display, soft-wrapped so that it can be copied as one line."""
        with self._lock:
            self.console.print(Text(text), soft_wrap=True)

    def refresh(self) -> None:
        # Background jobs do not draw. A closed terminal is handled through SIGHUP.
        if in_foreground() or not self._started:
            with contextlib.suppress(OSError):
                super().refresh()

    def process_renderables(self, renderables: list[ConsoleRenderable]) -> list[ConsoleRenderable]:
        with self._lock:
            extra_rows = self._content.rows(self.console.size.width) - self._content.rows(None)
            erase = Control(*(ERASE_ROW * extra_rows))
            return [erase, *super().process_renderables(renderables)]


class _Content:
    """The renderable contents of the display. Remembers the line widths of the previous frame."""

    def __init__(self) -> None:
        self.run: RunDocument | None = None
        self.first: RunDocument | None = None  # the status when this command began to train
        self.result: Result | None = None
        self.script_status = ""
        self.page_url: str | None = None
        self.last_message: str | None = None
        self.epoch_lines = 0  # those that were printed after the last message
        self._widths: list[int] = []

    def rows(self, columns: int | None) -> int:
        """Return the rows that the previous frame occupies at a width of `columns`.

        None means the width at which the frame was drawn.
        """
        if not columns:
            return len(self._widths)
        return sum(max(-(-width // columns), 1) for width in self._widths)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        inner = options.update_width(max(options.max_width - RIGHT_MARGIN, 1)).update(height=None)
        lines = [
            line
            for part in self._renderables(inner.max_width, console.height)
            for line in console.render_lines(part, inner, pad=False)
        ]
        self._widths = [Segment.get_line_length(line) for line in lines]
        for line in lines:
            yield from line
            yield Segment.line()

    def _renderables(self, width: int, height: int) -> Iterator[ConsoleRenderable]:
        for line in self.script_status.splitlines():
            yield Text(line, no_wrap=True, overflow="ellipsis")
        yield self._bar(width)
        if self.run is not None and self.run["steps"]:
            yield from self._metric_lines(self.run, width)
        if self.last_message is not None and self.epoch_lines >= height // 2:
            yield Text(INDENT + self.last_message, no_wrap=True, overflow="ellipsis")
        if self.page_url is not None and self.result is None:
            yield Text(f"{INDENT}status page: {self.page_url}", overflow="fold")

    def _bar(self, width: int) -> Table:
        """Return the first line: the current activity, the bar, and the time remaining."""
        done = self.run["examples"] if self.run is not None else 0
        bar = ProgressBar(
            total=max(self.run["total_examples"] if self.run is not None else 0, 1),
            completed=done,
            pulse=self.result is None and not done,
            complete_style="cyan",
            finished_style="green",
            pulse_style="cyan",
        )
        title = Text(INDENT) + self._title()
        fields = self._bar_fields(self.run) if self.run is not None and done else {}
        for omitted in ("step", "time", "percent"):
            if title.cell_len + sum(2 + len(text) for text in fields.values()) + 10 > width:
                fields.pop(omitted, None)
        line = Table.grid(padding=(0, 2, 0, 0))
        line.width = width
        line.add_column(no_wrap=True, overflow="ellipsis")
        line.add_column(ratio=1, min_width=4)
        for _ in fields:
            line.add_column(no_wrap=True, justify="right", overflow="ellipsis")
        line.add_row(title, bar, *fields.values())
        return line

    def _title(self) -> Text:
        """Return the current activity, or the run's final status."""
        run = self.run
        result = self.result
        if result is not None:
            where = f" in {format_epoch(run)}" if run and result.status != "done" else ""
            return Text(result.status + where, style=f"bold {COLORS.get(result.status, 'red')}")
        if run is None:
            return Text("starting", style="bold")
        return Text(format_activity(run) or format_epoch(run), style="bold")

    def _bar_fields(self, run: RunDocument) -> dict[str, str]:
        """Return the fields to the right of the bar, in display order."""
        total = run["total_examples"]
        fields = {
            "percent": f"{min(100 * run['examples'] // max(total, 1), 100):3d}%",
            "step": f"step {run['steps']:,}",
        }
        if not total:  # a script's length may be unknown
            del fields["percent"]
        speed = run["samples_per_second"] if total else 0
        first = self.first or run
        # The run's own mean includes the attempts before a resume, which may have had other workers.
        if total and run["examples"] > first["examples"] > 0 and run["seconds"] > first["seconds"]:
            speed = (run["examples"] - first["examples"]) / (run["seconds"] - first["seconds"])
        if self.result is not None:
            fields["time"] = _format_duration(self.result.seconds)
        elif is_training(run) and speed > 0:
            fields["time"] = f"{_format_duration(max(total - run['examples'], 0) / speed)} left"
        return fields

    def _metric_lines(self, run: RunDocument, width: int) -> Iterator[Text]:
        """Yield the metrics and statistics, wrapped to `width` columns."""
        validated = run["validation"]["last"]
        first = [*validated["metrics"].items()][:1] if validated else []
        staleness = Text(f"staleness {run['staleness']['mean']:.1f}")
        fields = [
            *map(Text, format_metrics(run)),
            *(Text(f"validation {format_metric(name, value)}") for name, value in first),
            Text(f"{format_rate(run['samples_per_second'])} examples/s"),
            *([staleness] if run["consistency"] != "bsp" else []),
            _workers_text(run),
        ]
        rate = Text(f"lr {run['learning_rate']:.4g}")
        # A script's rate is 0 if its framework does not expose it.
        if run["learning_rate"] and len(_wrap([*fields, rate], width)) == 1:
            fields.insert(-1, rate)
        for row in _wrap(fields, width):
            line = Text(INDENT, no_wrap=True, overflow="ellipsis")
            yield line + Text("  ").join(row)


def _wrap(fields: list[Text], width: int) -> list[list[Text]]:
    """Pack `fields` in order into rows of at most `width` columns."""
    rows: list[list[Text]] = []
    used = width
    for field in fields:
        if used + 2 + field.cell_len > width:
            rows.append([])
            used = 0
        rows[-1].append(field)
        used += 2 + field.cell_len
    return rows


def _workers_text(run: RunDocument) -> Text:
    text = Text(format_workers(run))
    if evicted := [name for name, cause in run["eviction_causes"].items() if cause != "left"]:
        text.append(", evicted ")
        text.append(", ".join(evicted), style="yellow")
    return text


def _format_duration(seconds: float) -> str:
    """Format a duration as 1:02:03, 2:03 or 0:03."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02d}:{rest:02d}" if hours else f"{minutes}:{rest:02d}"
