"""Formatting of user-facing text, and console output on stderr."""

from __future__ import annotations

import contextlib
import difflib
import os
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

CONTROL_ESCAPES = {
    code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160)) if chr(code) not in "\n\t"
}


def pluralize(number: int, noun: str, plural: str | None = None) -> str:
    """Return a count with its noun, such as "1 worker" or "1,200 rows".

    Pass ``plural`` for nouns whose plural is not ``noun + "s"``.
    """
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def unused_name(name: str, taken: Container[str]) -> str:
    """Return ``name``, with as many underscores appended as it takes not to be in ``taken``."""
    while name in taken:
        name += "_"
    return name


def join_first(items: Sequence[str], limit: int = 10, separator: str = ", ") -> str:
    """Join the first ``limit`` items, followed by "and N more" if there are others.

    Use the separator "; " for items that contain commas. It also precedes "and N more".
    """
    more = f"{separator.strip(', ')} and {len(items) - limit:,} more" if len(items) > limit else ""
    return separator.join(items[:limit]) + more


def format_age(seconds: float) -> str:
    """Return a duration in its largest units, such as "40 s", "12 min" or "3 h 5 min"."""
    minutes = int(seconds // 60)
    if minutes < 2:
        return f"{int(seconds)} s"
    return f"{minutes} min" if minutes < 60 else f"{minutes // 60} h {minutes % 60} min"


def format_bytes(size: float) -> str:
    """Return a size in its largest binary unit, such as "512 B", "1.5 MiB" or "120 GiB"."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024:
            return f"{size:.{int(unit != 'B' and size < 100)}f} {unit}"
        size /= 1024
    return f"{size:,.1f} TiB"


def format_rate(rate: float) -> str:
    """Return a rate without its unit, such as "9,872", or "0.42" for one below 10."""
    return f"{rate:.2f}" if 0 < rate < 10 else f"{rate:,.0f}"


def escape_controls(text: str) -> str:
    r"""Escape control characters (as \\x1b) so that untrusted text cannot drive a terminal.

    Newlines and tabs are kept.
    """
    return text.translate(CONTROL_ESCAPES)


def describe_shortfall(counts: Mapping[str, tuple[int, int]]) -> str | None:
    """Return a text such as "2 workers, has 1" for each count that is too low, or None if none is.

    ``counts`` maps a noun, such as "worker", to the required number and the present number.
    """
    missing = [
        f"{pluralize(required, noun)}, has {present}"
        for noun, (required, present) in counts.items()
        if present < required
    ]
    return "; ".join(missing) or None


def format_columns(rows: Sequence[Sequence[str]], align: str = "") -> list[str]:
    """Format a table as one line for each row, with aligned columns, escaping control characters.

    Args:
        rows: The cells, row by row.
        align: "<" or ">" for each column; all left-aligned by default.
    """
    rows = [[escape_controls(cell).replace("\n", " ") for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    sides = align or "<" * len(widths)
    return [
        "  ".join(
            f"{cell:{side}{width}}" for cell, side, width in zip(row, sides, widths, strict=True)
        ).rstrip()
        for row in rows
    ]


def did_you_mean(word: str, known: Iterable[str] | Mapping[str, str]) -> str:
    """Return " (did you mean X?)" with the known name closest to ``word``, or "" if none is close.

    If ``known`` is a mapping, its values are the text to show for each name.
    """
    shown = known if isinstance(known, Mapping) else {name: name for name in known}
    close = difflib.get_close_matches(word.lower(), shown, n=1)
    return f" (did you mean {shown[close[0]]}?)" if close else ""


def describe_repeated(name: str, ignored: object, used: object) -> str:
    """Return the warning for an option or a key that the command line gives two different values."""
    return f"warning: {name} is given twice: using {used!r:.80}, and ignoring {ignored!r:.80}"


def echo(text: str) -> None:
    """Print a message for the user to stderr (stdout is reserved for results).

    Control characters are escaped, and stream errors such as a broken pipe are ignored. See also
    `redirect_echo`.
    """
    for old, new in _replacements.get():
        text = text.replace(old, new)
    sink = _sink.get()
    record = _record.get()
    text = escape_controls(text)
    if record is not None:
        record.append(text)
    if _muted.get():
        return
    draw_status("")
    with contextlib.suppress(OSError, ValueError):
        if sink is not None:
            sink(text)
        elif sys.stderr is not None:  # None if the process started with stderr closed
            print(text, file=sys.stderr, flush=True)


def announce(text: str) -> None:
    """Print a routine message about a run, such as its name; see `mute_announcements`."""
    if _announces.get():
        echo(text)


def draw_status(text: str) -> bool:
    """Show a line that the next one overwrites, such as a progress bar; "" erases it.

    Returns:
        False if nothing is shown because `echo` does not write to a terminal.
    """
    with contextlib.suppress(OSError, ValueError):
        if (text or _status.get()) and _sink.get() is None and sys.stderr and sys.stderr.isatty():
            width = os.get_terminal_size(sys.stderr.fileno()).columns or 80
            sys.stderr.write(f"\r\x1b[K{escape_controls(text)[: width - 1]}")
            sys.stderr.flush()
            _status.set(text)
            return True
    return False


_sink: ContextVar[Callable[[str], None] | None] = ContextVar("sink", default=None)
_record: ContextVar[list[str] | None] = ContextVar("record", default=None)
_muted: ContextVar[bool] = ContextVar("muted", default=False)
_announces: ContextVar[bool] = ContextVar("announces", default=True)
_status: ContextVar[str] = ContextVar("status", default="")
_replacements: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("replacements", default=())


@contextlib.contextmanager
def _setting[T](variable: ContextVar[Any], value: T) -> Iterator[T]:
    """Give a context variable a value within this context."""
    token = variable.set(value)
    try:
        yield value
    finally:
        variable.reset(token)


def replace_in_echo(old: str, new: str) -> AbstractContextManager[object]:
    """Replace ``old`` with ``new`` in all `echo` output within this context.

    For example, messages can show a run's URL instead of the path of its local copy.
    """
    return _setting(_replacements, (*_replacements.get(), (old, new)))


def record_echo() -> AbstractContextManager[list[str]]:
    """Also collect `echo` output in a list. Only the innermost of nested contexts gets it."""
    return _setting(_record, [])


def redirect_echo(sink: Callable[[str], None]) -> AbstractContextManager[object]:
    """Send the current task's or thread's `echo` output to ``sink`` within this context."""
    return _setting(_sink, sink)


def suppress_echo(quiet: bool = True) -> AbstractContextManager[object]:
    """Discard `echo` output within this context, if ``quiet`` is True."""
    return redirect_echo(lambda text: None) if quiet else contextlib.nullcontext()


def only_warnings(quiet: bool = True) -> AbstractContextManager[object]:
    """Discard `echo` output that does not start with "warning: ", if ``quiet`` is True."""
    outer = _sink.get()

    def show(text: str) -> None:
        if text.startswith("warning: "):
            with _setting(_sink, outer), _setting(_record, None), _setting(_replacements, ()):
                echo(text)

    return redirect_echo(show) if quiet else contextlib.nullcontext()


def mute_notes(muted: bool = True) -> AbstractContextManager[object]:
    """Discard `echo` output within this context, if ``muted`` is True.

    Unlike with `suppress_echo`, code inside the context can undo this with ``mute_notes(False)``.
    Progress output does so.
    """
    return _setting(_muted, muted)


def mute_announcements() -> AbstractContextManager[object]:
    """Discard `announce` output within this context, as a search does for its many runs."""
    return _setting(_announces, False)
