"""The doctor's findings: one line each under headings, aligned tables, the faults at the end."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paramserver.base.wording import format_columns

INDENT = "  "
MAX_WIDTH = 100


@dataclass(frozen=True, slots=True)
class Problem:
    """Something missing or broken, and its cure (empty if ``what`` says it)."""

    what: str
    fix: str


class Findings:
    """Prints each finding at once, through ``output``, and keeps the faults for the end."""

    def __init__(self, output: Callable[[str], None]) -> None:
        self._output = output
        self._width = min(shutil.get_terminal_size((MAX_WIDTH, 24)).columns, MAX_WIDTH)
        self.problems: list[Problem] = []

    def __repr__(self) -> str:
        return f"<Findings, {len(self.problems)} faults>"

    def heading(self, text: str) -> None:
        """Begin a section."""
        self._output("")
        self._output(text)

    def ok(self, text: str) -> None:
        """Print that something is well."""
        self._print_wrapped(f"{INDENT}ok       ", text)

    def note(self, text: str) -> None:
        """Print something worth knowing that is no fault."""
        self._print_wrapped(f"{INDENT}note     ", text)

    def problem(self, what: str, fix: str = "") -> None:
        """Print what is missing or broken; the end repeats it with its cure."""
        self.problems.append(Problem(what, fix))
        self._print_wrapped(f"{INDENT}fault    ", what)

    def table(self, rows: Sequence[Sequence[str]], align: str) -> None:
        """Print rows in columns; ``align`` has "<" or ">" for each column."""
        for line in format_columns(rows, align):
            self._output(f"{INDENT}{line}")

    def end(self) -> int:
        """Print the outcome, and return the exit code: 0 without a fault, 3 otherwise."""
        self._output("")
        if not self.problems:
            self._output("All is well.")
            return 0
        count = len(self.problems)
        self._output("One fault:" if count == 1 else f"{count} faults:")
        for number, one in enumerate(self.problems, 1):
            self._print_wrapped(f"{INDENT}{number}. ", one.what)
            if one.fix:
                self._output(
                    f"{INDENT}   {one.fix}"
                )  # on one line, so that a command can be copied
        return 3

    def _print_wrapped(self, start: str, text: str) -> None:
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
            self._output(start + line)
            start = " " * len(start)
