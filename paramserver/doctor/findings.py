"""The doctor's findings: one line each under headings, aligned tables, the faults at the end."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paramserver.base.wording import format_columns

INDENT = "  "
WIDEST = 100


@dataclass(frozen=True, slots=True)
class Fault:
    """Something missing or broken, and its cure (empty if ``what`` says it)."""

    what: str
    cure: str


class Findings:
    """Prints each finding at once, through ``say``, and keeps the faults for the end."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._width = min(shutil.get_terminal_size((WIDEST, 24)).columns, WIDEST)
        self.faults: list[Fault] = []

    def __repr__(self) -> str:
        return f"<Findings, {len(self.faults)} faults>"

    def heading(self, text: str) -> None:
        """Begin a section."""
        self._say("")
        self._say(text)

    def ok(self, text: str) -> None:
        """Print that something is well."""
        self._hang(f"{INDENT}ok       ", text)

    def note(self, text: str) -> None:
        """Print something worth knowing that is no fault."""
        self._hang(f"{INDENT}note     ", text)

    def fault(self, what: str, cure: str = "") -> None:
        """Print what is missing or broken; the end repeats it with its cure."""
        self.faults.append(Fault(what, cure))
        self._hang(f"{INDENT}fault    ", what)

    def table(self, rows: Sequence[Sequence[str]], align: str) -> None:
        """Print rows in columns; ``align`` has "<" or ">" for each column."""
        for line in format_columns(rows, align):
            self._say(f"{INDENT}{line}")

    def end(self) -> int:
        """Print the outcome, and return the exit code: 0 without a fault, 3 otherwise."""
        self._say("")
        if not self.faults:
            self._say("All is well.")
            return 0
        count = len(self.faults)
        self._say("One fault:" if count == 1 else f"{count} faults:")
        for number, one in enumerate(self.faults, 1):
            self._hang(f"{INDENT}{number}. ", one.what)
            if one.cure:
                self._say(f"{INDENT}   {one.cure}")  # on one line, so that a command can be copied
        return 3

    def _hang(self, start: str, text: str) -> None:
        """Print a text in lines that fit the terminal, all indented as the first.

        Words are never broken, so that paths and commands can be copied.
        """
        lines = textwrap.wrap(
            text,
            max(self._width - len(start), 20),
            break_long_words=False,
            break_on_hyphens=False,
        )
        for line in lines:
            self._say(start + line)
            start = " " * len(start)
