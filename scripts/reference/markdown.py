"""Converts the prose of docstrings and of ``--help`` to Markdown."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def prose(text: str) -> str:
    """Return a docstring's text with its ``literals`` in Markdown's single backticks."""
    return re.sub(r"(?<!`)``(?!`)", "`", text).strip()


def one_line(text: str) -> str:
    """Return `prose` without line breaks, for an item of a list or a cell of a table."""
    return " ".join(prose(text).split())


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table.

    A bar would end a cell. GitHub and MkDocs disagree on how it is escaped inside backticks, so the
    alternatives that it separates are written with "or".
    """
    lines = [f"| {' | '.join(headings)} |", f"{'|---' * len(headings)}|"]
    for row in rows:
        cells = (one_line(cell.replace("|", " or ")) for cell in row)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)
