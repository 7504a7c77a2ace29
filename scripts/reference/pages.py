"""Finds the generated blocks of the documentation, and fills them.

A block begins with a comment that names its kind and lists its entries, one on each line:

    <!-- generated commands
    train
    runs stop
    -->
    ...
    <!-- end of generated text -->

A single entry may follow the kind on the first line. The `GENERATORS` describe their entries.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path

from scripts.reference import api, commands, tables

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(
    r"(?P<start><!-- generated (?P<kind>\w+)\s(?P<entries>.*?)-->\n)"
    r".*?(?P<end><!-- end of generated text -->)",
    re.DOTALL,
)
GENERATORS: dict[str, Callable[[list[str]], str]] = {
    "keys": tables.describe_keys,
    "metrics": tables.describe_metrics,
    "documents": tables.describe_documents,
    "commands": commands.describe_commands,
    "options": commands.describe_shared_options,
    "api": api.describe_objects,
    "members": api.list_members,
    "attributes": api.list_attributes,
    "docstring": api.quote_docstrings,
}


def stale_pages() -> dict[Path, str]:
    """Return the new text of each page whose generated text is out of date.

    Raises:
        ValueError: A block lacks its end, so that filling it would delete the text up to the next one.
    """
    stale = {}
    for page in sorted((ROOT / "docs").rglob("*.md")):
        old = page.read_text(encoding="utf-8")
        if len(BLOCK.findall(old)) != old.count("<!-- generated "):
            raise ValueError(f"{page}: a generated block has no end")
        new = BLOCK.sub(_fill, old)
        if new != old:
            stale[page] = new
    return stale


def entries(markdown: str, kind: str) -> Iterator[str]:
    """Yield the entries of all blocks of one kind."""
    for block in BLOCK.finditer(markdown):
        if block["kind"] == kind:
            yield from _entries(block)


def _entries(block: re.Match[str]) -> list[str]:
    """Return the entries of one block."""
    return block["entries"].strip().splitlines()


def _fill(block: re.Match[str]) -> str:
    """Return a block with new text between its two comments."""
    text = GENERATORS[block["kind"]](_entries(block))
    return f"{block['start']}\n{text}\n\n{block['end']}"
