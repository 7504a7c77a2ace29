"""Texts for people: a number with its noun, and lines on stderr."""

from __future__ import annotations

import contextlib
import difflib
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar

CONTROLS = {
    code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160)) if chr(code) not in "\n\t"
}


def pluralize(number: int, noun: str, plural: str | None = None) -> str:
    """Return a number with its noun: 1 worker, 2 workers, 1,200 rows; ``plural`` if not by -s."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def escape_controls(text: str) -> str:
    """Return a text with its control characters as escapes, such as \\x1b: they could drive a terminal.

    Ends of lines and tabs stay.
    """
    return text.translate(CONTROLS)


def format_columns(rows: Sequence[Sequence[str]], align: str = "") -> list[str]:
    """Return rows of cells as lines whose columns are as wide as their widest cell; see `escape_controls`.

    ``align`` has "<" or ">" for each column. Unless given, all are aligned to the left.
    """
    rows = [[escape_controls(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    sides = align or "<" * len(widths)
    return [
        "  ".join(
            f"{cell:{side}{width}}" for cell, side, width in zip(row, sides, widths, strict=True)
        ).rstrip()
        for row in rows
    ]


def did_you_mean(word: str, known: Iterable[str] | Mapping[str, str]) -> str:
    """Return the end of an error about an unknown ``word``: the nearest name known, if one is near.

    A mapping has the text to show for each name.
    """
    shown = known if isinstance(known, Mapping) else {name: name for name in known}
    close = difflib.get_close_matches(word.lower(), shown, n=1)
    return f" (did you mean {shown[close[0]]}?)" if close else ""


def echo(text: str) -> None:
    """Print a line for a person, to stderr, as stdout is for results; see `redirect_echo` and `escape_controls`.

    An error of the stream, such as a reader that has ended, is ignored.
    """
    sink, text = _sink.get(), escape_controls(text)
    with contextlib.suppress(OSError, ValueError):
        if sink is not None:
            sink(text)
        elif sys.stderr is not None:  # None if it was closed before the start
            print(text, file=sys.stderr, flush=True)


_sink: ContextVar[Callable[[str], None] | None] = ContextVar("sink", default=None)


@contextlib.contextmanager
def redirect_echo(sink: Callable[[str], None]) -> Iterator[None]:
    """Pass the lines of `echo` in this task or thread to ``sink`` while the context is open."""
    token = _sink.set(sink)
    try:
        yield
    finally:
        _sink.reset(token)


@contextlib.contextmanager
def suppress_echo(quiet: bool = True) -> Iterator[None]:
    """Drop all lines of `echo` while the context is open, if ``quiet``."""
    with redirect_echo(lambda text: None) if quiet else contextlib.nullcontext():
        yield
