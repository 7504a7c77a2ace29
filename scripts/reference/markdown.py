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
    """Return a table."""
    lines = [f"| {' | '.join(headings)} |", f"{'|---' * len(headings)}|"]
    lines += [f"| {' | '.join(map(_cell, row))} |" for row in rows]
    return "\n".join(lines)


def _cell(text: str) -> str:
    """Return the text of a cell, in which a bar must not end the cell.

    GitHub and MkDocs disagree on how a bar is escaped between backticks, so such code becomes HTML.
    """

    def as_html(code: re.Match[str]) -> str:
        return f"<code>{code[1]}</code>" if "|" in code[1] else code[0]

    return re.sub(r"`([^`]*)`", as_html, one_line(text)).replace("|", "&#124;")
