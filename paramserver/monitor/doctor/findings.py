"""Formats the report of ``paramserver doctor``: sections, tables and a final list of problems."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paramserver.base import format_columns, pluralize

INDENT = "  "
MAX_WIDTH = 100


@dataclass(frozen=True, slots=True)
class Defect:
    """Something missing or broken, with a suggested fix (empty if ``what`` includes it)."""

    what: str
    fix: str


class Findings:
    """Prints each finding immediately through ``output``, and collects problems for the summary."""

    def __init__(self, output: Callable[[str], None]) -> None:
        self._output = output
        self._width = min(shutil.get_terminal_size((MAX_WIDTH, 24)).columns, MAX_WIDTH)
        self.problems: list[Defect] = []

    def heading(self, text: str) -> None:
        """Start a section."""
        self._output("")
        self._output(text)

    def ok(self, text: str) -> None:
        """Report a passed check."""
        self._print_wrapped(f"{INDENT}ok       ", text)

    def note(self, text: str) -> None:
        """Report information that is not a problem."""
        self._print_wrapped(f"{INDENT}note     ", text)

    def problem(self, what: str, fix: str = "") -> None:
        """Report a problem; `end` repeats it together with ``fix``."""
        self.problems.append(Defect(what, fix))
        self._print_wrapped(f"{INDENT}problem  ", what)

    def table(self, rows: Sequence[Sequence[str]], align: str) -> None:
        """Print rows in columns; ``align`` has "<" or ">" for each column."""
        for line in format_columns(rows, align):
            self._output(f"{INDENT}{line}")

    def end(self) -> int:
        """Print the summary and return the exit code: 0 if there are no problems, otherwise 3."""
        self._output("")
        if not self.problems:
            self._output("No problems found.")
            return 0
        self._output(f"{pluralize(len(self.problems), 'problem')}:")
        for number, problem in enumerate(self.problems, 1):
            self._print_wrapped(f"{INDENT}{number}. ", problem.what)
            if problem.fix:
                self._output(f"{INDENT}   {problem.fix}")  # unwrapped, so commands can be copied
        return 3

    def _print_wrapped(self, start: str, text: str) -> None:
        """Print ``text`` after the prefix ``start``, wrapped to the terminal with a hanging indent.

        Words are never broken, so that paths and commands can be copied.
        """
        lines = textwrap.wrap(
            text, max(self._width - len(start), 20), break_long_words=False, break_on_hyphens=False
        )
        for line in lines:
            self._output(start + line)
            start = " " * len(start)
